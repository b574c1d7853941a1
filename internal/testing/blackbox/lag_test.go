package blackbox

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// The lag reaches zero although the input ends in a transaction marker. Records of an open transaction are
// reported separately.
func TestLagCountsUnfinishedOffsets(t *testing.T) {
	w, _ := realTimeEnv(t, 2)
	m := w.Start(false)
	none, err := m.Module.Lag(context.Background())
	require.NoError(t, err)
	require.LessOrEqual(t, len(none), 2)
	owners := m.OwnAll(2)
	lag := func() []persistence.Lag {
		all, err := m.Module.Lag(w.Ctx)
		require.NoError(t, err)
		require.Len(t, all, 2)
		require.EqualValues(t, 1, all[1].Partition)
		return all
	}
	behind := func() int64 { return lag()[0].Behind() }

	client := w.Foreign("events")
	require.NoError(t, client.BeginTransaction())
	require.NoError(t, client.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte("a")}, &kgo.Record{Topic: w.Input, Key: []byte("b")}).FirstErr())
	require.Equal(t, persistence.Lag{Topic: w.Input, End: 2}, lag()[0])
	require.EqualValues(t, 2, lag()[0].Open())
	client.End(kgo.TryCommit)

	first := owners[0]
	if first.ID() != 0 {
		first = owners[1]
	}
	events := first.Events(w, 2)
	require.EqualValues(t, 3, behind())
	require.NoError(t, first.Advance(events[0]))
	require.EqualValues(t, 2, behind())
	require.NoError(t, first.Advance(events[1]))
	w.Eventually("the lag is 0", func() bool { return behind() == 0 })
	require.Zero(t, lag()[1].Behind())
	require.Error(t, m.Module.AddTrace(persistence.Trace{}), "the module is already running")
}

// A fenced ownership does not know its successor's progress.
func TestLagOfAFencedPartitionUsesTheCommittedOffset(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Produce(0, "a", "b")
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt()})
		stale := m.Own()
		events := stale.Events(w, 2)
		n.MakeZombie(sealed.Open(m.Module).Client())
		owner := w.Start(false).Own()
		require.NoError(w, owner.Apply(w.Ctx, persistence.Batch{Through: owner.Events(w, 2)[1]}))
		require.ErrorIs(w, stale.Apply(w.Ctx, persistence.Batch{Through: events[0]}), persistence.ErrFenced)
		all, err := m.Module.Lag(w.Ctx)
		require.NoError(w, err)
		require.Len(w, all, 1)
		require.Zero(w, all[0].Behind())
	})
}

// A partition that waits for its other input also has a lag.
func TestLagIncludesPartitionsThatWaitForAnotherInput(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		secondary := w.Input + "-further"
		w.CreateTopic(secondary, 1, nil)
		w.Secondary = []string{secondary}
		m := w.StartKafka(false, []kgo.Opt{kgo.MetadataMaxAge(time.Second), kgo.MetadataMinAge(100 * time.Millisecond)})
		m.Own()
		w.Grow(secondary, 1)
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: secondary, Partition: 1}).FirstErr())
		w.Eventually("the new partition is assigned", func() bool { return len(m.Module.Health().Partitions) == 2 })
		all, err := m.Module.Lag(w.Ctx)
		require.NoError(w, err)
		require.Len(w, all, 3)
		require.Equal(w, persistence.Lag{Topic: secondary, Partition: 1, Done: -1, Stable: 1, End: 1}, all[2])
		require.NoError(w, m.Stop())
	})
}
