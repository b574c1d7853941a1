package blackbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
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
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests inject error responses, which needs an in-process cluster.

// membershipErrors are the errors of an offset commit that put the member's ownership in doubt.
var membershipErrors = []*kerr.Error{kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.FencedInstanceID, kerr.StaleMemberEpoch,
	kerr.FencedMemberEpoch, kerr.GroupIDNotFound, kerr.RebalanceInProgress}

func value(v string) persistence.Snapshot {
	return persistence.Snapshot{Key: []byte("k"), Value: []byte(v), SourceOffset: 0}
}

// values returns the values that a read_committed consumer sees in a partition.
func values(w *kit.Env, topic string, partition int32) []string {
	all := []string{}
	for _, r := range w.Read(topic, partition) {
		all = append(all, string(r.Value))
	}
	return all
}

func forEachError(t *testing.T, errs []*kerr.Error, test func(t *testing.T, c *kfake.Cluster, w *kit.Env, err *kerr.Error)) {
	for _, err := range errs {
		t.Run(err.Message, func(t *testing.T) {
			t.Parallel()
			onCluster(t, 2, 1, func(t *testing.T, c *kfake.Cluster, w *kit.Env) { test(t, c, w, err) })
		})
	}
}

func TestAWriteRefusedUnderOneGenerationCommitsUnderTheNext(t *testing.T) {
	forEachError(t, membershipErrors, func(t *testing.T, c *kfake.Cluster, w *kit.Env, err *kerr.Error) {
		var survived atomic.Int64
		slow := []kgo.Opt{kgo.HeartbeatInterval(time.Second)} // also sets how long a rejected commit is retried
		m := w.StartKafka(false, slow, persistence.WithTrace(persistence.Trace{
			FenceSurvived: func(i persistence.FenceInfo) {
				if errors.Is(i.Err, err) {
					survived.Add(1)
				}
			},
		}))
		o := m.Own()
		_, generation := sealed.Open(m.Module).Client().GroupMetadata()
		fault := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit}, Group: w.Group, Err: err, Count: -1,
			When: func(r kmsg.Request) bool { return r.(*kmsg.TxnOffsetCommitRequest).Generation == generation }})
		result := make(chan error, 1)
		go func() { result <- o.Write(w.Ctx, value("1")) }()
		bounded, cancel := context.WithTimeout(w.Ctx, kit.Timeout)
		defer cancel()
		require.NoError(t, fault.Wait(bounded, 1))
		w.StartKafka(false, slow) // starts a new generation, and receives no partition
		require.NoError(t, kit.Await(w, result))
		require.EqualValues(t, 1, survived.Load())
		require.NoError(t, o.Ctx.Err())
		require.Equal(t, []string{"1"}, values(w, w.State, 0))
	})
}

func TestAPersistentlyRejectedWriteMakesTheMemberReacquireThePartition(t *testing.T) {
	forEachError(t, membershipErrors, func(t *testing.T, c *kfake.Cluster, w *kit.Env, err *kerr.Error) {
		var fenced atomic.Int64
		m := w.StartKafka(false, []kgo.Opt{kgo.HeartbeatInterval(100 * time.Millisecond)}, persistence.WithTrace(persistence.Trace{
			Fenced: func(persistence.FenceInfo) { fenced.Add(1) },
		}))
		o := m.Own()
		w.Produce(0, "a", "b")
		require.NoError(t, o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{value("1")}, Through: o.Events(w, 2)[0]}))
		fault := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit}, Group: w.Group, Err: err, Count: -1})
		refused := o.Write(w.Ctx, value("refused"))
		require.ErrorIs(t, refused, persistence.ErrFenced)
		require.ErrorIs(t, refused, err)
		require.NotErrorIs(t, refused, persistence.ErrUnknownOutcome)
		fault.Remove()

		kit.Await(w, o.Revoked)
		require.ErrorIs(t, o.Err, persistence.ErrFenced, "Poll returns the error")
		require.ErrorIs(t, context.Cause(o.Ctx), persistence.ErrFenced)
		again := m.Own()
		require.Equal(t, map[string]string{"k": "1"}, again.State, "the state is recovered again")
		require.Equal(t, "b", string(again.Events(w, 1)[0].Value), "the input resumes at the committed offset")
		require.ErrorIs(t, o.Write(w.Ctx, value("old")), persistence.ErrFenced)
		require.NoError(t, again.Write(w.Ctx, value("2")))
		require.Equal(t, []string{"1", "2"}, values(w, w.State, 0))
		require.EqualValues(t, 1, fenced.Load())
	})
}

