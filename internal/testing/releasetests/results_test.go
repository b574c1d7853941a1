package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// outputs are the texts that the events of a case can print.
var outputs = map[string]string{
	"line1": "    a_test.go:1: wrong\n        b_test.go:7: a quoted line\n",
	"line2": "    a_test.go:2: wrong\n",
	"log":   "    a_test.go:3: " + logMark + " progress\n",
	"helper": "    helper_test.go:9: \n" +
		"        \tError Trace:\t" + extractedModule + "/r/flow/helper_test.go:9\n" +
		"        \t            \t\t\t\t" + extractedModule + "/r/flow/a_test.go:1\n" +
		"        \t            \t\t\t\t" + module + "/persistencetest/cluster.go:71\n" +
		"        \tError:      \tshould be true\n" +
		"        \t            \t" + extractedModule + "/r/flow/quoted.go:5\n",
	"slog":    "    handler.go:322: time=2000-01-01T00:00:00.001Z level=INFO msg=recovered\n",
	"goexit":  "    testing.go:1913: test executed panic(nil) or runtime.Goexit: subtest may have called FailNow on a parent test\n",
	"start":   "    a_test",
	"end":     ".go:2: wrong\n",
	"example": "got:\n1\nwant:\n2\n",
	"panic":   "panic: nil map\n",
	"fatal":   "fatal error: concurrent map writes\n",
	"leak":    "goleak: Errors on successful test run\n",
}

