package blackbox

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// joinTable is the secondary input. Its name sorts after that of the primary input.
const joinTable = "table"

// joinEnv is a cluster in virtual time with two inputs.
type joinEnv struct {
	*kit.Env
	cluster *kfake.Cluster
	network *kit.Network
}

func withJoin(t *testing.T, partitions int32, test func(*testing.T, joinEnv)) {
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		backend, cluster := protocol.cluster(t)
		w := kit.NewEnv(t, backend, partitions)
		w.CreateTopic(joinTable, partitions, map[string]string{"cleanup.policy": "compact"})
		w.Secondary = []string{joinTable}
		test(t, joinEnv{w, cluster, w.NewNetwork()})
	})
}

func (e joinEnv) start(opts ...persistence.Option) *kit.Member {
	return e.StartKafka(false, []kgo.Opt{e.network.Opt()}, opts...)
}

// write appends n uncompressed batches of one record to partition 0, with a timestamp that is age ago.
func (e joinEnv) write(topic string, n, size int, age time.Duration) {
	cl := e.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))
	at := time.Now().Add(-age).Truncate(time.Minute)
	for i := range n {
		require.NoError(e, cl.ProduceSync(e.Ctx, &kgo.Record{Topic: topic, Key: fmt.Append(nil, i), Value: make([]byte, size), Timestamp: at}).FirstErr())
	}
}

// order returns the inputs of the next n events: t for the table, e for the primary input.
func (e joinEnv) order(o *kit.Owner, n int) (order string) {
	for _, r := range o.Events(e, n) {
		if r.Topic == joinTable {
			order += "t"
		} else {
			order += "e"
		}
	}
	return order
}

func TestJoinWaitsForCommittedRecordsOnASlowLink(t *testing.T) {
	for name, limit := range map[string]kgo.Opt{
		"partition limit": kgo.FetchMaxPartitionBytes(50_000),
		"response limit":  kgo.FetchMaxBytes(30_000), // the inputs compete for each response
	} {
		t.Run(name, func(t *testing.T) {
			withJoin(t, 1, func(t *testing.T, e joinEnv) {
				require.NoError(t, e.cluster.MoveTopicPartition(joinTable, 0, e.cluster.LeaderFor(e.Input, 0)))
				e.write(joinTable, 10, 20_000, 2*time.Hour)
				e.write(e.Input, 3, 20_000, time.Hour)
				e.network.LimitBandwidth(30_000)
				o := e.start(persistence.Kafka(limit)).Own()
				require.Equal(t, "tttttttttteee", e.order(o, 13))
			})
		})
	}
}

// The primary input fills its buffer and is paused while it waits, and is resumed afterwards.
func TestJoinWaitsThroughEmptyFetchesUnderBackpressure(t *testing.T) {
	tier.Long(t)
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		e.write(joinTable, 2, 1, 2*time.Hour)
		e.write(e.Input, 44, 900_000, time.Hour)
		empty := e.network.EmptyFetches(joinTable, -1)
		m := e.start()
		o := m.Own()
		time.Sleep(20 * time.Second)
		require.Zero(t, len(o.Waiting()))
		require.Equal(t, map[string][]int32{e.Input: {0}}, sealed.Open(m.Module).Client().PauseFetchPartitions(nil))
		empty.Release()
		require.Equal(t, "tt"+strings.Repeat("e", 44), e.order(o, 46))
	})
}

func TestJoinWaitsForTheLogEndButNotLongerThanForRecords(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		o := e.start().Own()
		defer e.network.All(kmsg.ListOffsets, kit.HoldReply).Release()
		e.write(e.Input, 1, 1, time.Hour)
		time.Sleep(3 * time.Second)
		require.Empty(t, o.Waiting())
		e.write(joinTable, 1, 1, 2*time.Hour)
		e.write(joinTable, 1, 1, 0)
		require.Equal(t, "te", e.order(o, 2))
	})
}

func TestJoinTieOrder(t *testing.T) {
	for want, topics := range map[string][]string{"eett": nil, "ttee": {joinTable}} {
		withJoin(t, 1, func(t *testing.T, e joinEnv) {
			e.write(joinTable, 2, 1, time.Hour)
			e.write(e.Input, 2, 1, time.Hour)
			require.Equal(t, want, e.order(e.start(persistence.MergeTieOrder(topics...)).Own(), 4))

			_, err := persistence.New(e.Options(nil, persistence.MergeTieOrder("typo", joinTable, joinTable))...)
			require.ErrorContains(t, err, `MergeTieOrder "typo": not an input`)
			require.ErrorContains(t, err, `MergeTieOrder "table": listed twice`)
		})
	}
}

var shortMergeWait = persistence.MergeWait(200 * time.Millisecond)