func TestRunEndsWhenAPartitionIsRepeatedlyFencedInOneGeneration(t *testing.T) {
	forEachError(t, membershipErrors, func(t *testing.T, c *kfake.Cluster, w *kit.Env, err *kerr.Error) {
		m := w.StartKafka(false, []kgo.Opt{kgo.HeartbeatInterval(100 * time.Millisecond)})
		for range 3 {
			o := m.Own()
			f := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit}, Group: w.Group, Err: err, Count: -1})
			require.ErrorIs(t, o.Write(w.Ctx, value("refused")), persistence.ErrFenced)
			f.Remove()
		}
		ended := m.Wait()
		require.ErrorIs(t, ended, persistence.ErrFenced)
		require.ErrorIs(t, ended, err)
		require.ErrorContains(t, ended, "fenced 3 times")
		require.Empty(t, values(w, w.State, 0))
	})
}

func TestRunEndsWhenTheCoordinatorKeepsRejectingTheGeneration(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit}, Group: w.Group, Err: kerr.IllegalGeneration, Count: -1})
		began := time.Now()
		ended := w.Start(false).Wait()
		require.ErrorIs(t, ended, persistence.ErrFenced)
		require.ErrorIs(t, ended, kerr.IllegalGeneration)
		require.Greater(t, time.Since(began), 45*time.Second, "the session timeout")
	})
}

// A batch writes a snapshot and outputs to four partitions, and Produce fails for one of them. For every
// error and partition, the batch is visible exactly once or not at all.
func TestABatchIsAtomicUnderEveryProduceError(t *testing.T) {
	tier.Long(t)
	const once, always = 1, -1
	cases := []struct {
		err   *kerr.Error
		count int
		want  error // Apply's error; nil if the batch commits
	}{
		{kerr.NotLeaderForPartition, once, nil},
		{kerr.RequestTimedOut, once, nil},
		{kerr.NotEnoughReplicasAfterAppend, once, nil},
		{kerr.UnknownServerError, once, nil},
		{kerr.OutOfOrderSequenceNumber, once, nil},
		{kerr.UnknownProducerID, once, nil},
		{kerr.InvalidProducerEpoch, once, nil},
		{kerr.ProducerFenced, once, nil},
		{kerr.TransactionAbortable, once, nil},
		{kerr.InvalidTxnState, once, nil},
		{kerr.MessageTooLarge, always, persistence.ErrRecordTooLarge},
		{kerr.InvalidRecord, always, kerr.InvalidRecord},
		{kerr.PolicyViolation, always, kerr.PolicyViolation},
		{kerr.TopicAuthorizationFailed, always, kerr.TopicAuthorizationFailed},
	}
	for _, tc := range cases {
		t.Run(tc.err.Message, func(t *testing.T) {
			t.Parallel()
			onCluster(t, 2, 1, func(t *testing.T, c *kfake.Cluster, w *kit.Env) {
				out := w.Input + "-out"
				w.CreateTopic(out, 4, nil)
				w.Produce(0, "a", "b", "c", "d")
				o := w.StartKafka(false, []kgo.Opt{kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10 * time.Millisecond)}, persistence.CommitInterval(time.Hour)).Own()
				events := o.Events(w, 4)
				var want []string
				committed := o.Resume()
				for k := range int32(4) {
					fault := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Produce}, Topic: out, Partitions: []int32{k}, Err: tc.err, Count: tc.count})
					name := fmt.Sprint("batch ", k)
					b := persistence.Batch{Snapshots: []persistence.Snapshot{value(name)}, Through: events[k]}
					for p := range int32(4) {
						b.Outputs = append(b.Outputs, &kgo.Record{Topic: out, Partition: p, Value: []byte(name)})
					}
					err := o.Apply(w.Ctx, b)
					require.Positive(t, fault.Hits())
					fault.Remove()
					if tc.want != nil {
						require.ErrorIs(t, err, tc.want)
						require.NotErrorIs(t, err, persistence.ErrUnknownOutcome)
					} else {
						require.NoError(t, err)
						want, committed = append(want, name), events[k].Offset+1
					}
				}
				require.NoError(t, o.Write(w.Ctx, value("last")))
				require.Equal(t, append(slices.Clone(want), "last"), values(w, w.State, 0))
				for p := range int32(4) {
					require.ElementsMatch(t, want, values(w, out, p), "partition %d", p)
				}
				require.Equal(t, committed, w.Committed(0).Offset)
			})
		})
	}
}

