package reconcile

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

func TestOnlyACheckpointAheadOfTheCommitShowsALostCommit(t *testing.T) {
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
		}, true},
		"a loop's tick is ahead": {func(f *Facts) {
			f.Positions, f.Tail.Position = nil, ""
			f.Tail.Ticks.Time = 1
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			f := Facts{
				Positions: &PositionRules{HasNoState: true},
				Input:     "first", InputID: "id", Committed: wire.Commit{Offset: 40, Metadata: endingAt(100)}, InputLog: wire.Span{End: 50},
				Snapshots: wire.Span{End: 102},
				Secondary: []InputFacts{{
					Input: "second", InputLog: wire.Span{End: 50},
					Committed: wire.Commit{Offset: 7, Metadata: format.Metadata{}.ForSecondary("first", "", 0).String()},
				}},
				Tail: &snapshotlog.Summary{
					Records:         1,
					Position:        endingAt(102),
					LastOffset:      100,
					LastCommittable: 40,
					InputID:         "id",
					NewestSecondary: map[string]int64{"second": 7},
				},
			}
			c.change(&f)

			require.Equal(t, c.isLost, Decide(f, func(Mismatch) Choice { return Fail }).HasLostCommit)
		})
	}
}

func TestAMovedOffsetCountsAsSetByATool(t *testing.T) {
	for name, c := range map[string]struct {
		change    func(*InputFacts)
		byLibrary bool
	}{
		"the offset is lowered": {func(*InputFacts) {}, false},
		"the offset is raised":  {func(in *InputFacts) { in.Committed.Offset = 41 }, false},
		"the brokers have no topic IDs": {func(in *InputFacts) {
			in.InputID = ""
			in.Committed.Metadata = format.Metadata{End: 100, Offset: 40, HasOffset: true}.String()
		}, true},
		"the offset is unchanged":    {func(in *InputFacts) { in.Committed.Offset = 40 }, true},
		"a mirror has translated it": {func(in *InputFacts) { in.InputID = "other" }, true},
		"the metadata has no offset": {func(in *InputFacts) { in.Committed.Metadata = format.Metadata{End: 100, Input: "id"}.String() }, true},
	} {
		t.Run(name, func(t *testing.T) {
			metadata := format.Metadata{End: 100, Input: "id", Offset: 40, HasOffset: true}
			in := InputFacts{InputID: "id", Committed: wire.Commit{Offset: 39, Metadata: metadata.String()}}
			c.change(&in)

			_, byLibrary := in.parseCommit()

			require.Equal(t, c.byLibrary, byLibrary)
		})
	}
}

func TestAStepWithoutStateSkipsEventsOnlyByTheChoiceForOffsetAhead(t *testing.T) {
	f := Facts{Positions: &PositionRules{HasNoState: true}, Scanned: &snapshotlog.Summary{Position: format.Metadata{End: 1}.String()}}
	for accepted, want := range map[Mismatch]Choice{OffsetAhead: Accept, SnapshotsEmptied: Fail} {
		choice := func(m Mismatch) Choice {
			if m == accepted {
				return Accept
			}
			return Fail
		}
		require.Equal(t, want, f.choiceWithoutState(OffsetAhead, choice), accepted)
	}
}
