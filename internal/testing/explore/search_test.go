package explore

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// search says where to look for an injected bug. Some bugs show in less than one history of a hundred, so it starts with
// a history that is known to work, and continues with similar ones.
type search struct {
	seed     uint64 // has revealed the bug before
	combined bool   // the histories come from NewCombined
	jobStep  bool   // the histories come from NewJobStep
	groups   bool   // the histories come from NewGroupedStep
	match    string // selects among the later seeds, like -match, which overrides it
	kind     string // of the fault that must be reported first; empty accepts any
}

const (
	knownSeedRuns = 20      // goroutines interleave differently in each run, so even the known seed can miss
	maxHistories  = 1000    // that a search runs
	maxSeeds      = 100_000 // that a search considers
)

func (s search) history(seed uint64) History {
	if s.combined {
		return NewCombined(seed)
	}
	if s.jobStep {
		return NewJobStep(seed)
	}
	if s.groups {
		return NewGroupedStep(seed)
	}
	return New(seed)
}

// args returns the explorer's arguments for one history. Each gets a process of its own, because a leak ends the process
// without naming the seed.
func (s search) args(seed uint64, runs int) []string {
	test := "TestExplore$"
	if s.combined {
		test = "TestExploreCombined$"
	} else if s.jobStep {
		test = "TestExploreJobSteps$"
	} else if s.groups {
		test = "TestExploreGroups$"
	}
	return []string{"-test.run", test, "-shrink", "0", "-seed", fmt.Sprint(seed), "-seeds", "1", "-times", fmt.Sprint(runs)}
}

// checkFound searches for a history that fails with the bug, and checks that it passes without.
func (f fault) checkFound(t *testing.T, builds *bugBuilds) {
	similar, err := regexp.Compile("(?s)" + cmp.Or(*match, f.search.match))
	require.NoError(t, err, f.name)

	known := f.search.seed
	if f.failsAt(t, builds, known, knownSeedRuns) {
		return
	}

	fmt.Printf("seed %d no longer works; replace it with the one that is found now: %s\n", known, f.name)
	histories := 1
	for seed := known + 1; seed < known+maxSeeds && histories < maxHistories; seed++ {
		if !similar.MatchString(f.search.history(seed).String()) {
			continue
		}
		if f.failsAt(t, builds, seed, 1) {
			return
		}
		histories++
	}
	t.Errorf("%s: not found in %d histories that match %q", f.name, histories, similar)
}

// failsAt runs one history with the bug, and reports whether its failure ends the search. It then prints the find, or fails
// the test if the failure cannot be attributed to the bug.
func (f fault) failsAt(t *testing.T, builds *bugBuilds, seed uint64, runs int) bool {
	explorer := builds.command(t, explorerBinary, f.name, f.search.args(seed, runs)...)
	began := time.Now()
	output, err := explorer.CombinedOutput()
	if err == nil {
		return false
	}

	kind := firstFaultKind(string(output))
	if kind == "" {
		t.Errorf("%s: seed %d ended without a result: %v\n%.5000s", f.name, seed, err, output)
		return true
	}
	if f.search.kind != "" && kind != f.search.kind {
		return false
	}

	output, err = withoutBug(t, f.search.args(seed, 1)...).CombinedOutput()
	if err != nil {
		t.Errorf("%s: seed %d also fails without the bug: %v\n%s", f.name, seed, err, output)
		return true
	}
	fmt.Printf("found as %s at seed %d, in %.0fs: %s\n", kind, seed, time.Since(began).Seconds(), f.name)
	return true
}

var faultLine = regexp.MustCompile(`FAULT ([A-Z ]+):`)

// firstFaultKind returns the kind of the first fault in the explorer's output, or "" if there is none.
func firstFaultKind(output string) string {
	if found := faultLine.FindStringSubmatch(output); found != nil {
		return found[1]
	}
	if strings.Contains(output, "blocked goroutines remain") { // a panic of synctest
		return "LEAK"
	}
	return ""
}
