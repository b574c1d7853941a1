package blackbox

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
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
		return offsetResponse(r, last)
	})
	return staleResponses
}

// offsetResponse answers an OffsetFetch for partition 0 of one topic.
func offsetResponse(r kmsg.Request, commit wire.Commit) kmsg.Response {
	asked := r.(*kmsg.OffsetFetchRequest).Groups[0]
	partition := kmsg.OffsetFetchResponseGroupTopicPartition{Offset: commit.Offset, LeaderEpoch: commit.Epoch, Metadata: &commit.Metadata}
	topic := kmsg.OffsetFetchResponseGroupTopic{Topic: asked.Topics[0].Topic, TopicID: asked.Topics[0].TopicID}
	topic.Partitions = append(topic.Partitions, partition)

	resp := r.ResponseKind().(*kmsg.OffsetFetchResponse)
	resp.Groups = []kmsg.OffsetFetchResponseGroup{{Group: asked.Group, Topics: []kmsg.OffsetFetchResponseGroupTopic{topic}}}
	return resp
}

// startCopying starts a service without state, which cannot recognize a repeated record. It returns once the record "a" is copied.
func startCopying(w *kit.Env, n *kit.Network, opts ...persistence.Option) *persistence.Module {
	w.CreateTopic("copies", 1, nil)
	module, err := persistence.New(append([]persistence.Option{
		persistence.Kafka(w.Opts...),
		persistence.Kafka(n.Opt(), kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input)),
		persistence.Stateless(),
		persistence.TransactionalIDPrefix(w.Prefix),
		persistence.Logger(w.LogRecorder().Logger()),
	}, opts...)...)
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
		staleResponses := deposeCoordinator(w, cluster, 2*time.Minute) // longer than a takeover may be fenced
		awaitCopied(w, "b")

		sealed.Open(module).Client().ForceRebalance()
		time.Sleep(2 * time.Minute) // the takeover cannot succeed until the former coordinator learns of its successor
		resume := kit.Await(t, takeovers)
		awaitCopied(w, "c")

		requireCopies(w, "a", "b", "c")
		require.EqualValues(t, 2, resume)
		require.Positive(t, staleResponses.Load())
	})
}

// The paused broker may have led the output's partition too, and then has no such offset.
func TestAnUnreadableOutputDoesNotMakeATransactionRepeat(t *testing.T) {
	for _, code := range []*kerr.Error{kerr.OffsetOutOfRange, kerr.TopicAuthorizationFailed} {
		t.Run(code.Message, func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				backend, cluster := kit.Virtual(t)
				w := kit.NewEnv(t, backend, 1)
				n := w.NewNetwork()
				startCopying(w, n)
				deposeCoordinator(w, cluster, 45*time.Second) // longer than EndTxn is repeated
				awaitCopied(w, "b")

				reads := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: "copies", Err: code, Count: -1})
				lost := n.All(kmsg.EndTxn, kit.LoseReply)
				w.Produce(0, "c")
				require.NoError(t, reads.Wait(w.Ctx, 1))
				lost.Release()
				awaitCopied(w, "d")
				reads.Remove()

				requireCopies(w, "a", "b", "c", "d")
			})
		})
	}
}

// failSharedID applies an action to each EndTxn of the shared ID that the last commit names, and loses each InitProducerID of that ID.
func failSharedID(w *kit.Env, n *kit.Network, onEnd kit.Action) (ends, inits *kit.Fault) {
	metadata, _ := format.ParseMetadata(w.Committed(0).Metadata)
	require.NotEmpty(w, metadata.Shared)
	id := format.SharedTransactionalID(w.Prefix, metadata.Shared)

	ends = n.AllThat(kmsg.EndTxn, onEnd, func(r kmsg.Request) bool { return r.(*kmsg.EndTxnRequest).TransactionalID == id })
	inits = n.AllThat(kmsg.InitProducerID, kit.LoseRequest, func(r kmsg.Request) bool { return *r.(*kmsg.InitProducerIDRequest).TransactionalID == id })
	return ends, inits
}

