#!/usr/bin/env bash
# Usage: tools/summarize.sh COMMAND [ARGUMENT...]
#
# Runs a command that prints the output of go test, and exits with its status. If it fails, the output ends with the
# failed tests and their first assertions, which are otherwise hard to find among the log lines.
set -uo pipefail

output=$(mktemp)
trap 'rm -f "$output"' EXIT
"$@" 2>&1 | tee "$output"
status=${PIPESTATUS[0]}
[ "$status" -eq 0 ] && exit 0

echo
echo "Summary of the failures:"
awk -v per_test=6 -v total=40 -v width=200 '
	function emit(line) {
		if (++emitted <= total) print substr(line, 1, width)
	}
	# Prints the lines from the first testify assertion on, or else the last lines of the test.
	function end_test(    first, i) {
		if (count > 0) emit("  " test)
		first = assertion ? assertion : (count > per_test ? count - per_test + 1 : 1)
		for (i = first; i <= count && i < first + per_test; i++) emit("      " lines[i])
		if (test != "" && count == 0 && index($3, test "/") != 1) emit("  " test)
		test = ""; count = assertion = 0
	}
	/^ *--- FAIL: / { end_test(); test = $3; next }
	/^(FAIL\t|panic: |fatal error: |WARNING: DATA RACE)/ { end_test(); emit("  " $0); next }
	/^(FAIL$|ok )/ { end_test(); next }
	test == "" || / level=(DEBUG|INFO|WARN|ERROR)|^[ \t]*(Test:.*|[^ ]+\.go:[0-9]+: *)?$/ { next }
	{
		gsub(/[ \t]+/, " "); sub(/^ /, "")
		lines[++count] = $0
		if (!assertion && /^Error Trace:/) assertion = count
	}
	END { end_test(); if (emitted > total) print "  ... and " emitted - total " more lines" }
' "$output"
exit "$status"