func TestResultsMustMatchTheDifferences(t *testing.T) {
	for name, c := range map[string]struct{ events, listed, problem string }{
		"all pass":                    {"pass:TestA pass:", "", ""},
		"a listed assertion":          {"line1:TestA/x fail:TestA/x fail:TestA fail:", "TestA/x a_test.go:1", ""},
		"two listed assertions":       {"line1:TestA line2:TestA fail:TestA fail:", "TestA a_test.go:1 a_test.go:2", ""},
		"one of two alternatives":     {"line2:TestA fail:TestA fail:", "TestA a_test.go:1 a_test.go:2", ""},
		"a log beside the assertion":  {"log:TestA slog:TestA line1:TestA fail:TestA fail:", "TestA a_test.go:1", ""},
		"an assertion in a helper":    {"helper:TestA fail:TestA fail:", "TestA helper_test.go:9<a_test.go:1", ""},
		"FailNow in a bubble":         {"line1:TestA goexit:TestA fail:TestA fail:", "TestA a_test.go:1", ""},
		"an example":                  {"pass:TestA example:Example fail:Example fail:", "Example output", ""},
		"a listed test is skipped":    {"skip:TestA pass:", "TestA a_test.go:1", ""},
		"its parent is skipped":       {"skip:TestA pass:", "TestA/x a_test.go:1", ""},
		"a wildcard":                  {"line1:TestA/x/y fail:TestA/x/y fail:TestA/x pass:TestA/z fail:TestA fail:", "TestA/* a_test.go:1", ""},
		"an unlisted failure":         {"line1:TestA fail:TestA fail:", "", "\nr/flow TestA a_test.go:1\n"},
		"a second assertion":          {"line1:TestA line2:TestA fail:TestA fail:", "TestA a_test.go:1", "\nr/flow TestA a_test.go:2\n"},
		"a line in two events":        {"line1:TestA start:TestA end:TestA fail:TestA fail:", "TestA a_test.go:1", "\nr/flow TestA a_test.go:2\n"},
		"another call of a helper":    {"line2:TestA helper:TestA fail:TestA fail:", "TestA a_test.go:2 helper_test.go:9<a_test.go:4", "TestA helper_test.go:9<a_test.go:1\n"},
		"an unlisted sibling":         {"line1:TestA/x fail:TestA/x line1:TestA/xy fail:TestA/xy fail:TestA fail:", "TestA/x a_test.go:1", "TestA/xy failed"},
		"a subtest of a listed test":  {"line1:TestA/x fail:TestA/x line1:TestA fail:TestA fail:", "TestA a_test.go:1", "TestA/x failed"},
		"the parent of a listed test": {"line1:TestA/x fail:TestA/x line2:TestA fail:TestA fail:", "TestA/x a_test.go:1", "\nr/flow TestA a_test.go:2\n"},
		"a wildcard in the middle":    {"line1:TestA/1/x fail:TestA/1/x line1:TestA/1/y fail:TestA/1/y fail:TestA fail:", "TestA/*/x a_test.go:1", "TestA/1/y failed"},
		"a wildcard, another line":    {"line1:TestA/x fail:TestA/x line2:TestA/y fail:TestA/y fail:TestA fail:", "TestA/* a_test.go:1", "TestA/y failed"},
		"a wildcard, another test":    {"line1:TestA/x fail:TestA/x fail:TestA line1:TestAB fail:TestAB fail:", "TestA/* a_test.go:1", "TestAB failed"},
		"a failure without a message": {"line1:TestA/x fail:TestA/x fail:TestA/y fail:TestA fail:", "TestA/* a_test.go:1", "TestA/y failed"},
		"a panic after the assertion": {"line1:TestA panic:TestA fail:TestA fail:", "TestA a_test.go:1", "panic: nil map"},
		"a crash outside of a test":   {"line1:TestA fail:TestA fatal: fail:", "TestA a_test.go:1", "r/flow failed"},
		"a listed test never ends":    {"line1:TestA fail:", "TestA a_test.go:1", "TestA failed"},
		"a listed test passes":        {"pass:TestA pass:", "TestA a_test.go:1", "but does not fail"},
		"a listed line only prints":   {"line1:TestA pass:TestA pass:", "TestA a_test.go:1", "but does not fail"},
		"a listed assertion holds":    {"line1:TestA fail:TestA fail:", "TestA a_test.go:1,TestA a_test.go:2", "a_test.go:2 is an intended difference, but does not fail"},
		"a listed test is missing":    {"pass:TestA pass:", "TestB a_test.go:1", "no such test ran"},
		"the package fails":           {"pass:TestA leak: fail:", "", "r/flow failed"},
		"a selected test never ran":   {"pass:", "", "TestA did not run"},
	} {
		t.Run(name, func(t *testing.T) {
			var events strings.Builder
			for event := range strings.FieldsSeq(c.events) {
				action, test, _ := strings.Cut(event, ":")
				output := outputs[action]
				if output != "" {
					action = "output"
				}
				fmt.Fprintf(&events, `{"Action":%q,"Package":"%s/r/flow","Test":%q,"Output":%q}`, action, extractedModule, test, output)
			}
			results, err := readResults(strings.NewReader(events.String()))
			require.NoError(t, err)
			var differences []difference
			if c.listed != "" {
				differences, err = parseDifferences("# A reason.\nr/flow " + strings.ReplaceAll(c.listed, ",", "\nr/flow "))
				require.NoError(t, err)
			}
			problems := results.problems([]testID{{"r/flow", "TestA"}}, differences)
			if c.problem == "" {
				require.Empty(t, problems)
			} else {
				require.Len(t, problems, 1)
				require.Contains(t, problems[0], c.problem)
			}
		})
	}
}

func TestEachDifferenceNeedsAReasonAndAnAssertion(t *testing.T) {
	_, err := parseDifferences(differencesText)
	require.NoError(t, err)
	_, err = parseDifferences("# A reason.\nr TestA a_test.go:1\n\nr TestB a_test.go:2\n")
	require.ErrorContains(t, err, "TestB")
	_, err = parseDifferences("# A reason.\nr TestA\n")
	require.ErrorContains(t, err, "TestA")
}

func TestOnlyCallsOfTheTestLogAreMarked(t *testing.T) {
	require.Equal(t, `l.t.Log("log:", x); env.Logf("log: "+"%d", 1); net.Log(0); t.Fatalf("x")`,
		string(markLogs([]byte(`l.t.Log(x); env.Logf("%d", 1); net.Log(0); t.Fatalf("x")`))))
}
