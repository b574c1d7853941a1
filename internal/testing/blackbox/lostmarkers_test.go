package blackbox

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// loseMarkers leaves a snapshot and an output of the service open, and makes the coordinator report
// their transaction as ended. It returns a function that adds the outcome to the coordinator's log.
func loseMarkers(w *kit.Env, cluster *kfake.Cluster) (record func(kmsg.TransactionState)) {
	w.Seed()
	w.CreateTopic("__transaction_state", 1, nil)
	id := format.SharedTransactionalID(w.Prefix, "gone")
	cl := w.Client(kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
	require.NoError(w, cl.BeginTransaction())
	require.NoError(w, cl.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte("lost"), Value: []byte("1")}, &kgo.Record{Topic: "out"}).FirstErr())
	producer, epoch, err := cl.ProducerID(w.Ctx)
	require.NoError(w, err)
	cluster.ControlKey(kmsg.DescribeTransactions.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		resp := r.ResponseKind().(*kmsg.DescribeTransactionsResponse)
		resp.TransactionStates = []kmsg.DescribeTransactionsResponseTransactionState{{TransactionalID: id, State: "Empty", ProducerID: producer, ProducerEpoch: epoch + 2}}
		return resp, nil, true
	})
	return func(decision kmsg.TransactionState) {
		for i, state := range []kmsg.TransactionState{kmsg.TransactionStateOngoing, decision} {
			key := kmsg.TxnMetadataKey{TransactionalID: id}
			value := kmsg.TxnMetadataValue{Version: 1, ClientTransactionVersion: 2, ProducerID: producer, ProducerEpoch: epoch + int16(i), State: state,
				Topics: []kmsg.TxnMetadataValueTopic{{Topic: w.State, Partitions: []int32{0}}, {Topic: "out", Partitions: []int32{0}}}}
			require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: "__transaction_state", Key: key.AppendTo(nil), Value: value.AppendTo(nil)}).FirstErr())
		}
	}
}

func TestLostMarkersAreWrittenOnlyWithKnownOutcome(t *testing.T) {
	for decision, visible := range map[kmsg.TransactionState]int{kmsg.TransactionStatePrepareCommit: 1, kmsg.TransactionStatePrepareAbort: 0} {
		synctest.Test(t, func(t *testing.T) {
			w, cluster := virtualEnv(t)
			record := loseMarkers(w, cluster)
			logs := w.LogRecorder()
			m := w.StartKafka(false, quietOptions(false), persistence.Logger(logs.Logger()))
			time.Sleep(7 * time.Second)
			require.True(t, logs.Has("level=ERROR", "shared-gone", "fencectl resolve"))
			require.ErrorContains(t, m.Module.Health().Ready(), "shared-gone")
			diagnoses, err := diagnose.Topic(w.Ctx, w.Admin, w.State)
			require.NoError(t, err)
			require.Equal(t, []string{"fencectl resolve --prefix '" + w.Prefix + "'"}, diagnoses[0].Commands)

			record(decision)
			require.Len(t, m.Own().State, 1+visible)
			require.Len(t, w.Read("out", 0), visible)
		})
	}
}

// A broker that is killed can lose the snapshots' marker after it has written the offset's.
func TestALostMarkerIsNotTakenForLostSnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, cluster := virtualEnv(t)
		loseMarkers(w, cluster)(kmsg.TransactionStatePrepareCommit)
		var offsets kadm.Offsets
		offsets.Add(kadm.Offset{Topic: w.Input, At: w.End(w.Input, 0), LeaderEpoch: -1, Metadata: format.Metadata{End: w.End(w.State, 0) + 1, Owner: "gone"}.String()})
		require.NoError(t, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, offsets))
		require.Len(t, w.StartKafka(false, quietOptions(false)).Own().State, 2)
	})
}

func TestFirstWriteWaitsForTheCheckOfItsPartition(t *testing.T) {
	for _, versions := range []*kversion.Versions{kversion.Stable(), kversion.V3_9_0()} {
		synctest.Test(t, func(t *testing.T) {
			w, cluster := virtualEnv(t)
			w.Seed()
			var code atomic.Int32
			code.Store(int32(kerr.NotLeaderForPartition.Code))
			cluster.ControlKey(kmsg.DescribeProducers.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
				cluster.KeepControl()
				resp := r.ResponseKind().(*kmsg.DescribeProducersResponse)
				resp.Topics = []kmsg.DescribeProducersResponseTopic{
					{Topic: "out", Partitions: []kmsg.DescribeProducersResponseTopicPartition{{ErrorCode: int16(code.Load())}}},
					{Topic: w.State, Partitions: []kmsg.DescribeProducersResponseTopicPartition{{}}},
				}
				return resp, nil, true
			})
			o := w.StartKafka(false, quietOptions(false, kgo.MaxVersions(versions))).Own()
			written := w.Queue(context.Background(), o, persistence.Batch{Outputs: []*kgo.Record{{Topic: "out"}}})
			time.Sleep(time.Second)
			require.Zero(t, w.End("out", 0))
			code.Store(int32(kerr.TopicAuthorizationFailed.Code))
			require.NoError(t, <-written, "the Read permission on outputs is optional")
		})
	}
}

func TestWritesDoNotNeedDescribeProducers(t *testing.T) {
	without := kversion.Stable()
	without.SetMaxKeyVersion(kmsg.DescribeProducers.Int16(), -1)
	for _, c := range []struct{ broker, client *kversion.Versions }{{without, kversion.Stable()}, {kversion.Stable(), without}} {
		synctest.Test(t, func(t *testing.T) {
			backend, _ := kit.Virtual(t, kfake.MaxVersions(c.broker))
			backend.Opts = append(backend.Opts, kgo.MaxVersions(c.client))
			w := kit.NewEnv(t, backend, 1)
			w.Seed()
			w.Seed()
		})
	}
}