// The transaction coordinator may respond to any request that it is busy, loading or not the coordinator.
// A write retries those errors.
func TestAWriteRetriesABusyCoordinator(t *testing.T) {
	tier.Long(t)
	for version := range 3 {
		keys := []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.EndTxn}
		if version < 2 {
			keys = append(keys, kmsg.AddOffsetsToTxn, kmsg.AddPartitionsToTxn)
		}
		for _, key := range keys {
			for _, err := range []*kerr.Error{kerr.ConcurrentTransactions, kerr.CoordinatorLoadInProgress, kerr.NotCoordinator, kerr.CoordinatorNotAvailable} {
				t.Run(fmt.Sprintf("%d/%s/%s", version, key.Name(), err.Message), func(t *testing.T) {
					t.Parallel()
					onCluster(t, version, 1, func(t *testing.T, c *kfake.Cluster, w *kit.Env) {
						n := w.NewNetwork()
						o := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.TransactionTimeout(10*time.Second)).Own()
						require.NoError(t, o.Write(w.Ctx, value("1")))
						mark := n.Mark()
						fault := c.Fault(kfake.Fault{Keys: []kmsg.Key{key}, TxnID: w.Prefix + "-snapshot-0", Err: err, Count: 3})
						require.NoError(t, o.Write(w.Ctx, value("2")))
						require.Positive(t, fault.Hits(), "%d sent", n.Count(mark, key))
						fault.Remove()
						require.NoError(t, o.Write(w.Ctx, value("3")))
						require.Equal(t, []string{"1", "2", "3"}, values(w, w.State, 0))
					})
				})
			}
		}
	}
}

// From transaction.version 2 on, each broker adds its partitions to the transaction. With a slow
// coordinator, the second broker gets CONCURRENT_TRANSACTIONS in every transaction.
func TestAWriteRetriesConcurrentTransactionsFromASecondBroker(t *testing.T) {
	for _, times := range []int{1, 7} {
		t.Run(fmt.Sprint(times), func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
				out := w.Input + "-out"
				w.CreateTopic(out, 1, nil)
				require.NoError(t, c.MoveTopicPartition(out, 0, (c.LeaderFor(w.State, 0)+1)%3))
				asked := make(map[int16]int) // Produce requests by epoch; each transaction has its own epoch
				busy := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Produce}, Topic: out, Err: kerr.ConcurrentTransactions, Count: -1, When: func(r kmsg.Request) bool {
					var b kmsg.RecordBatch
					if err := b.ReadFrom(r.(*kmsg.ProduceRequest).Topics[0].Partitions[0].Records); err != nil {
						t.Error(err)
					}
					asked[b.ProducerEpoch]++
					return asked[b.ProducerEpoch] <= times
				}})
				var renewed atomic.Int64
				o := w.Start(false, persistence.WithTrace(persistence.Trace{ProducerRenewed: func(persistence.RenewInfo) { renewed.Add(1) }})).Own()
				want := []string{"0", "1", "2"}
				for _, v := range want {
					require.NoError(t, o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{value(v)}, Outputs: []*kgo.Record{{Topic: out, Value: []byte(v)}}}))
				}
				require.Equal(t, len(want)*times, busy.Hits())
				require.Zero(t, renewed.Load())
				require.Equal(t, want, values(w, w.State, 0))
				require.Equal(t, want, values(w, out, 0))
			})
		})
	}
}

func TestAWriteNamesTheFailedStepWhenTheCoordinatorStaysBusy(t *testing.T) {
	for key, stage := range map[kmsg.Key]string{kmsg.TxnOffsetCommit: "committing the offset", kmsg.EndTxn: "ending the transaction"} {
		for _, err := range []*kerr.Error{kerr.ConcurrentTransactions, kerr.CoordinatorLoadInProgress, kerr.NotCoordinator} {
			t.Run(key.Name()+"/"+err.Message, func(t *testing.T) {
				t.Parallel()
				onCluster(t, 2, 1, func(t *testing.T, c *kfake.Cluster, w *kit.Env) {
					m := w.Start(false, persistence.TransactionTimeout(time.Second))
					o := m.Own()
					fault := c.Fault(kfake.Fault{Keys: []kmsg.Key{key}, TxnID: w.Prefix + "-snapshot-0", Err: err, Count: -1})
					failed := o.Write(w.Ctx, value("busy"))
					require.ErrorContains(t, failed, stage)
					require.ErrorIs(t, failed, persistence.ErrLost)
					fault.Remove()
					require.NoError(t, m.Own().Write(w.Ctx, value("2")))
					want := []string{"2"}
					if got := values(w, w.State, 0); !errors.Is(failed, persistence.ErrUnknownOutcome) || len(got) == 1 {
						require.Equal(t, want, got)
					}
				})
			})
		}
	}
}

