package main

import (
	"path"
	"regexp"
	"strings"
)

// This file finds the failed assertions in the output of a test.

// logMark starts each message that a release's test only logs. go test prints logs and failures in the same form.
const logMark = "log:"

// afterFailNow ends the message that package testing adds if a failed assertion on a parent test stops a subtest or a
// synctest bubble. The assertion has its own message.
const afterFailNow = "subtest may have called FailNow on a parent test"

var (
	logCall  = regexp.MustCompile(`\bt\.Log\(`)
	logfCall = regexp.MustCompile(`\.Logf\(`)

	// message matches the position and the text of one log or failure. Further lines of the text are indented more.
	message = regexp.MustCompile(`(?m)^ {4}(\S+\.go:\d+): (.*(?:\n {8}.*)*)`)
	// slogRecord matches what the working tree's persistencetest writes to the test log, which has no logMark.
	slogRecord = regexp.MustCompile(`^time=\S+ level=`)
	// errorTrace matches the call stack in the text of a testify failure.
	errorTrace = regexp.MustCompile(`(?s)\tError Trace:(.*?)\tError:`)
	// wrongOutput matches the failure of an example.
	wrongOutput = regexp.MustCompile(`(?m)^got:$`)
	// crash matches the end of a test binary by a panic, a timeout or an error of the runtime.
	crash = regexp.MustCompile(`(?m)^(panic|fatal error): `)
)

// markLogs changes a Go file, so that what it writes to the test log starts with logMark. Line numbers stay the same.
func markLogs(source []byte) []byte {
	source = logCall.ReplaceAll(source, []byte(`$0"`+logMark+`", `))
	return logfCall.ReplaceAll(source, []byte(`$0"`+logMark+` "+`))
}

// assertion is a failed assertion.
type assertion struct {
	name string // as in differences.txt
	text string // what the test printed
}

// failedAssertions returns the assertions in the output of a failed test of release.
func failedAssertions(release, output string) (failed []assertion) {
	if wrongOutput.MatchString(output) {
		failed = append(failed, assertion{"output", output})
	}
	for _, m := range message.FindAllStringSubmatch(output, -1) {
		name, text := m[1], m[2]
		if strings.HasPrefix(text, logMark) || slogRecord.MatchString(text) || strings.HasSuffix(text, afterFailNow) {
			continue
		}
		if calls := callsInRelease(release, text); len(calls) > 0 {
			name = strings.Join(calls, "<")
		}
		failed = append(failed, assertion{name, m[0]})
	}
	return failed
}

// callsInRelease returns the call stack of a testify failure as FILE:LINE, the innermost call first. It leaves out the
// calls in the working tree, whose line numbers change.
func callsInRelease(release, text string) (calls []string) {
	for call := range strings.FieldsSeq(errorTrace.FindString(text)) {
		if strings.Contains(call, "/"+release+"/") {
			calls = append(calls, path.Base(call))
		}
	}
	return calls
}
