// Package targets tests the Makefile: that its targets run every test.
package targets

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const root = "../../.."

// completeTargets together run every test.
var completeTargets = []string{"test-all", "planted-bugs", "idle-cost", "archives"}

// selectingTargets has the target to which each mark of package tier adds a test.
var selectingTargets = map[string]string{"Race": "race-quick", "Explore": "explore", "Docker": "nightly"}

func TestEachTestBelongsToATarget(t *testing.T) {
	requireMake(t)
	tests := findTests(t)
	require.NotEmpty(t, tests)

	commands := dryRun(t, completeTargets...)
	for _, test := range tests {
		runsWhole := func(c command) bool { return c.runsWhole(test) }
		if !slices.ContainsFunc(commands, runsWhole) {
			t.Errorf("%s: none of the make targets %v runs %s; add its package or module in tools/make", test.file, completeTargets, test.name)
		}
	}

	for mark, target := range selectingTargets {
		commands := dryRun(t, target)
		for _, test := range tests {
			selects := func(c command) bool { return c.selects(test) && c.inContainers == (mark == "Docker") }
			if test.marks[mark] && !slices.ContainsFunc(commands, selects) {
				t.Errorf("%s: %s calls tier.%s, but make %s does not run it; add its package there", test.file, test.name, mark, target)
			}
		}
	}
}

func TestWhichCommandsRunATest(t *testing.T) {
	plain := test{name: "TestA", module: "registry", file: "registry/avro/a_test.go"}
	nightly, optIn := plain, plain
	nightly.marks = map[string]bool{"Nightly": true}
	optIn.flag = "faults"

	for _, c := range []struct {
		line string
		test test
		runs bool
	}{
		{"cd registry && go test ./...", plain, true},
		{"cd registry/avro && go test -parallel 6", plain, true},
		{"cd registry && go test github.com/kafkafence/persistence/registry/avro", plain, true},
		{"cd registry && go test -run '^(TestA|TestB)$' ./avro", plain, true},
		{"cd registry && go test -run '^(TestB)$' ./avro", plain, false},
		{"cd registry && go test .", plain, false},
		{"cd registry && go test ./av/...", plain, false},
		{"cd registry && go test -short ./...", plain, false},
		{"go test ./...", plain, false}, // another module
		{"cd registry && go test -nightly= ./...", nightly, false},
		{"cd registry && go test -nightly=1 ./...", nightly, true},
		{"cd registry && go test ./...", optIn, false},
		{"cd registry && go test ./... -args -faults", optIn, true},
	} {
		command, isTest := parseCommand(t, c.line)
		require.True(t, isTest, c.line)
		assert.Equal(t, c.runs, command.runsWhole(c.test), c.line)
	}
}

func requireMake(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs make")
	}
	if _, err := exec.LookPath("make"); err != nil {
		t.Skip("the Makefile was NOT tested: install make")
	}
}

// runMake runs make in the repository's root, without the settings of a make that has started this test.
func runMake(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.Command("make", args...)
	cmd.Dir = root
	cmd.Env = append(os.Environ(), "MAKEFLAGS=", "NIGHTLY_TESTS=")
	var messages strings.Builder
	cmd.Stderr = &messages

	output, err := cmd.Output()
	require.NoError(t, err, "make %q: %s", args, &messages)
	return string(output)
}
