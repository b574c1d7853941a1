#!/usr/bin/env bash
# Usage: tools/previousmodules.sh RELEASE MODULE_DIRECTORY...
#
# Builds each nested module of the commit RELEASE against the root module in the working tree, and runs a small program with it.
# That is what a user gets who upgrades only the root module. Some nested modules import its internal packages, which the API
# check does not compare.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}
checkout=$PWD
release=$1
shift

if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
	echo "previous-modules: NOT checked, because this clone does not have $release; run git fetch --unshallow"
	exit 0
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$("$go" list -m)
git archive "$release" | tar -x -C "$work"

# The module gets today's dependencies, which are already compiled. -mod=mod adds any that only the release needs.
build_and_run() {
	local programs=$work/tools/testdata/install
	cd "$work/$1" || return
	cp "$checkout/$1"/go.{mod,sum} . || return
	"$go" mod edit -replace "$root=$checkout" || return
	"$go" build -mod=mod ./... || return
	"$go" run -mod=mod "$programs/main.go" "$programs/$1.go"
}

status=0
for directory; do
	if [ ! -d "$work/$directory" ]; then
		echo "previous-modules: $release has no module $directory"
	elif (build_and_run "$directory"); then
		echo "previous-modules: $directory of $release works with this root module"
	else
		echo "previous-modules: $directory of $release does NOT work with this root module; restore the names and behavior that it uses"
		status=1
	fi
done
exit $status
