package blackbox

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// A fetch error that occurs only a few times is retried.
func TestATransientFetchErrorIsRetried(t *testing.T) {
	for _, err := range []*kerr.Error{kerr.NotLeaderForPartition, kerr.TopicAuthorizationFailed, kerr.UnknownServerError, kerr.UnknownTopicID, kerr.CorruptMessage} {
		t.Run(err.Message, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
				m := w.StartKafka(false, []kgo.Opt{kgo.KeepRetryableFetchErrors()})
				o := m.Own()
				w.Produce(0, "a")
				o.Events(w, 1)
				f := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.Input, Err: err, Count: 3})
				require.NoError(w, f.Wait(w.Ctx, 3))
				w.Produce(0, "b")
				require.Equal(w, "b", string(o.Events(w, 1)[0].Value))
				require.NoError(w, m.Module.Health().Ready())
				require.NoError(w, m.Stop())
			})
		})
	}
}

// A transient error never ends Run, but the partition is not ready while it cannot be read.
func TestAnInputThatCannotBeReadForLongIsNotServed(t *testing.T) {
	tier.Long(t)
	for _, err := range []*kerr.Error{kerr.UnknownServerError, kerr.NotLeaderForPartition} {
		t.Run(err.Message, func(t *testing.T) {
			inVirtualTime(t, 2, func(w *kit.Env, c *kfake.Cluster) {
				m := w.Start(false)
				owners := m.OwnAll(2)
				w.Eventually("the member is ready", func() bool { return m.Module.Health().Ready() == nil })
				f := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.Input, Partitions: []int32{1}, Err: err, Count: -1})
				w.Eventually("the member is not ready", func() bool { return m.Module.Health().Ready() != nil })
				h := m.Module.Health()
				require.ErrorIs(w, h.Ready(), err)
				require.ErrorContains(w, h.Ready(), "partition 1: interrupted")
				require.Equal(w, persistence.StageServing, h.Partitions[0].Stage)
				require.Equal(w, persistence.StageInterrupted, h.Partitions[1].Stage)
				time.Sleep(time.Minute) // virtual
				require.NoError(w, m.Module.Health().Alive())
				f.Remove()
				w.Eventually("the member is ready again without a new record", func() bool { return m.Module.Health().Ready() == nil })
				w.Produce(1, "a")
				owners[1].Events(w, 1)
				require.NoError(w, m.Stop())
			})
		})
	}
}

// A stopped broker sends no responses. Either its partitions have no leader, or only this member cannot
// reach it.
func TestAnInputWhoseLeaderIsGoneIsNotServed(t *testing.T) {
	tier.Long(t)
	for name, dialDelay := range map[string]time.Duration{"ForAll": 0, "ForThisMember": 0, "DialTimesOut": 10*time.Second + time.Millisecond, "DialTimesOutSlowly": 21 * time.Second} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 2, func(w *kit.Env, c *kfake.Cluster) {
				coordinator := c.CoordinatorFor(w.Group)
				gone := (coordinator + 1) % 3
				require.NoError(w, c.MoveTopicPartition(w.Input, 0, coordinator))
				require.NoError(w, c.MoveTopicPartition(w.Input, 1, gone))
				goneAddress, toGone := c.ListenAddrs()[gone], faketest.NewBreaker(w, w.Opts)
				m := w.StartKafka(false, []kgo.Opt{kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
					if address == goneAddress {
						return toGone.Dial(ctx, network, address)
					}
					return w.Dial(ctx, network, address)
				})})
				m.OwnAll(2)
				w.Eventually("both handlers have polled", func() bool { return m.Module.Health().Ready() == nil })
				interrupted := func() bool {
					h := m.Module.Health()
					require.Equal(w, persistence.StageServing, h.Partitions[0].Stage)
					return h.Partitions[1].Stage == persistence.StageInterrupted
				}
				if name == "ForAll" {
					c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Topic: w.Input, Partitions: []int32{1}, Err: kerr.LeaderNotAvailable, Count: -1})
				}
				toGone.Break(dialDelay, syscall.ECONNREFUSED)
				time.Sleep(3 * dialDelay) // virtual
				w.Eventually("the stopped broker's partition is interrupted", interrupted)
				for range 60 {
					time.Sleep(time.Second) // virtual
					require.True(w, interrupted(), "the partition stays interrupted")
				}
				require.NoError(w, m.Module.Health().Alive())
				require.NoError(w, m.Stop())
			})
		})
	}
}

// An error that only an operator can fix ends Run after 30 seconds, and Run returns it.
func TestAnUnauthorizedInputEndsRun(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		m := w.Start(false)
		o := m.Own()
		c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.Input, Err: kerr.TopicAuthorizationFailed, Count: -1})
		began := time.Now()
		<-o.Revoked
		require.GreaterOrEqual(w, time.Since(began), 30*time.Second)
		err := m.Wait()
		require.ErrorIs(w, err, persistence.ErrInputUnreadable)
		require.ErrorIs(w, err, kerr.TopicAuthorizationFailed)
		require.NotErrorIs(w, err, persistence.ErrInput)
		require.ErrorContains(w, err, "allow Read on the topic")
	})
}

