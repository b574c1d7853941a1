package main

import (
	"regexp"
	"slices"
)

// unreliable matches the tests that only -all runs, like their copies in older releases. The working tree has newer versions of them.
// Each has one of these problems:
//
//   - It takes minutes.
//   - It can fail on a busy machine, because of a real-time deadline or a race in the test.
//   - differences.txt expects it to fail, but it passes with -short, or passes in some runs.
var unreliable = regexp.MustCompile(`^(1b02e0b|eb5b0df) Test(Scenarios|AnInputWhoseLeaderIsGone|AFailingLookUpDoesNotHideAStall)|^1b02e0b\S* Test(RunEndsWhenAPartitionIsFenced|Versions)|^fb028ac/flow/window TestRandomPrograms` +
	`|^352364b/stream TestBusyLiveEventsAreNoBacklogAfterAWait$` +
	`|^fa15c115/\S+ TestOnlyAFunctionWithOtherStatesStaysWithinTheProgressList$` +
	`|^fa15c115/\S+ Test(OrderIsGivenUpWithAWarningBeforeMemoryRunsOut|ABoundedRunWaitsForNoRound)$`)

// endless matches the tests that never run, because they would wait for ever instead of failing: no fold begins after a tick
// has called runtime.Goexit, and an event within a second of the last count of a source's partitions waits for no further count.
// The working tree has newer versions of those. Another waits for each partition's own connection, which the shared pool has replaced.
var endless = regexp.MustCompile(` TestAMemberConnectsBeforeItIsAssignedManyPartitions$|/flow TestATickThat(CalledGoexitIsNotReportedAsStuck|EndedItsGoroutineDoesNotStandStill)$` +
	`|/stream TestALookupOfASourceThatHangsIsAStall$`)

// selection decides which tests of the releases run.
type selection struct {
	filter      *regexp.Regexp
	all         bool
	differences []difference
	// covered counts the tests with each fingerprint in the working tree and in the releases seen so far.
	covered map[string]int
}

func (s *selection) matches(id testID) bool {
	return s.filter.MatchString(id.String()) && !endless.MatchString(id.String())
}

func (s *selection) mayRun(id testID) bool {
	return s.matches(id) && (s.all || !unreliable.MatchString(id.String()))
}

// nextRelease returns the function that selects the tests of one release. Call it for the newest release first.
func (s *selection) nextRelease() func(id testID, fingerprint string) bool {
	// Tests that differ only in the helpers they call share a fingerprint, so a newer test replaces only one of them.
	seen := map[string]int{}
	return func(id testID, fingerprint string) bool {
		if !s.matches(id) {
			return false
		}

		// An unreliable test counts too. Otherwise an older copy, which has the same problem, would run in its place.
		seen[fingerprint]++
		isCopy := seen[fingerprint] <= s.covered[fingerprint]
		if !isCopy {
			s.covered[fingerprint]++
		}
		listed := slices.ContainsFunc(s.differences, func(d difference) bool { return d.test.topLevel() == id })
		return s.mayRun(id) && (!isCopy || listed || s.all)
	}
}
