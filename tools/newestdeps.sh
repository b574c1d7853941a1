#!/usr/bin/env bash
# Usage: tools/newestdeps.sh MODULE_DIRECTORY...
#
# Updates each direct dependency of the modules to its newest version, in a copy of the checkout, and runs the long tests of
# the modules that this changes.
set -euo pipefail
cd "$(dirname "$0")/.."
go=${GO:-go}
checkout=$PWD

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -a . "$work/copy"
cd "$work/copy"

# The replaced modules are this repository's own, so no proxy must be asked for them.
direct='{{if not (or .Main .Indirect .Replace)}}{{.Path}}{{end}}'
outdated='{{if .Update}}{{.Path}}@{{.Update.Version}}{{end}}'
anyOutdated=false
for directory; do
	dependencies=$(cd "$directory" && "$go" list -mod=mod -m -f "$direct" all)
	updates=$(cd "$directory" && "$go" list -mod=mod -m -u -f "$outdated" $dependencies)
	if [ -n "$updates" ]; then
		anyOutdated=true
		echo "newest-dependencies: $directory:" $updates
		(cd "$directory" && "$go" get $updates)
	fi
done
if ! $anyOutdated; then
	echo "newest-dependencies: all are in use already"
	exit 0
fi

# An update of one module also changes those that require it.
changed=()
for directory; do
	(cd "$directory" && "$go" mod tidy)
	cmp -s "$directory/go.mod" "$checkout/$directory/go.mod" || changed+=("$directory")
done

# The integration and benchmarks modules are not tested here, but the test of the Makefile lists their packages, which
# needs a tidy go.mod.
for directory in integration benchmarks; do
	(cd "$directory" && "$go" mod tidy)
done

echo "newest-dependencies: changed modules: ${changed[*]}"
if cmp -s go.mod "$checkout/go.mod"; then
	"${MAKE:-make}" -k test-nested NESTED_MODULES="${changed[*]}"
else
	# Only the given modules are updated, so the go.mod files of the copy disagree on purpose.
	"${MAKE:-make}" test-long TESTFLAGS="${TESTFLAGS:-} -skip=TestAllModulesRequireTheSameVersions"
fi