// begin opens a transaction with one old record in the table.
func (e joinEnv) begin(id string) *kgo.Client {
	cl := e.Client(kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(e, cl.BeginTransaction())
	require.NoError(e, cl.ProduceSync(e.Ctx, &kgo.Record{Topic: joinTable, Key: []byte(id), Timestamp: time.Now().Add(-2 * time.Hour)}).FirstErr())
	return cl
}

// The abort marker lies behind an open transaction, so the consumer skips the aborted record and delivers nothing.
func TestJoinPassesAbortedRecordsBeforeAnOpenTransaction(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		aborted := e.begin("aborted")
		e.begin("open")
		require.NoError(t, aborted.EndTransaction(e.Ctx, kgo.TryAbort))
		e.write(e.Input, 1, 1, time.Hour)
		require.Equal(t, "e", e.order(e.start(shortMergeWait).Own(), 1))
	})
}

// Compaction has removed the batches before the last stable offset, so every fetch there is empty.
func TestJoinPassesACompactedTail(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		e.write(joinTable, 1, 1, 2*time.Hour)
		require.NoError(t, e.begin("aborted").EndTransaction(e.Ctx, kgo.TryAbort))
		e.begin("open")
		e.cluster.Compact()
		e.write(e.Input, 1, 1, time.Hour)
		require.Equal(t, "te", e.order(e.start(shortMergeWait).Own(), 2))
	})
}

func TestJoinPassesATailOfMarkers(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		require.NoError(t, e.begin("committed").EndTransaction(e.Ctx, kgo.TryCommit))
		require.NoError(t, e.begin("aborted").EndTransaction(e.Ctx, kgo.TryAbort))
		e.write(e.Input, 1, 1, time.Hour)
		require.Equal(t, "te", e.order(e.start().Own(), 2))
	})
}

func TestJoinDoesNotPassRecordsThatWereDeletedUnread(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		m := e.start()
		o := m.Own()
		sealed.Open(m.Module).Client().PauseFetchTopics(joinTable)
		time.Sleep(time.Second) // the pending fetch ends

		e.write(joinTable, 1, 1, 2*time.Hour)
		require.NoError(t, fakekafka.DeleteRecords(e.cluster, joinTable, 0, 1))
		e.write(e.Input, 1, 1, time.Hour)
		time.Sleep(5 * time.Second) // the merge scans the table

		sealed.Open(m.Module).Client().ResumeFetchTopics(joinTable)
		require.ErrorIs(t, m.Wait(), persistence.ErrInput)
		require.Empty(t, o.Waiting())
	})
}

func TestJoinPassesRecordsThatWereDeletedBeforeItsStart(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		e.write(joinTable, 1, 1, 2*time.Hour)
		require.NoError(t, fakekafka.DeleteRecords(e.cluster, joinTable, 0, 1))
		e.write(e.Input, 1, 1, time.Hour)
		require.Equal(t, "e", e.order(e.start().Own(), 1))
	})
}

// The consumer skips the aborted record without reporting its position, and no merge needs the table before the record expires.
func TestJoinPassesAnEmptyTailThatHasExpired(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		aborted := e.begin("aborted")
		open := e.begin("open")
		require.NoError(t, aborted.EndTransaction(e.Ctx, kgo.TryAbort))
		o := e.start(shortMergeWait, persistence.ProgressTimeout(10*time.Second)).Own()
		time.Sleep(15 * time.Second) // the watchdog scans the table

		require.NoError(t, fakekafka.DeleteRecords(e.cluster, joinTable, 0, 1))
		e.write(e.Input, 1, 1, time.Hour)
		require.Equal(t, "e", e.order(o, 1))

		require.NoError(t, open.EndTransaction(e.Ctx, kgo.TryCommit))
		require.Equal(t, "t", e.order(o, 1))
	})
}

func TestJoinDropsMarkersThatArriveAfterTheyWerePassed(t *testing.T) {
	withJoin(t, 1, func(t *testing.T, e joinEnv) {
		m := e.start(persistence.ProgressTimeout(10 * time.Second))
		o := m.Own()
		time.Sleep(time.Second) // the first fetch begins
		sealed.Open(m.Module).Client().PauseFetchTopics(joinTable)
		require.NoError(t, e.begin("aborted").EndTransaction(e.Ctx, kgo.TryAbort))
		time.Sleep(15 * time.Second) // the watchdog scans the table

		sealed.Open(m.Module).Client().ResumeFetchTopics(joinTable)
		time.Sleep(time.Second) // the marker arrives alone
		e.write(joinTable, 1, 1, 2*time.Hour)
		e.write(e.Input, 1, 1, time.Hour)
		require.Equal(t, "te", e.order(o, 2))
	})
}

// Without the leader epoch, the next owner could not detect a truncation below the committed offset.
func TestAnOffsetPastAnEmptyTailHasALeaderEpoch(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		aborted := w.Foreign("aborted")
		for _, producer := range []*kit.Foreign{aborted, w.Foreign("open", kgo.TransactionTimeout(10*time.Minute))} {
			require.NoError(w, producer.BeginTransaction())
			require.NoError(w, producer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input}).FirstErr())
		}
		aborted.End(kgo.TryAbort)

		w.Start(false, persistence.ProgressTimeout(10*time.Second)).Own()
		w.Eventually("the aborted record is passed", func() bool { return w.Committed(0).Offset == 1 })
		require.Equal(w, c.PartitionInfo(w.Input, 0).Epoch, w.Committed(0).Epoch)
	})
}
