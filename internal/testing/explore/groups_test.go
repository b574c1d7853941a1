package explore

import (
	"fmt"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestExploreGroups(t *testing.T) {
	tier.Explore(t)
	reached := exploreSeeds(t, NewGroupedStep)
	ranEnough := *seeds >= 50 && *match == "" && *during == 0 && !t.Failed()
	for _, situation := range []string{committedGroup, failureInGroup, rejectedInGroup, crashAfterGroup} {
		fmt.Printf("%5d with %s\n", reached[situation], situation)
		if ranEnough && reached[situation] == 0 {
			t.Errorf("no history had %s", situation)
		}
	}
}

var inGroups = []fault{
	{"the coverage lacks the members of a group that are beyond the next event", []edit{
		{"internal/engine/scheduler/commit.go", "\tsched.inbox.coverKeyBatches(covered)\n", ""},
	}, search{seed: 5, groups: true, kind: "OUTPUT"},
		trial{concerns: theGroupCommit, foundBy: "TestAJobCountsEachEventOnceIfItCrashesAmongEventsThatShareARecord"}},
}