// A response above the client's size limit fails the whole fetch, so the error names no partition.
func TestAnOversizedFetchResponseEndsRun(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		value := make([]byte, 900<<10)
		_, _ = rand.NewChaCha8([32]byte{}).Read(value) // incompressible
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Value: value}).FirstErr())
		m := w.StartKafka(false, []kgo.Opt{kgo.BrokerMaxReadBytes(500 << 10), kgo.FetchMaxBytes(400 << 10), kgo.FetchMaxPartitionBytes(400 << 10)}, persistence.RecoveryMaxBytes(2<<20))
		err := m.Wait()
		require.ErrorIs(w, err, persistence.ErrInputUnreadable)
		require.ErrorContains(w, err, "raise kgo.BrokerMaxReadBytes")
	})
}

// If kgo cannot fetch a partition's committed offset, it would leave the partition out until the next rebalance.
func TestAPartitionIsConsumedAlthoughKgoCannotFetchItsOffset(t *testing.T) {
	for _, fault := range []*kerr.Error{kerr.UnknownServerError, kerr.UnknownTopicID, kerr.UnknownTopicOrPartition} {
		t.Run(fault.Message, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
				var seen atomic.Int64
				count := advanceAll(func(context.Context, *persistence.Partition, *kgo.Record) error {
					seen.Add(1)
					return nil
				})
				first := w.Handle(count, nil)
				awaitReady(w, first.Module)
				w.Produce(0, "a", "b")
				w.Eventually("the first member has read its records", func() bool { return seen.Load() == 2 })
				require.NoError(w, first.Stop())

				isFromKgo := func(r kmsg.Request) bool { return r.(*kmsg.OffsetFetchRequest).Groups[0].MemberID != nil }
				c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetFetch}, Topic: w.Input, Err: fault, Count: -1, When: isFromKgo})
				w.Produce(0, "c")
				second := w.Handle(count, nil)
				awaitReady(w, second.Module)

				time.Sleep(time.Minute) // virtual time, in which neither an error nor a repeated record may appear
				require.NoError(w, second.Module.Health().Ready())
				require.NoError(w, second.Stop())
				require.EqualValues(w, 3, seen.Load())
			})
		})
	}
}

// withAnotherInput adds a secondary input whose name sorts before that of the primary input.
func withAnotherInput(w *kit.Env) {
	w.Secondary = []string{"a-" + w.Input}
	w.CreateTopic(w.Secondary[0], w.Partitions, nil)
}

// If the group has no offsets, the snapshots identify the primary input.
func TestTheNewestSnapshotsIdentifyThePrimaryInput(t *testing.T) {
	const moved, gone, present = "", "AAAAAAAAQACAAAAAAAAAAQ", "present"
	for name, ids := range map[string][][]string{ // input topic IDs in the snapshots of each partition
		"an idle partition has the ID of a deleted input":      {{gone}, {gone, present}},
		"other partitions have migrated or outdated snapshots": {{moved, moved, moved}, {gone, gone}, {present}},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, int32(len(ids)), func(w *kit.Env, _ *kfake.Cluster) {
				withAnotherInput(w)
				for partition, ids := range ids {
					for _, id := range ids {
						r := w.Records(int32(partition), "k", "1")[0]
						if id == present {
							id = format.TopicID(w.Topic(w.Input).ID)
						}
						if id != moved {
							r.Headers = format.AppendCommittable(nil, 0, id)
						}
						require.NoError(w, w.Admin.ProduceSync(w.Ctx, r).FirstErr())
					}
				}
				m := w.Start(false, persistence.OnMismatch(persistence.InputRecreated, persistence.Accept))
				require.Equal(w, w.Input, sealed.Open(m.Own()).Inputs()[0].Topic)
				require.NoError(w, m.Stop())
			})
		})
	}
}

// Another program's changelog may be large, and does not identify the primary input.
func TestAMigratedChangelogIsNotReadInFullBeforeJoining(t *testing.T) {
	inVirtualTime(t, 3, func(w *kit.Env, _ *kfake.Cluster) {
		withAnotherInput(w)
		const snapshots = 3000
		for partition := range w.Partitions {
			var all []*kgo.Record
			for i := range snapshots {
				all = append(all, w.Records(partition, strconv.Itoa(i), "1")...)
			}
			require.NoError(w, w.Admin.ProduceSync(w.Ctx, all...).FirstErr())
		}
		w.SetOffset(0, 0)
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt()})
		m.Own()
		require.NoError(w, m.Stop())
		for _, e := range n.Log(0) {
			switch r := e.Request.(type) {
			case *kmsg.FetchRequest:
				require.GreaterOrEqual(w, r.Topics[0].Partitions[0].FetchOffset, int64(snapshots-1000))
			case *kmsg.JoinGroupRequest:
				return
			}
		}
		w.Fatal("the member has not sent JoinGroup")
	})
}

// The advice for an input that has grown depends on whether keys have moved between the old partitions.
func TestAGrownInputLogsOnlyTheApplicableAdvice(t *testing.T) {
	for to, stop := range map[int]bool{3: true, 4: false} {
		t.Run(fmt.Sprint("from 2 to ", to), func(t *testing.T) {
			inVirtualTime(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
				logs := w.LogRecorder()
				m := w.Start(false, persistence.Logger(logs.Logger()), persistence.Kafka(kgo.MetadataMaxAge(10*time.Second)))
				m.OwnAll(2)
				_, err := kadm.NewClient(w.Admin).UpdatePartitions(w.Ctx, to, w.Input)
				require.NoError(w, err)
				w.Eventually("all new partitions are refused", func() bool {
					return logs.Has("partition refused", "partition=2 ") && logs.Has("partition refused", fmt.Sprintf("partition=%d ", to-1))
				})
				require.Equal(w, stop, logs.Has("stop the service"))
				require.Equal(w, !stop, logs.Has("the new partitions are not processed"))
			})
		})
	}
}
