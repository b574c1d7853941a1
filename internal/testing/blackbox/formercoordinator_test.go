package blackbox

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// A broker that was paused or cut off does not know that another one has become the group's coordinator. It can commit
// nothing, but still answers lookups, with the last commit that it has seen.

// deposeCoordinator moves the group to another broker. For the given time, the former coordinator keeps returning the present
// commit of partition 0. The result counts those responses.
func deposeCoordinator(w *kit.Env, cluster *kfake.Cluster, unaware time.Duration) (staleResponses *atomic.Int64) {
	last := w.Committed(0)
	former := cluster.CoordinatorFor(w.Group)
	for cluster.CoordinatorFor(w.Group) == former {
		cluster.RehashCoordinators()
	}
	w.Committed(0) // the test's own client finds the new coordinator

	staleResponses = new(atomic.Int64)
	learnsAt := time.Now().Add(unaware)
	answerAsFormer := func(key kmsg.Key, answer func(kmsg.Request) kmsg.Response) {
		cluster.ControlKey(key.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			cluster.KeepControl()
			if cluster.CurrentNode() != former || time.Now().After(learnsAt) {
				return nil, nil, false
			}
			return answer(r), nil, true
		})
	}

	// NOT_COORDINATOR for this request would make the member's client look the coordinator up again.
	answerAsFormer(kmsg.DescribeGroups, func(r kmsg.Request) kmsg.Response {
		resp := r.ResponseKind().(*kmsg.DescribeGroupsResponse)
		resp.Groups = []kmsg.DescribeGroupsResponseGroup{{Group: w.Group, State: "Stable"}}
		return resp
	})
	answerAsFormer(kmsg.OffsetFetch, func(r kmsg.Request) kmsg.Response {
		staleResponses.Add(1)
		asked := r.(*kmsg.OffsetFetchRequest).Groups[0].Topics[0]
		partition := kmsg.OffsetFetchResponseGroupTopicPartition{Offset: last.Offset, LeaderEpoch: last.Epoch, Metadata: &last.Metadata}
		topic := kmsg.OffsetFetchResponseGroupTopic{Topic: asked.Topic, TopicID: asked.TopicID}
		topic.Partitions = append(topic.Partitions, partition)
		resp := r.ResponseKind().(*kmsg.OffsetFetchResponse)
		resp.Groups = []kmsg.OffsetFetchResponseGroup{{Group: w.Group, Topics: []kmsg.OffsetFetchResponseGroupTopic{topic}}}
		return resp
	})
	return staleResponses
}

// startCopying starts a service without state, which cannot recognize a repeated record. It returns once the record "a" is copied.
func startCopying(w *kit.Env, n *kit.Network, opts ...persistence.Option) *persistence.Module {
	w.CreateTopic("copies", 1, nil)
	module, err := persistence.New(append(opts,
		persistence.Kafka(w.Opts...),
		persistence.Kafka(n.Opt(), kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input)),
		persistence.Stateless(),
		persistence.TransactionalIDPrefix(w.Prefix),
		persistence.Logger(w.LogRecorder().Logger()))...)
	require.NoError(w, err)

	ctx, stop := context.WithCancel(w.Ctx)
	ended := make(chan error, 1)
	go func() {
		ended <- module.ProcessSequentially(ctx, func(r *kgo.Record) error {
			return module.Emit(r.Context, &kgo.Record{Topic: "copies", Value: r.Value})
		})
	}()
	w.Cleanup(func() {
		stop()
		require.NoError(w, kit.Await(w, ended))
		require.NoError(w, module.Close(context.Background()))
	})

	awaitCopied(w, "a")
	return module
}

// awaitCopied produces a record, and waits until its offset is committed.
func awaitCopied(w *kit.Env, value string) {
	offset := w.Produce(0, value)[0].Offset
	w.Eventually(value+" is committed", func() bool { return w.Committed(0).Offset == offset+1 })
}

func requireCopies(w *kit.Env, want ...string) {
	var copies []string
	for _, r := range w.Read("copies", 0) {
		copies = append(copies, string(r.Value))
	}
	require.Equal(w, want, copies)
}

func TestAFormerCoordinatorDoesNotMakeATransactionRepeat(t *testing.T) {
	for name, fault := range map[string]kit.Action{"it has committed": kit.LoseReply, "it is still open": kit.LoseRequest} {
		t.Run(name, func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				backend, cluster := kit.Virtual(t)
				w := kit.NewEnv(t, backend, 1)
				n := w.NewNetwork()
				startCopying(w, n)
				staleResponses := deposeCoordinator(w, cluster, time.Hour)
				awaitCopied(w, "b") // the producer finds the new coordinators

				began := time.Now()
				n.Next(kmsg.EndTxn, fault).NonRetriable()
				awaitCopied(w, "c")
				awaitCopied(w, "d")

				requireCopies(w, "a", "b", "c", "d")
				require.Positive(t, staleResponses.Load())
				require.Less(t, time.Since(began), 10*time.Second, "no transaction has had to time out")
			})
		})
	}
}

func TestAFormerCoordinatorDoesNotMakeATakeoverRepeatRecords(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, cluster := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		takeovers := make(chan int64, 100)
		trace := persistence.Trace{TakenOver: func(i persistence.TakeoverInfo) { takeovers <- i.Resume }}
		module := startCopying(w, w.NewNetwork(), eagerRebalances, persistence.WithTrace(trace))
		kit.Await(t, takeovers)
		staleResponses := deposeCoordinator(w, cluster, 20*time.Second)
		awaitCopied(w, "b")

		module.Client().ForceRebalance()
		resume := kit.Await(t, takeovers)
		awaitCopied(w, "c")

		requireCopies(w, "a", "b", "c")
		require.EqualValues(t, 2, resume)
		require.Positive(t, staleResponses.Load())
	})
}
