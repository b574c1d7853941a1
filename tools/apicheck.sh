#!/usr/bin/env bash
# Usage: tools/apicheck.sh RELEASE...
#
# Fails if the exported API has changed incompatibly since one of the commits RELEASE. The modules are taken from
# the release, so a module or package that was deleted since then is noticed.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}

# No program imports these modules.
private='tools|benchmarks|examples/postgres|examples/production'

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"$go" -C tools build -o "$work/apidiff" ./apidiff

status=0
for release; do
	if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
		echo "api: NOT compared with $release, which this clone does not have; run git fetch --unshallow"
		continue
	fi
	git archive --prefix="$release/" "$release" | tar -x -C "$work"
	# apidiff takes a generic type that became an alias for a change, so a release from before that gets the same alias.
	if grep -qs '^type Table\[S any\] struct' "$work/$release"/flow/*.go; then
		perl -pi -e 's/(?<![\w.])Table\[/ViewConfig[/g' "$work/$release"/flow/*.go
		printf 'package flow\n\ntype Table[S any] = ViewConfig[S]\n' >"$work/$release/flow/alias.go"
	fi
	directories=$(git ls-tree -r --name-only "$release" | grep -E '(^|/)go\.mod$' | xargs -n 1 dirname | grep -Evx "$private")
	for directory in $directories; do
		module=$(cd "$work/$release/$directory" && "$go" list -m)
		changes="- module: removed"
		if [ -f "$directory/go.mod" ]; then
			changes=$("$work/apidiff" "$work/$release/$directory" "$directory")
		fi
		if [ -z "$changes" ]; then
			echo "api: $module is compatible with $release"
		else
			printf 'api: %s is NOT compatible with %s:\n%s\n' "$module" "$release" "$changes"
			status=1
		fi
	done
done
exit $status
