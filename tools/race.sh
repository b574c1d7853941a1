#!/usr/bin/env bash
# Usage: tools/race.sh "GO TEST COMMAND" PACKAGE...
#
# Runs the command on the packages. The race detector itself sometimes crashes in testing/synctest bubbles
# (https://go.dev/issue/78156). If that accounts for every failed package, those run again, twice at most.
set -uo pipefail
read -ra command <<<"$1"
shift
packages=("$@")
log=$(mktemp)
trap 'rm -f "$log"' EXIT

for attempt in 1 2 3; do
	"${command[@]}" "${packages[@]}" 2>&1 | tee "$log" && exit 0
	mapfile -t packages < <(awk '$1 == "FAIL" && NF > 1 { print $2 }' "$log")
	failed_checks=$(grep -c '^ThreadSanitizer: CHECK failed' "$log")
	# The detector runs on the system stack, which is goroutine 0. A fault in Go code would be a panic instead.
	faults=$(grep -A 3 '^SIGSEGV' "$log" | grep -c '^goroutine 0 .*synctest bubble')
	crashes=$((failed_checks + faults))
	if ((attempt == 3 || ${#packages[@]} == 0 || crashes < ${#packages[@]})) || grep -qE -- '--- FAIL|DATA RACE|^panic:' "$log"; then
		exit 1
	fi
	echo "the race detector crashed; running ${packages[*]} again"
done
