#!/usr/bin/env bash
# Usage: tools/targets.sh TARGET...
#
# Makes the targets one after another, also after a failure, and prints how long each took. It fails if one did, and then
# ends with their names.
set -uo pipefail
cd "$(dirname "$0")/.."

failed=()
for target; do
	TIMEFORMAT="make $target took %0R s, and %0U + %0S s of CPU time"
	time "${MAKE:-make}" "$target" || failed+=("$target")
done
if ((${#failed[@]} > 0)); then
	echo "FAILED targets: ${failed[*]}"
	exit 1
fi
