#!/usr/bin/env bash
# Usage: tools/marked.sh MARK PACKAGE...
#
# Prints the -run pattern of the tests that call tier.MARK (see internal/testing/tier). It fails if there are none, or if a
# helper has the call, because tests would then be left out silently.
set -euo pipefail
shopt -s nullglob
mark=$1
shift

directories=$("${GO:-go}" list -f '{{.Dir}}' "$@")
files=()
while read -r directory; do
	files+=("$directory"/*_test.go)
done <<<"$directories"

awk -v mark="tier.$mark" '
	function fail(message) {
		print message >"/dev/stderr"
		failed = 1
	}
	/^[ \t]*\/\// { next }
	/^(func|var) / {
		declaration = $2
		sub(/\(.*/, "", declaration)
	}
	index($0, mark "(") {
		if (declaration !~ /^Test/) fail(FILENAME ":" FNR ": call " mark " in the test function itself")
		tests = tests (tests == "" ? "" : "|") declaration
	}
	END {
		if (tests == "") fail("no test calls " mark)
		if (failed) exit 1
		print "^(" tests ")$"
	}
' /dev/null "${files[@]}"
