package follow

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/kafka/cursor"
)

func TestCheck(t *testing.T) {
	var c Checkpoint
	var o Observation
	var r Resumption
	var (
		gap         = func() { o.Gap = true }
		old         = func() { o.Time = c.Fresh.Add(c.Retention / 2) }
		loading     = func() { c.Loading = true }
		newLeader   = func() { o.LeaderEpoch++ }
		batchGone   = func() { r.Last = cursor.Fingerprint{} }
		noID        = func() { c.Identity, o.Identity = Identity{}, Identity{} }
		noRetention = func() { c.Retention = Unknown }
		owned       = func() { c.History, o.History = "h", "h" }
		rebuilt     = func() { o.History = "other" }
	)
	expect := func(want Action, name string, changes ...func()) {
		t.Helper()
		c = Checkpoint{Identity: Identity{"cluster", [16]byte{1}}, Records: 5, Next: 10, Retention: time.Hour, Fresh: time.Unix(1e9, 0),
			Last: cursor.Fingerprint{First: 8, Next: 10, Records: 2, CRC: 1}}
		r = Resumption{LogEnd: 20, Last: c.Last, EpochEnd: Unknown}
		o = Observation{Identity: c.Identity, Time: c.Fresh.Add(time.Second), Resumption: &r}
		for _, change := range changes {
			change()
		}
		got, reason := Check(c, o)
		require.Equal(t, want, got, name)
		require.Equal(t, want == Discard, reason != "", name)
	}
	expect(Keep, "no gap at any age", old, rebuilt, noRetention, newLeader)
	expect(Discard, "other cluster", func() { o.Cluster = "other" })
	expect(Discard, "other topic", func() { o.TopicID[0]++ })
	expect(Keep, "running without an ID", noID)
	expect(Discard, "stored without an ID", noID, func() { r.Stored = true })
	expect(Keep, "log start went back", func() { c.LogStart = 5 })
	expect(Discard, "log start went back, no ID", noID, func() { c.LogStart = 5 })
	expect(Keep, "stored during a load", loading, func() { r.Stored = true })
	expect(Discard, "truncated", func() { r.LogEnd = 9 })
	expect(Trim, "log start at the position", func() { o.LogStart = 10 })
	expect(Discard, "log start above the position", func() { o.LogStart = 11 })
	expect(Discard, "batch replaced", func() { r.Last.CRC++ })
	expect(Keep, "batch compacted", func() { r.Last.CRC, r.Last.Records = 2, 1 })
	expect(Keep, "delete horizon set", func() { r.Last.CRC, r.Last.Attributes = 2, 64 })
	expect(Keep, "batch gone, same leader", batchGone)
	expect(Discard, "batch gone, no ID", batchGone, noID)
	expect(Discard, "epoch unknown", batchGone, newLeader)
	expect(Discard, "epoch ends below", batchGone, newLeader, func() { r.EpochEnd = 9 })
	expect(Keep, "epoch confirmed", batchGone, newLeader, func() { r.EpochEnd = 10 })
	expect(Discard, "new leader during a load", loading, newLeader)
	expect(Keep, "recent gap", gap)
	expect(Discard, "old gap", gap, old)
	expect(Keep, "old gap, empty copy", gap, old, func() { c.Records = 0 })
	expect(Recount, "old gap in a load", gap, old, loading)
	expect(Discard, "gap, other history", gap, rebuilt)
	expect(Discard, "gap, unknown retention", gap, noRetention)
	expect(Discard, "recent gap in an owner's copy, unknown retention", gap, noRetention, owned)
	expect(Discard, "old gap in an owner's copy, unknown retention", gap, old, noRetention, owned)
	expect(Recount, "gap in a load, unknown retention", gap, noRetention, loading)
	expect(Discard, "gap, clock went back", gap, func() { o.Time = c.Fresh.Add(-time.Second) })
}

func TestMilestoneAdvancesForAReaderThatStaysBehind(t *testing.T) {
	var m milestone
	var reached time.Time
	m.advance(&reached, 5, 10, time.Unix(1, 0))
	m.advance(&reached, 9, 20, time.Unix(2, 0))
	require.Zero(t, reached)
	m.advance(&reached, 10, 30, time.Unix(3, 0))
	require.EqualValues(t, 1, reached.Unix())
}
