package explore

import (
	"fmt"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

// makeTest returns the packages of make test.
func makeTest(t *testing.T) (all []testBinary) {
	makefile, err := os.ReadFile("../../../Makefile")
	require.NoError(t, err)
	packages := regexp.MustCompile(`(?m)^ACCEPTANCE_PACKAGES = (.+)$`).FindSubmatch(makefile)
	require.NotNil(t, packages, "the Makefile must list the packages of make test")

	for dir := range strings.FieldsSeq(string(packages[1])) {
		all = append(all, testBinary{dir: path.Clean(dir)})
	}
	return all
}

// trial says what is expected of make test with an injected bug.
type trial struct {
	concerns mechanism // if it is set, make test must find the bug
	foundBy  string    // a test that has found the bug before, as a pattern for -run; it runs first
}

// A mechanism is a part of the library in which make test may miss no bug.
type mechanism string

const (
	theFence       mechanism = "the fence"
	theGroupCommit mechanism = "the group commit" // includes transactions and offsets
	theRecovery    mechanism = "the recovery"     // includes the takeover, reconciliation and local copies
)

// make test must find four in five of the injected bugs, and all that concern a mechanism. This test compiles the library
// again, so only -faults runs it. In this directory:
//
//	go test -timeout 30m -run TestMakeTestFindsInjectedBugs -faults .
func TestMakeTestFindsInjectedBugs(t *testing.T) {
	tier.OptIn(t, "faults")
	selected := selectedFaults()
	require.NotEmpty(t, selected, "-faults selects no bug")

	builds := newBugBuilds(t)
	for _, tests := range makeTest(t) {
		output, err := runShort(t, builds, tests, noBug, ".")
		require.NoError(t, err, "the tests in %q fail without a bug:\n%s", tests.dir, output)
	}

	found := 0
	for _, f := range selected {
		if test := f.findWithMakeTest(t, builds); test != "" {
			fmt.Printf("found by %s: %s\n", test, f.name)
			found++
			continue
		}
		fmt.Printf("missed: %s\n", f.name)
		if f.trial.concerns != "" {
			t.Errorf("make test misses a bug of %s: %s", f.trial.concerns, f.name)
		}
	}

	fmt.Printf("make test finds %d of %d bugs\n", found, len(selected))
	if len(selected) == len(allFaults()) {
		assert.GreaterOrEqual(t, 5*found, 4*len(selected), "make test must find four in five bugs")
	}
}

// findWithMakeTest returns the name of a test that fails with the bug, or "" if there is none.
func (f fault) findWithMakeTest(t *testing.T, builds *bugBuilds) string {
	if f.trial.foundBy != "" {
		if test := f.firstFailure(t, builds, f.trial.foundBy); test != "" {
			return test
		}
		fmt.Printf("%s no longer works; replace it with the test that is found now: %s\n", f.trial.foundBy, f.name)
	}
	return f.firstFailure(t, builds, ".")
}

// firstFailure runs the tests that match a pattern with the bug, and returns the name of the first that fails, or "". A
// binary that hangs or crashes without a failed test has not found the bug, because it does not say what is wrong.
func (f fault) firstFailure(t *testing.T, builds *bugBuilds, pattern string) string {
	for _, tests := range makeTest(t) {
		output, err := runShort(t, builds, tests, f.name, pattern)
		if err == nil {
			continue
		}
		if test := failedTest(output); test != "" {
			return test
		}
		fmt.Printf("the tests in %q ended without a failed test: %s: %v\n%.1000s\n", tests.dir, f.name, err, output)
	}
	return ""
}

// runShort runs a package's tests as make test does, but only until the first failure.
func runShort(t *testing.T, builds *bugBuilds, tests testBinary, bug, pattern string) (string, error) {
	cmd := builds.command(t, tests, bug, "-test.short", "-test.parallel=6", "-test.failfast", "-test.timeout=3m", "-test.run", pattern)
	output, err := cmd.CombinedOutput()
	return string(output), err
}

var failLine = regexp.MustCompile(`(?m)^ *--- FAIL: (\S+)`)

// failedTest returns the full name of the first failed test or subtest in a binary's output, or "" if there is none.
func failedTest(output string) (name string) {
	for _, line := range failLine.FindAllStringSubmatch(output, -1) {
		isSubtest := strings.HasPrefix(line[1], name+"/")
		if name != "" && !isSubtest {
			break
		}
		name = line[1]
	}
	return name
}