// A member does not fence its own shared producer, whose offsets a former coordinator does not know to be pending.
func TestATakeoverWaitsForTheMembersUndecidedSharedTransaction(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, cluster := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		n := w.NewNetwork()
		cluster.ControlKey(kmsg.InitProducerID.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			r.(*kmsg.InitProducerIDRequest).TransactionTimeoutMillis = 60_000 // Kafka aborts some time after the timeout
			return nil, nil, false
		})
		startCopying(w, n, persistence.SharedTransactions(persistence.ShareAlways), persistence.TransactionTimeout(4*time.Second))
		awaitCopied(w, "b")
		deposeCoordinator(w, cluster, 25*time.Second)

		lateEnd, lostInits := failSharedID(w, n, kit.Delay)
		w.Produce(0, "c")
		lateEnd.Await()
		time.Sleep(20 * time.Second) // the write times out, and the member takes the partition over again

		lateEnd.Deliver()
		lateEnd.Release()
		lostInits.Release()
		awaitCopied(w, "d")

		requireCopies(w, "a", "b", "c", "d")
	})
}

func TestAnOutdatedCommitOfASecondaryInputDoesNotMakeATakeoverRepeatRecords(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, cluster := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		secondary := w.Copy()
		secondary.Input = w.Input + "-secondary"
		w.CreateTopic(secondary.Input, 1, nil)
		module := startCopying(w, w.NewNetwork(), eagerRebalances, persistence.Kafka(kgo.ConsumeTopics(w.Input, secondary.Input)))
		outdated := secondary.Committed(0)
		awaitCopied(secondary, "b")

		secondaryID := w.Topic(secondary.Input).ID
		var wasAsked atomic.Bool
		cluster.ControlKey(kmsg.OffsetFetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			asked := r.(*kmsg.OffsetFetchRequest).Groups[0].Topics
			if len(asked) != 1 || asked[0].TopicID != secondaryID {
				return nil, nil, false
			}
			wasAsked.Store(true)
			return offsetResponse(r, outdated), nil, true
		})
		sealed.Open(module).Client().ForceRebalance()
		w.Eventually("the takeover has read the outdated commit", wasAsked.Load)
		awaitCopied(secondary, "c")

		requireCopies(w, "a", "b", "c")
	})
}

// The output's log has lost an acknowledged record, and another producer has reused its offset.
func TestAnotherProducersRecordDoesNotProveThatATransactionCommitted(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, cluster := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		n := w.NewNetwork()
		startCopying(w, n)
		other := &kgo.Record{Topic: "copies", Value: []byte("other")}
		require.NoError(t, w.Client().ProduceSync(w.Ctx, other).FirstErr())

		cluster.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			request := r.(*kmsg.ProduceRequest)
			if request.TransactionID == nil {
				return nil, nil, false
			}
			topic := kmsg.ProduceResponseTopic{Topic: request.Topics[0].Topic, TopicID: request.Topics[0].TopicID}
			topic.Partitions = []kmsg.ProduceResponseTopicPartition{{BaseOffset: other.Offset}}
			resp := r.ResponseKind().(*kmsg.ProduceResponse)
			resp.Topics = append(resp.Topics, topic)
			return resp, nil, true
		})
		lost := n.All(kmsg.EndTxn, kit.LoseRequest)
		mark := n.Mark()
		w.Produce(0, "b")
		w.Eventually("the member looks the outcome up", func() bool { return n.Count(mark, kmsg.OffsetFetch) > 0 })
		lost.Release()
		awaitCopied(w, "c")

		requireCopies(w, "a", "other", "b", "c")
	})
}