// A takeover begins with InitProducerID.
func TestATakeoverRetriesABusyCoordinator(t *testing.T) {
	forEachError(t, []*kerr.Error{kerr.ConcurrentTransactions, kerr.CoordinatorLoadInProgress, kerr.NotCoordinator, kerr.CoordinatorNotAvailable},
		func(t *testing.T, c *kfake.Cluster, w *kit.Env, err *kerr.Error) {
			fault := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.InitProducerID}, TxnID: w.Prefix + "-snapshot-0", Err: err, Count: 3})
			require.NoError(t, w.Start(false).Own().Write(w.Ctx, value("1")))
			require.Equal(t, 3, fault.Hits())
		})
}

// A write with the handler's context returns ErrLost instead of the context's error. If the partition is
// lost before EndTxn, the outcome is known.
func TestAWriteWithTheHandlersContextReturnsErrLost(t *testing.T) {
	onCluster(t, 2, 1, func(t *testing.T, c *kfake.Cluster, w *kit.Env) {
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt(), kgo.HeartbeatInterval(100 * time.Millisecond)})
		for range 3 {
			o := m.Own()
			held := n.Next(kmsg.Produce, kit.Hold)
			result := make(chan error, 1)
			go func() { result <- o.Write(o.Ctx, value("never")) }()
			held.Await()
			c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Heartbeat}, TopLevel: true, Err: kerr.UnknownMemberID, When: heartbeatOf(w.Group)})
			err := kit.Await(w, result)
			require.ErrorIs(t, err, persistence.ErrLost)
			require.NotErrorIs(t, err, persistence.ErrUnknownOutcome)
			held.Release()
		}
		require.Empty(t, values(w, w.State, 0))
	})
}

// heartbeatOf matches a group's heartbeats. It is needed because top-level faults ignore Fault.Group.
func heartbeatOf(group string) func(kmsg.Request) bool {
	return func(r kmsg.Request) bool {
		switch r := r.(type) {
		case *kmsg.HeartbeatRequest:
			return r.Group == group
		case *kmsg.ConsumerGroupHeartbeatRequest:
			return r.Group == group
		}
		return false
	}
}

// A heartbeat error shows that the member is no longer in the group. Its partitions are lost, it sends
// nothing for them, and it rejoins with new ownerships.
func TestPartitionsAreLostAfterAHeartbeatMembershipError(t *testing.T) {
	classic, next := []kgo.Opt{kgo.HeartbeatInterval(100 * time.Millisecond)}, []kgo.Opt{kgo.ServerSideBalancer(), kgo.Balancers(kgo.RangeBalancer())}
	cases := []struct {
		name  string
		kafka []kgo.Opt
		key   kmsg.Key
		err   *kerr.Error
	}{
		{"classic", classic, kmsg.Heartbeat, kerr.UnknownMemberID},
		{"classic", classic, kmsg.Heartbeat, kerr.IllegalGeneration},
		{"KIP-848", next, kmsg.ConsumerGroupHeartbeat, kerr.FencedMemberEpoch},
	}
	for _, tc := range cases {
		t.Run(tc.name+"/"+tc.err.Message, func(t *testing.T) {
			t.Parallel()
			onCluster(t, 2, 3, func(t *testing.T, c *kfake.Cluster, w *kit.Env) {
				m := w.StartKafka(true, tc.kafka, persistence.CommitInterval(time.Hour))
				owners := m.OwnAll(3)
				for id, o := range owners {
					w.Produce(id, "a")
					require.NoError(t, o.Write(w.Ctx, value("1")))
					require.NoError(t, o.Advance(o.Events(w, 1)[0]))
				}
				c.Fault(kfake.Fault{Keys: []kmsg.Key{tc.key}, TopLevel: true, Err: tc.err, When: heartbeatOf(w.Group)})
				for _, o := range owners {
					kit.Await(w, o.Ctx.Done())
					require.ErrorIs(t, context.Cause(o.Ctx), persistence.ErrLost)
				}
				for id, o := range m.OwnAll(3) {
					require.Zero(t, o.Resume(), "no offset is committed for a lost partition")
					require.Equal(t, map[string]string{"k": "1"}, o.State)
					require.ErrorIs(t, owners[id].Write(w.Ctx, value("old")), persistence.ErrLost)
				}
			})
		})
	}
}

