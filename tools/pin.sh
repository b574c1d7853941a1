#!/usr/bin/env bash
# Usage: tools/pin.sh COMMIT MODULE_DIRECTORY...
#
# Makes each module require this repository's other modules at the pseudo-version of COMMIT. Builds in
# the checkout ignore that version, because of the replace directives, but go get needs it to exist.
# COMMIT must therefore keep its hash: choose one that is already on the main branch.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}
commit=$(git rev-parse --verify "$1^{commit}")
shift

root=$("$go" list -m)
version=v0.0.0-$(TZ=UTC git show -s --date=format-local:%Y%m%d%H%M%S --format=%cd "$commit")-${commit:0:12}
for directory; do
	for module in $(awk -v root="$root" '{ sub(/^require /, "") } index($1, root) == 1 && $2 ~ /^v/ { print $1 }' "$directory/go.mod"); do
		"$go" mod edit -require "$module@$version" "$directory/go.mod"
	done
done
echo "pin: the modules require $version"