// The test plays a previous owner that has a valid generation. Between the takeover's fence and its next lookup, that owner begins
// another shared session, and makes the commit that admits the partition to it.
func TestATakeoverFencesASharedSessionThatBeganDuringIt(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		n := w.NewNetwork()
		module := startCopying(w, n, eagerRebalances, persistence.SharedTransactions(persistence.ShareNever))
		metadata, _ := format.ParseMetadata(w.Committed(0).Metadata)
		metadata.Owner = "previous"
		metadata.Shared = "previous"
		sharedID := format.SharedTransactionalID(w.Prefix, metadata.Shared)
		ownID := format.TransactionalID(w.Prefix, 0)

		initProducer := func(id string) wire.Producer {
			p, err := wire.InitProducerID(w.Ctx, w.Admin, id, time.Minute)
			require.NoError(t, err)
			return p
		}
		commit := func(p wire.Producer, transaction string) error {
			member := wire.Member{Group: w.Group}
			member.ID, member.Generation = sealed.Open(module).Client().GroupMetadata()
			metadata.Transaction = transaction
			offsets := wire.Offsets{Topic: w.Topic(w.Input), Partitions: map[int32]wire.Commit{0: {Offset: 1, Metadata: metadata.String()}}}
			if err := wire.TxnOffsetCommit(w.Ctx, w.Admin, p, member, []wire.Offsets{offsets}); err != nil {
				return err
			}
			_, err := wire.EndTxn(w.Ctx, w.Admin, p, true)
			return err
		}
		require.NoError(t, commit(initProducer(ownID), "x"))

		fence := n.NextThat(kmsg.InitProducerID, kit.HoldReply, func(r kmsg.Request) bool {
			return *r.(*kmsg.InitProducerIDRequest).TransactionalID == sharedID
		})
		sealed.Open(module).Client().ForceRebalance()
		fence.Await()
		session := initProducer(sharedID)
		require.NoError(t, commit(initProducer(ownID), "y"))
		fence.Release()
		awaitCopied(w, "b")

		require.ErrorIs(t, commit(session, "z"), kerr.ProducerFenced)
	})
}

// The takeover waits for the next shared session, so no commit is left that would start one.
func TestAMemberResumesAfterAnOutageThatBeganAtASharedEndTxn(t *testing.T) {
	for _, version := range []int{0, 2} {
		t.Run(fmt.Sprint("transaction.version ", version), func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				backend, _ := kit.Virtual(t)
				if version < 2 {
					backend.LowerTransactionVersion(t, version)
				}
				w := kit.NewEnv(t, backend, 1)
				n := w.NewNetwork()
				startCopying(w, n, persistence.SharedTransactions(persistence.ShareAlways))
				awaitCopied(w, "b")

				lostEnds := n.All(kmsg.EndTxn, kit.LoseRequest)
				n.All(kmsg.InitProducerID, kit.LoseRequest)
				w.Produce(0, "c")
				lostEnds.Await()
				n.All(kmsg.OffsetFetch, kit.LoseRequest)
				time.Sleep(2 * time.Minute) // the outage
				n.Heal()
				awaitCopied(w, "d")

				requireCopies(w, "a", "b", "c", "d")
			})
		})
	}
}

func TestATakeoverDoesNotWaitForASharedTransactionWhoseOutcomeIsKnown(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		n := w.NewNetwork()
		module := startCopying(w, n, eagerRebalances, persistence.SharedTransactions(persistence.ShareAlways))
		awaitCopied(w, "b")
		failSharedID(w, n, kit.LoseReply)
		awaitCopied(w, "c")
		awaitCopied(w, "d") // on the partition's own producer

		mark := n.Mark()
		sealed.Open(module).Client().ForceRebalance()
		w.Eventually("the group has rebalanced", func() bool { return n.Count(mark, kmsg.SyncGroup) > 0 })
		awaitCopied(w, "e")

		requireCopies(w, "a", "b", "c", "d", "e")
	})
}

// The outcome stays unknown, so the member takes the partition over again.
func TestAServiceThatCannotReadItsOutputOutlivesAFailedEndTxn(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, cluster := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		n := w.NewNetwork()
		startCopying(w, n)

		reads := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: "copies", Err: kerr.TopicAuthorizationFailed, Count: -1})
		n.Next(kmsg.EndTxn, kit.LoseRequest).NonRetriable()
		awaitCopied(w, "b")
		require.Positive(t, reads.Hits())
		reads.Remove()

		requireCopies(w, "a", "b")
	})
}