// A fenced partition is not reacquired during a revocation, under any protocol.
func TestAFencedPartitionIsNotReacquiredDuringARevocation(t *testing.T) {
	tier.Long(t)
	for name, kafka := range scenario.Protocols() {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 8, func(w *kit.Env, c *kfake.Cluster) {
				scenario.FencedDuringRevocation(scenario.On(w), kafka, func() (accept func()) {
					return c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.OffsetCommit}, Group: w.Group, Err: kerr.IllegalGeneration, Count: -1}).Remove
				})
			})
		})
	}
}

// A member with a fenced partition does not fail while it waits minutes for its assignment.
func TestAFencedOwnerWaitsForItsAssignment(t *testing.T) {
	tier.Long(t)
	inVirtualTime(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		scenario.BecameEager.ReacquireWhile(scenario.On(w), func(*kit.Owner) { time.Sleep(3 * time.Minute) })
	})
}

// A member with a fenced partition does not fail while its JoinGroup is blocked, even beyond the session
// timeout.
func TestAFencedOwnerSurvivesABlockedJoinGroup(t *testing.T) {
	tier.Long(t)
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		a := w.StartKafka(false, []kgo.Opt{n.Opt()})
		stale := a.Own()
		id, _ := sealed.Open(a.Module).Client().GroupMetadata()
		join := n.All(kmsg.JoinGroup, kit.Hold)
		b := w.Start(false)
		join.Await()
		w.Evict(id)
		require.NoError(t, b.Own().Write(w.Ctx, value("1")))
		require.ErrorIs(t, stale.Write(w.Ctx, value("stale")), persistence.ErrFenced)
		time.Sleep(3 * time.Minute)
		join.Release()
		require.NoError(t, b.Stop())
		require.Equal(t, map[string]string{"k": "1"}, a.Own().State)
		require.NoError(t, a.Stop())
	})
}

// An evicted member's JoinGroup is blocked, and no successor has committed yet. The member must not keep
// reacquiring the partition under its rejected generation.
func TestAMemberBlockedInJoinGroupDoesNotReacquireItsPartitions(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		a := w.StartKafka(false, []kgo.Opt{n.Opt()})
		stale := a.Own()
		require.NoError(t, stale.Write(w.Ctx, value("1")))
		id, _ := sealed.Open(a.Module).Client().GroupMetadata()
		join := n.All(kmsg.JoinGroup, kit.Hold)
		other := w.Client(kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input), kgo.DisableAutoCommit()) // writes nothing
		join.Await()
		w.Evict(id)
		require.ErrorIs(t, stale.Write(w.Ctx, value("stale")), persistence.ErrFenced)
		mark := n.Mark()
		time.Sleep(3 * time.Minute)
		require.Zero(t, n.Count(mark, kmsg.InitProducerID))
		join.Release()
		other.Close()
		require.Equal(t, map[string]string{"k": "1"}, a.Own().State)
		require.NoError(t, a.Stop())
	})
}

// kgo fetches the committed offsets before it consumes, and waits a second before it retries an unstable
// one.
func TestTheClientDoesNotWaitForAnEarlierOwnersSharedTransaction(t *testing.T) {
	inVirtualTime(t, 4, func(w *kit.Env, _ *kfake.Cluster) {
		na, nb := w.NewNetwork(), w.NewNetwork()
		always := persistence.SharedTransactions(persistence.ShareAlways)
		a := w.StartKafka(false, []kgo.Opt{na.Opt()}, always)
		end := na.NextThat(kmsg.EndTxn, kit.Hold, func(r kmsg.Request) bool { return scenario.SharedID(r) != "" })
		for _, o := range a.OwnAll(4) {
			go func() {
				for o.Write(w.Ctx, value("old")) == nil {
				}
			}()
		}
		end.Await()
		inits := na.All(kmsg.InitProducerID, kit.Hold)
		heartbeats := na.MakeZombie(sealed.Open(a.Module).Client())

		b := w.StartKafka(false, []kgo.Opt{nb.Opt()}, always)
		b.OwnAll(4)
		fetched := make(map[int32]int) // by generation
		for _, e := range nb.Log(0) {
			if r, is := e.Request.(*kmsg.OffsetFetchRequest); is && r.Groups[0].MemberID != nil { // only kgo's own requests have a member ID
				fetched[r.Groups[0].MemberEpoch]++
			}
		}
		require.NotEmpty(w, fetched)
		for generation, times := range fetched {
			require.Equal(w, 1, times, "generation %d", generation)
		}
		end.Release()
		inits.Release()
		heartbeats.Release()
	})
}
