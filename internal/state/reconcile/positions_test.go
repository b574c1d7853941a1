package reconcile

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

func TestOnlyAPositionAheadOfTheCommitShowsALostCommit(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Facts)
		isLost bool
	}{
		"the position is the commit's own": {func(*Facts) {}, false},
		"the primary input is ahead":       {func(f *Facts) { f.Tail.Committable++ }, true},
		"a secondary input is ahead":       {func(f *Facts) { f.Tail.Secondary["second"]++ }, true},
		"the position is behind":           {func(f *Facts) { f.Tail.Committable-- }, false},
		"only aborted records follow":      {func(f *Facts) { *f.Tail = snapshotlog.EmptySummary }, false},
		"the position is of another topic": {func(f *Facts) {
			f.Tail.Committable++
			f.Tail.InputID = "other"
		}, false},
		"the step has state": {func(f *Facts) {
			f.Tail.Committable++
			f.Positions.HasNoState = false
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := Facts{
				Positions:  &PositionRules{HasNoState: true},
				InputFacts: InputFacts{Input: "first", InputID: "id", Committed: wire.Commit{Offset: 40}},
				Secondary:  []InputFacts{{Input: "second", Committed: wire.Commit{Offset: 7}}},
				Tail:       &snapshotlog.Summary{Committable: 40, InputID: "id", Secondary: map[string]int64{"second": 7}},
			}
			c.change(&f)

			require.Equal(t, c.isLost, f.HasLostCommit())
		})
	}
}
