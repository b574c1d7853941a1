package blackbox

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestJoinReportsAnOpenTransactionAndEachExpiry(t *testing.T) {
	tier.Long(t)
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		log, expired := e.LogRecorder(), make(chan persistence.MergeWaitInfo, 10)
		m := e.start(persistence.MergeWait(40*time.Second), persistence.Logger(log.Logger()),
			persistence.WithTrace(persistence.Trace{MergeWaitExpired: func(w persistence.MergeWaitInfo) { expired <- w }}))
		o := m.Own()
		open := e.begin("open")
		for i := range int64(2) {
			e.write(e.Input, 1, 1, time.Hour)
			time.Sleep(35 * time.Second)
			h := m.Module.Health()
			require.NoError(t, h.Ready())
			require.Equal(t, "open transaction", h.Partitions[0].Merge.Waits[0].Reason)

			require.Equal(t, "e", e.order(o, 1))
			w := kit.Await(t, expired)
			require.Contains(t, w.Transaction, `transactional ID "open"`)
			require.Equal(t, persistence.MergeWaitInfo{Topic: joinTable, Reason: "open transaction", End: 1, Waited: 40 * time.Second, Transaction: w.Transaction}, w)
			require.Equal(t, &persistence.MergeHealth{Expired: i + 1, LastExpired: &w}, m.Module.Health().Partitions[0].Merge)
		}
		log.Await("MergeWait expired", joinTable)

		// A transaction that commits in time is awaited, even if its records arrive after the limit.
		empty := e.network.EmptyFetches(joinTable, -1)
		e.write(e.Input, 1, 1, time.Hour)
		time.Sleep(35 * time.Second)
		require.NoError(t, open.EndTransaction(e.Ctx, kgo.TryCommit))
		time.Sleep(10 * time.Second)
		require.NoError(t, m.Module.Health().Ready())
		empty.Release()
		require.Equal(t, "te", e.order(o, 2))
		require.Empty(t, expired)
	})
}

func TestJoinWaitsForASilentLeaderAndServesOtherPartitions(t *testing.T) {
	withJoin(t, 2, func(t *testing.T, e joinEnv) {
		for id := range int32(2) {
			require.NoError(t, e.cluster.MoveTopicPartition(e.Input, id, 1))
			require.NoError(t, e.cluster.MoveTopicPartition(joinTable, id, id))
		}
		log := e.LogRecorder()
		m := e.start(persistence.Logger(log.Logger()))
		owners := m.OwnAll(2)
		back := time.Now().Add(time.Minute)
		for _, key := range []kmsg.Key{kmsg.Fetch, kmsg.ListOffsets} {
			e.cluster.ControlKey(key.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
				e.cluster.KeepControl()
				return nil, nil, e.cluster.CurrentNode() == 0 && time.Now().Before(back)
			})
		}
		time.Sleep(time.Second)
		e.write(joinTable, 1, 1, 2*time.Hour)
		require.NoError(t, e.Admin.ProduceSync(e.Ctx, &kgo.Record{Topic: e.Input}, &kgo.Record{Topic: e.Input, Partition: 1}).FirstErr())
		time.Sleep(2 * time.Second)
		require.Len(t, owners[1].Waiting(), 1)

		time.Sleep(50 * time.Second)
		require.Empty(t, owners[0].Waiting())
		h := m.Module.Health()
		require.Equal(t, persistence.StageInterrupted, h.Partitions[0].Stage)
		require.Equal(t, "log end", h.Partitions[0].Merge.Waits[0].Reason)
		require.ErrorContains(t, h.Ready(), "partition 0 of "+joinTable)
		require.NoError(t, h.Alive())
		log.Await("stalled", joinTable)

		require.Equal(t, "te", e.order(owners[0], 2))
		require.NoError(t, m.Module.Health().Ready())
	})
}
