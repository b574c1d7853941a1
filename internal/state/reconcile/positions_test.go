package reconcile

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

func TestOnlyAPositionAheadOfTheCommitShowsALostCommit(t *testing.T) {
	endingAt := func(end int64) string { return format.Metadata{End: end}.String() }
	for name, c := range map[string]struct {
		change func(*Facts)
		isLost bool
	}{
		"the position has the commit's offsets": {func(*Facts) {}, false},
		"the primary input is ahead":            {func(f *Facts) { f.Tail.LastCommittable++ }, true},
		"a secondary input is ahead":            {func(f *Facts) { f.Tail.NewestSecondary["second"]++ }, true},
		"the position has the commit's log end": {func(f *Facts) {
			f.Tail.LastCommittable++
			f.Tail.Position = f.Committed.Metadata
		}, true},
		"the position is behind":      {func(f *Facts) { f.Tail.LastCommittable-- }, false},
		"only aborted records follow": {func(f *Facts) { *f.Tail = snapshotlog.EmptySummary }, false},
		"the position is of another topic": {func(f *Facts) {
			f.Tail.LastCommittable++
			f.Tail.InputID = "other"
		}, false},
		"a tool has rewound the offset and kept its metadata": {func(f *Facts) {
			f.Committed = wire.Commit{Offset: 0, Metadata: f.Tail.Position}
		}, false},
		"a tool has set the offset": {func(f *Facts) { f.Committed = wire.Commit{Offset: 0} }, false},
		"the step has state": {func(f *Facts) {
			f.Tail.LastCommittable++
			f.Positions.HasNoState = false
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := Facts{
				Positions:  &PositionRules{HasNoState: true},
				InputFacts: InputFacts{Input: "first", InputID: "id", Committed: wire.Commit{Offset: 40, Metadata: endingAt(100)}},
				Secondary:  []InputFacts{{Input: "second", Committed: wire.Commit{Offset: 7}}},
				Tail: &snapshotlog.Summary{
					Position:        endingAt(102),
					LastOffset:      100,
					LastCommittable: 40,
					InputID:         "id",
					NewestSecondary: map[string]int64{"second": 7},
				},
			}
			c.change(&f)

			require.Equal(t, c.isLost, f.HasLostCommit())
		})
	}
}

func TestOnlyALoweredOffsetOfASourceWithALinkIsAReplay(t *testing.T) {
	for name, c := range map[string]struct {
		change    func(*Facts, *Plan)
		isRefused bool
	}{
		"the offset is lowered":           {func(*Facts, *Plan) {}, true},
		"the brokers have no topic IDs":   {func(f *Facts, _ *Plan) { f.InputID = "" }, true},
		"the source has only outputs":     {func(f *Facts, _ *Plan) { f.Positions.WritesLinks = false }, false},
		"a mirror has translated it":      {func(f *Facts, _ *Plan) { f.InputID = "other" }, false},
		"the state topic was deleted":     {func(f *Facts, _ *Plan) { f.Snapshots = wire.Span{} }, false},
		"retention has deleted the range": {func(_ *Facts, p *Plan) { p.Resume[0].Offset = 40 }, false},
		"only the input was truncated":    {func(f *Facts, _ *Plan) { f.Committed.Offset = 40 }, false},
		"an earlier release has committed": {func(f *Facts, _ *Plan) {
			f.Committed.Metadata = format.Metadata{End: 100}.String()
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			metadata := format.Metadata{End: 100, Input: "id", Offset: 40}
			f := Facts{
				Positions:  &PositionRules{HasNoState: true, WritesLinks: true},
				InputFacts: InputFacts{Input: "first", InputID: "id", Committed: wire.Commit{Offset: 39, Metadata: metadata.String()}},
				Snapshots:  wire.Span{End: 100},
			}
			plan := Plan{Resume: []offsets.Position{{Offset: 39}}}
			c.change(&f, &plan)

			err := CheckNoReplay(f, plan)

			if c.isRefused {
				require.ErrorContains(t, err, "set to 39, but the events before 40")
			} else {
				require.NoError(t, err)
			}
		})
	}
}
