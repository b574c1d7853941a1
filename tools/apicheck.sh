#!/usr/bin/env bash
# Usage: tools/apicheck.sh RELEASE MODULE_DIRECTORY...
#
# Fails if the exported API of a module has changed incompatibly since the commit RELEASE.
# Modules that the release did not have are skipped.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}
release=$1
shift

if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
	echo "api: NOT compared with $release, which this clone does not have; run git fetch --unshallow"
	exit 0
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git archive --prefix=release/ "$release" | tar -x -C "$work"
tool=$("$go" tool -modfile=tools/go.mod -n apidiff)

# apidiff lists every internal package on stderr, so stderr is shown only after a failure.
apidiff() { "$tool" -m "$@" 2>"$work/stderr" || { cat "$work/stderr" >&2; return 1; }; }

status=0
for directory; do
	[ -f "$work/release/$directory/go.mod" ] || continue
	module=$(cd "$directory" && "$go" list -m)
	(cd "$work/release/$directory" && apidiff -w "$work/api" "$module")
	changes=$(cd "$directory" && apidiff -incompatible "$work/api" "$module")
	if [ -z "$changes" ]; then
		echo "api: $module is compatible with $release"
	else
		printf 'api: %s is NOT compatible with %s:\n%s\n' "$module" "$release" "$changes"
		status=1
	fi
done
exit $status
