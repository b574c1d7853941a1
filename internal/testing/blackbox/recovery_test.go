package blackbox

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These recovery tests need injected faults or virtual time.

// realTimeEnv returns an Env on a new in-process cluster that uses loopback sockets and the real clock.
func realTimeEnv(t *testing.T, partitions int32, opts ...kfake.Opt) (*kit.Env, *kfake.Cluster) {
	t.Helper()
	c, err := fakekafka.New(append([]kfake.Opt{kfake.NumBrokers(3)}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	return kit.NewEnv(t, kit.Backend{Brokers: c.ListenAddrs(), TransactionVersion: 2}, partitions), c
}

// inVirtualTime runs test in a synctest bubble, on a new in-process cluster.
func inVirtualTime(t *testing.T, partitions int32, test func(w *kit.Env, c *kfake.Cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		backend, c := kit.Virtual(t)
		test(kit.NewEnv(t, backend, partitions), c)
	})
}

// overrideLogEnd makes ListOffsets report end as the high watermark of snapshot partition 0, while end is
// not negative.
func overrideLogEnd(w *kit.Env, c *kfake.Cluster, end *atomic.Int64) {
	end.Store(-1)
	c.ControlKey(kmsg.ListOffsets.Int16(), func(kreq kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		req := kreq.(*kmsg.ListOffsetsRequest)
		at := end.Load()
		if at < 0 || req.IsolationLevel != 0 || req.Topics[0].Topic != w.State || req.Topics[0].Partitions[0].Timestamp != -1 {
			return nil, nil, false
		}
		resp := req.ResponseKind().(*kmsg.ListOffsetsResponse)
		rt := kmsg.NewListOffsetsResponseTopic()
		rt.Topic = w.State
		rp := kmsg.NewListOffsetsResponseTopicPartition()
		rp.Offset = at
		rt.Partitions = append(rt.Partitions, rp)
		resp.Topics = append(resp.Topics, rt)
		return resp, nil, true
	})
}

// endsInsideABatch returns an Env whose reported snapshot log end is after "b", in the middle of a batch.
func endsInsideABatch(t *testing.T) (*kit.Env, *kfake.Cluster) {
	t.Helper()
	w, c := realTimeEnv(t, 1)
	w.Seed()
	w.Put("a", "1", "b", "1", "c", "1", "d", "1") // one batch
	var end atomic.Int64
	overrideLogEnd(w, c, &end)
	end.Store(4)
	return w, c
}

func TestRecoveryStopsInsideABatchThatCrossesTheTarget(t *testing.T) {
	w, _ := endsInsideABatch(t)
	m := w.Start(false)
	o := m.Own()
	require.EqualValues(w, 4, o.Recovered.Target)
	require.Equal(w, map[string]string{"seed": "0", "a": "1", "b": "1"}, o.State)
	require.NoError(w, m.Stop())
}

// A view loads up to the initial log end, and follows from there. That offset may be in the middle of a
// batch.
func TestAViewFollowsFromTheMiddleOfABatch(t *testing.T) {
	w, _ := endsInsideABatch(t)
	view := follow(w).view
	w.Eventually("the view has the whole batch", func() bool {
		return slices.Equal(slices.Sorted(maps.Keys(maps.Collect(view.All()))), []string{"a", "b", "c", "d", "seed"})
	})
}

// The clients of a view may have a context of their own.
func TestAViewStopsWhenItsClientsContextEnds(t *testing.T) {
	w, _ := realTimeEnv(t, 1)
	w.Seed()
	clients, stop := context.WithCancel(context.Background())
	c := follow(w, kgo.WithContext(clients))
	kit.Await(t, c.ready)
	stop()
	require.NoError(t, kit.Await(t, c.ended))
}

func TestRecoveryOverACompactionGap(t *testing.T) {
	w, c := realTimeEnv(t, 1)
	scenario.RecoverOverAGap(scenario.On(w), c.Compact)
}

// The log ends below the recovery's target, which only a truncation can cause. However the broker
// responds, the recovery must fail instead of hanging or resetting its position.
func TestRecoveryFailsWhenTheLogEndsBelowItsTarget(t *testing.T) {
	tier.Long(t)
	const limit = 3 * time.Minute
	for name, c := range map[string]struct {
		fault *kerr.Error
		after time.Duration
	}{
		"the position is out of range": {kerr.OffsetOutOfRange, 0},
		"there is nothing to read":     {nil, limit},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, cluster *kfake.Cluster) {
				w.Seed()
				w.Put("a", "1")
				real := w.End(w.State, 0)
				var reportedEnd atomic.Int64
				overrideLogEnd(w, cluster, &reportedEnd)
				reportedEnd.Store(real + 10)
				if c.fault != nil {
					cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.State, Err: c.fault, Count: -1})
				}
				var began time.Time
				m := w.Start(false, persistence.RecoveryStallTimeout(limit), persistence.WithTrace(persistence.Trace{
					RecoveryStarted: func(persistence.RecoveryInfo) { began = time.Now(); reportedEnd.Store(-1) },
				}))
				<-m.Done()
				err := m.Wait()
				var stalled *persistence.RecoveryStalledError
				require.ErrorAs(w, err, &stalled)
				require.Equal(w, real+10, stalled.Target)
				d := stalled.Diagnosis
				require.Equal(w, persistence.LogTruncated, d.Condition)
				require.Equal(w, real, d.LostFrom)
				require.Equal(w, real, d.HighWatermark)
				require.Equal(w, real, d.LastStableOffset)
				require.Zero(w, d.LogStart)
				if c.fault == nil {
					require.Equal(w, real, stalled.Position)
				} else {
					require.Zero(w, stalled.Position)
					require.ErrorIs(w, err, c.fault)
				}
				require.ErrorContains(w, err, fmt.Sprintf("offsets %d to %d are gone from the log", real, real+9))
				require.WithinDuration(w, began.Add(c.after), time.Now(), time.Second)
			})
		})
	}
}

// A deposed leader reports an outdated log end. The takeover has seen a higher one, so the recovery must
// either read up to that or report a truncation.
func TestRecoveryDoesNotEndBelowTheLogEndOfItsTakeover(t *testing.T) {
	tier.Long(t)
	const limit = 3 * time.Minute
	for name, temporary := range map[string]bool{"temporarily": true, "permanently": false} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
				w.Seed()
				w.Put("a", "1")
				real := w.End(w.State, 0)
				var reportedEnd atomic.Int64
				overrideLogEnd(w, c, &reportedEnd)
				var began time.Time
				m := w.Start(false, persistence.RecoveryStallTimeout(limit), persistence.WithTrace(persistence.Trace{
					TakenOver: func(persistence.TakeoverInfo) {
						began = time.Now()
						reportedEnd.Store(real - 2)
						if temporary {
							time.AfterFunc(30*time.Second, func() { reportedEnd.Store(-1) })
						}
					},
				}))
				if temporary {
					require.Equal(w, map[string]string{"seed": "0", "a": "1"}, m.Own().State)
					require.NoError(w, m.Stop())
					return
				}
				<-m.Done()
				var stalled *persistence.RecoveryStalledError
				require.ErrorAs(w, m.Wait(), &stalled)
				require.Equal(w, real, stalled.Target)
				require.Equal(w, persistence.LogTruncated, stalled.Diagnosis.Condition)
				require.Equal(w, real-2, stalled.Diagnosis.LostFrom)
				require.WithinDuration(w, began.Add(limit), time.Now(), 2*time.Second)
			})
		})
	}
}

// If the log is shorter than the takeover saw, the check for a recreated topic is bounded by the stall
// timeout too.
func TestRecoveryOfAShortLogTimesOutWithoutMetadata(t *testing.T) {
	const limit, diagnosis = 5 * time.Second, 5 * time.Second
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Seed()
		w.Put("a", "1")
		real := w.End(w.State, 0)
		var reportedEnd atomic.Int64
		overrideLogEnd(w, c, &reportedEnd)
		var began, ended time.Time
		m := w.Start(false, persistence.RecoveryStallTimeout(limit), persistence.WithTrace(persistence.Trace{
			TakenOver: func(persistence.TakeoverInfo) {
				began = time.Now()
				reportedEnd.Store(real - 2)
				c.ControlKey(kmsg.Metadata.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
					c.KeepControl()
					return nil, nil, true // no answer
				})
			},
			// The member stops later, because it may wait in vain to leave the group on this cluster.
			GivenUp: func(persistence.GiveUpInfo) { ended = time.Now() },
		}))
		<-m.Done()
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(w, m.Wait(), &stalled)
		require.WithinRange(w, ended, began.Add(limit), began.Add(limit+diagnosis+time.Second))
	})
}

// A recovery does not end below the owner's own writes, even if a broker reports an outdated log end.
func TestAnOwnerRecoversItsWritesDespiteAnOutdatedLogEnd(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Seed()
		var reportedEnd atomic.Int64
		overrideLogEnd(w, c, &reportedEnd)
		own := w.Start(false).Own()
		before := w.End(w.State, 0)
		require.NoError(w, own.Write(w.Ctx, persistence.Snapshot{Key: []byte("a"), Value: []byte("1")}))
		reportedEnd.Store(before)
		time.AfterFunc(30*time.Second, func() { reportedEnd.Store(-1) })
		state, err := kit.RecoverStates(w.Ctx, own.Partition)
		require.NoError(w, err)
		require.Contains(w, state, "a")
	})
}

// A recovery fails at once if the topic was recreated.
func TestAnOwnersRecoveryFailsIfTheTopicWasRecreated(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Seed()
		own := w.Start(false).Own()
		require.NoError(w, own.Write(w.Ctx, persistence.Snapshot{Key: []byte("a"), Value: []byte("1")}))
		w.Recreate(w.State)
		began := time.Now()
		_, err := kit.RecoverStates(w.Ctx, own.Partition)
		require.ErrorContains(w, err, "recreated")
		require.Less(w, time.Since(began), 10*time.Second)
	})
}

// Transient fetch errors are retried from the same position, so every record is delivered once and in
// order.
func TestRecoveryRetriesTransientFetchErrors(t *testing.T) {
	tier.Long(t)
	for _, err := range []*kerr.Error{
		kerr.OffsetOutOfRange, kerr.NotLeaderForPartition, kerr.FencedLeaderEpoch, kerr.UnknownTopicOrPartition, kerr.UnknownTopicID,
		kerr.LeaderNotAvailable, kerr.OffsetNotAvailable, kerr.KafkaStorageError, kerr.RequestTimedOut, kerr.UnknownServerError,
	} {
		t.Run(err.Message, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
				w.Seed()
				last := w.PutLarge(9)
				handle := c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.State, Err: err, Count: 5,
					When: func(r kmsg.Request) bool { return r.(*kmsg.FetchRequest).Topics[0].Partitions[0].FetchOffset > 0 }})
				var offsets []int64
				m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
					got, err := p.Recover(ctx, func(s persistence.Snapshot) error { offsets = append(offsets, s.LogOffset); return nil }, func() {})
					if err == nil && got.Restarts > 0 {
						return fmt.Errorf("%d restarts", got.Restarts)
					}
					if err != nil {
						return err
					}
					return kit.ErrDone
				}, nil)
				<-m.Done()
				require.ErrorIs(w, m.Wait(), kit.ErrDone)
				require.EqualValues(w, 5, handle.Hits(), "the fault was triggered")
				want := []int64{0}
				for at := last - 8; at <= last; at++ {
					want = append(want, at)
				}
				require.Equal(w, want, offsets)
			})
		})
	}
}

// If the position stays out of range, the recovery fails at its deadline, and does not reset the position.
func TestRecoveryDoesNotResetAPositionThatStaysOutOfRange(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Seed()
		w.Put("a", "1")
		c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.State, Err: kerr.OffsetOutOfRange, Count: -1})
		m := w.Start(false, persistence.RecoveryStallTimeout(300*time.Millisecond))
		<-m.Done()
		err := m.Wait()
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(w, err, &stalled)
		require.ErrorIs(w, err, kerr.OffsetOutOfRange)
		require.Zero(w, stalled.Position)
		require.Equal(w, 300*time.Millisecond, stalled.Stalled)
	})
}

// A snapshot's source offset is beyond the input's known end, so the recovery looks that end up again
// after reading.
func TestRecoveryTimesOutListingTheInputsEnd(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		m := w.Start(false)
		require.NoError(w, m.Own().Write(w.Ctx, persistence.Snapshot{Key: []byte("k"), SourceOffset: 5}))
		require.NoError(w, m.Stop())
		const limit = 10 * time.Second
		var took time.Duration
		failed := make(chan error, 1)
		w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Topic: w.Input, Err: kerr.UnknownServerError, Count: -1})
			ctx, cancel := context.WithTimeout(ctx, 3*limit)
			defer cancel()
			began := time.Now()
			_, err := p.Recover(ctx, func(persistence.Snapshot) error { return nil }, func() {})
			took = time.Since(began)
			failed <- err
			return err
		}, nil, persistence.RecoveryStallTimeout(limit))
		err := kit.Await(w, failed)
		require.ErrorIs(w, err, persistence.ErrLost)
		require.ErrorIs(w, err, kerr.UnknownServerError)
		require.ErrorContains(w, err, "listing the input's end offset timed out after 10s (RecoveryStallTimeout)")
		require.Equal(w, limit, took.Round(time.Second))
	})
}

func TestRecoveryContinuesWithTheNewLeader(t *testing.T) {
	tier.Long(t)
	w, c := realTimeEnv(t, 1)
	w.Seed()
	w.PutLarge(24)
	move := func() error { return c.MoveTopicPartition(w.State, 0, (c.LeaderFor(w.State, 0)+1)%3) }
	n := 0
	m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		_, err := p.Recover(ctx, func(persistence.Snapshot) error {
			if n++; n == 1 {
				return move()
			}
			return nil
		}, func() { n = 0 })
		if err != nil {
			return err
		}
		return kit.ErrDone
	}, nil)
	require.ErrorIs(w, m.Wait(), kit.ErrDone)
	require.Equal(w, 25, n)
}

func TestAnOpenTransactionStallsARecoveryAtTheDeadline(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		f := w.Foreign("migration")
		f.Begin("open", "1")
		var began time.Time
		m := w.Start(false, persistence.RecoveryStallTimeout(300*time.Millisecond), persistence.WithTrace(persistence.Trace{
			RecoveryStarted: func(persistence.RecoveryInfo) { began = time.Now() },
		}))
		<-m.Done()
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(w, m.Wait(), &stalled)
		require.Equal(w, 300*time.Millisecond, stalled.Stalled)
		require.WithinDuration(w, began.Add(300*time.Millisecond), time.Now(), 50*time.Millisecond)
		id, epoch, err := f.ProducerID(w.Ctx)
		require.NoError(w, err)
		d := stalled.Diagnosis
		require.Equal(w, persistence.TransactionOpen, d.Condition)
		require.Len(w, d.Transactions, 1)
		require.Equal(w, id, d.Transactions[0].ProducerID)
		require.Equal(w, epoch, d.Transactions[0].ProducerEpoch)
		require.EqualValues(w, 2, d.Transactions[0].StartOffset)
		require.Equal(w, f.ID, d.Transactions[0].TransactionalID)
	})
}

// Ten transactions end one after another, each just before the deadline.
func TestSlowRecoveryProgressIsNotAStall(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		var open []*kit.Foreign
		want := map[string]string{"seed": "0"}
		for i := range 10 {
			f := w.Foreign(fmt.Sprint(i))
			f.Begin(fmt.Sprint(i), "1")
			open = append(open, f)
			want[fmt.Sprint(i)] = "1"
		}
		started := make(chan struct{})
		m := w.Start(false, persistence.RecoveryStallTimeout(300*time.Millisecond), persistence.WithTrace(persistence.Trace{
			RecoveryStarted: func(persistence.RecoveryInfo) { close(started) },
		}))
		<-started
		for _, f := range open {
			time.Sleep(250 * time.Millisecond)
			f.PurgeTopicsFromProducing("") // kgo may not have stored the topic yet, and would end nothing
			require.NoError(w, f.EndTransaction(w.Ctx, kgo.TryCommit))
		}
		o := m.Own()
		require.Equal(w, want, o.State)
		require.Greater(w, o.Recovered.Took, 2*time.Second)
		require.NoError(w, m.Stop())
	})
}

// The callback takes ten times the stall timeout for each record, while several fetches wait. That time
// does not count, so a fetch that fails once can still be retried.
func TestASlowRecoveryCallbackIsNotAStall(t *testing.T) {
	tier.Long(t)
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Seed()
		w.PutLarge(24)
		first := make(map[int64]kmsg.Request) // at each position
		c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: w.State, Err: kerr.NotLeaderForPartition, Count: -1,
			When: func(r kmsg.Request) bool {
				at := r.(*kmsg.FetchRequest).Topics[0].Partitions[0].FetchOffset
				if first[at] == nil {
					first[at] = r
				}
				return first[at] == r
			}})
		n := 0
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			_, err := p.Recover(ctx, func(persistence.Snapshot) error { n++; time.Sleep(3 * time.Second); return nil }, func() { n = 0 })
			if err != nil {
				return err
			}
			return kit.ErrDone
		}, nil, persistence.RecoveryStallTimeout(300*time.Millisecond))
		<-m.Done()
		require.ErrorIs(w, m.Wait(), kit.ErrDone)
		require.Equal(w, 25, n)
	})
}

// The error reports the stall even if lookups fail during its diagnosis.
func TestAFailingLookUpDoesNotHideAStall(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		keys   []kmsg.Key
		silent bool // no answer at all
		known  bool // the log's bounds can be read
	}{
		"the log's bounds":              {keys: []kmsg.Key{kmsg.ListOffsets}, known: true},
		"the log's bounds, no answer":   {keys: []kmsg.Key{kmsg.ListOffsets}, silent: true, known: true},
		"the producers":                 {keys: []kmsg.Key{kmsg.DescribeProducers}, known: true},
		"the producers, no answer":      {keys: []kmsg.Key{kmsg.DescribeProducers}, silent: true, known: true},
		"the transactions":              {keys: []kmsg.Key{kmsg.ListTransactions}, known: true},
		"the transactions, no answer":   {keys: []kmsg.Key{kmsg.ListTransactions}, silent: true, known: true},
		"everything":                    {keys: []kmsg.Key{kmsg.ListOffsets, kmsg.DescribeProducers, kmsg.ListTransactions, kmsg.Metadata, kmsg.Fetch}},
		"everything and with no answer": {keys: []kmsg.Key{kmsg.ListOffsets, kmsg.DescribeProducers, kmsg.ListTransactions, kmsg.Fetch}, silent: true},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, cluster *kfake.Cluster) {
				w.Seed()
				w.Foreign("migration").Begin("open", "1")
				var began atomic.Pointer[time.Time]
				failed := make(chan error, 1)
				w.Start(false, persistence.RecoveryStallTimeout(300*time.Millisecond), persistence.WithTrace(persistence.Trace{
					RecoveryDone: func(info persistence.RecoveryInfo) { failed <- info.Err },
					RecoveryStarted: func(persistence.RecoveryInfo) {
						now := time.Now()
						began.Store(&now)
						if !c.silent {
							cluster.Fault(kfake.Fault{Keys: c.keys, Err: kerr.UnknownServerError, Count: -1},
								kfake.Fault{Keys: c.keys, Err: kerr.UnknownServerError, Count: -1, TopLevel: true})
							return
						}
						var blocked atomic.Bool
						if c.known {
							// The in-memory network has no buffers, so a request that is sent after an
							// unanswered one would block the fetches too.
							cluster.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
								cluster.KeepControl()
								for _, t := range r.(*kmsg.FetchRequest).Topics {
									blocked.CompareAndSwap(false, t.Partitions[0].FetchOffset == 2)
								}
								return nil, nil, false
							})
						}
						for _, k := range c.keys {
							cluster.ControlKey(k.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
								cluster.KeepControl()
								return nil, nil, !c.known || blocked.Load()
							})
						}
					},
				}))
				err := kit.Await(w, failed)
				var stalled *persistence.RecoveryStalledError
				require.ErrorAs(w, err, &stalled)
				require.EqualValues(w, 3, stalled.Target)
				if c.known {
					require.EqualValues(w, 2, stalled.Position)
					require.EqualValues(w, 2, stalled.Diagnosis.LastStableOffset)
					require.EqualValues(w, 3, stalled.Diagnosis.HighWatermark)
					if !c.silent || stalled.Diagnosis.Condition != persistence.LeaderUnreachable { // an unanswered request blocks later responses on its connection
						require.Equal(w, persistence.TransactionOpen, stalled.Diagnosis.Condition)
					}
					require.NotEmpty(w, stalled.Diagnosis.Notes)
				} else {
					d := stalled.Diagnosis
					require.EqualValues(w, -1, d.HighWatermark)
					require.True(w, d.Condition == persistence.LeaderUnreachable || d.Condition == persistence.ConditionUnknown && len(d.Notes) > 0, d)
				}
				require.Less(w, time.Since(*began.Load()), 30*time.Second)
			})
		})
	}
}

// A recovery takes many times the session and rebalance timeouts, and a second
// member joins meanwhile. The first one stays in the group, and the partition
// that it keeps is recovered once and then written.
func TestALongRecoveryKeepsTheMembership(t *testing.T) {
	inVirtualTime(t, 2, func(w *kit.Env, c *kfake.Cluster) {
		w.Seed()
		for i := range 60 {
			require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: fmt.Append(nil, i)}, &kgo.Record{Topic: w.State, Partition: 1, Key: fmt.Append(nil, i)}).FirstErr())
		}
		kafka := []kgo.Opt{kgo.SessionTimeout(6 * time.Second), kgo.RebalanceTimeout(10 * time.Second)}
		var begun, lost atomic.Int32
		kept := make(chan error, 2)
		recovering := make(chan struct{}, 2)
		a := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			begun.Add(1)
			recovering <- struct{}{}
			_, err := p.Recover(ctx, func(persistence.Snapshot) error { time.Sleep(time.Second); return nil }, func() {})
			if errors.Is(err, persistence.ErrRevoked) {
				return err
			}
			if err == nil {
				err = p.Write(ctx, persistence.Snapshot{Key: []byte("recovered"), Value: []byte("1")})
			}
			kept <- err
			for err == nil {
				_, err = p.Poll(ctx)
			}
			return err
		}, kafka, persistence.WithTrace(persistence.Trace{GivenUp: func(i persistence.GiveUpInfo) {
			if errors.Is(i.Reason, persistence.ErrLost) {
				lost.Add(1)
			}
		}}))
		<-recovering
		<-recovering
		time.Sleep(30 * time.Second)
		b := w.StartKafka(false, kafka)
		b.Own()
		require.Empty(w, kept)
		require.NoError(w, <-kept)
		require.EqualValues(w, 2, begun.Load(), "handlers")
		require.Zero(w, lost.Load())
		require.Len(w, c.GroupInfo(w.Group).Members, 2)
		require.NoError(w, b.Stop())
		require.NoError(w, a.Stop())
	})
}

// A revocation ends a recovery at once, whether the handler runs it or the takeover does to find the
// resume offset.
func TestARevokeDoesNotWaitForARecovery(t *testing.T) {
	for name, seeded := range map[string]bool{"the handler's": true, "the takeover's": false} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
				if seeded {
					w.Seed()
				}
				w.Foreign("migration").Begin("open", "1")
				started := make(chan struct{})
				recovered := make(chan error, 1)
				m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
					_, err := p.Recover(ctx, func(persistence.Snapshot) error { return nil }, func() {})
					recovered <- err
					return err
				}, nil, persistence.WithTrace(persistence.Trace{RecoveryStarted: func(persistence.RecoveryInfo) { close(started) }}))
				<-started
				time.Sleep(time.Second)
				began := time.Now()
				require.NoError(w, m.Stop())
				require.Less(w, time.Since(began), time.Second)
				if seeded {
					require.ErrorIs(w, <-recovered, persistence.ErrClosed)
				} else {
					require.Empty(w, recovered, "the handler never began")
				}
			})
		})
	}
}

// The committed leader epoch is that of the record, not the partition's current one.
func TestOffsetsAreCommittedWithTheEpochOfTheirRecord(t *testing.T) {
	w, c := realTimeEnv(t, 1)
	bump := func() {
		require.NoError(w, c.MoveTopicPartition(w.Input, 0, (c.LeaderFor(w.Input, 0)+1)%3))
	}
	bump()
	w.Produce(0, "1")
	epoch := c.PartitionInfo(w.Input, 0).Epoch
	require.Positive(w, epoch)
	m := w.Start(false)
	o := m.Own()
	rs := o.Events(w, 1)
	bump()
	require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{{Key: []byte("k")}}, Through: rs[0]}))
	require.Equal(w, epoch, w.Committed(0).Epoch)
	w.Produce(0, "2")
	rs = o.Events(w, 1)
	require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Through: rs[0]}))
	require.Equal(w, epoch+1, w.Committed(0).Epoch)
	require.NoError(w, m.Stop())
}

// The input was truncated below the committed offset. kgo detects that by the leader epoch and rewinds,
// but no event from there may reach the handler, even if it polls late. The next takeover detects the
// truncation too.
func TestATruncatedInputFailsWithoutAReset(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		w.Produce(0, "1", "2", "3", "4", "5")
		m := w.Start(false)
		o := m.Own()
		require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Through: o.Events(w, 5)[2]}))
		require.NoError(w, m.Stop())
		cut := func() {
			require.NoError(w, c.MoveTopicPartition(w.Input, 0, (c.LeaderFor(w.Input, 0)+1)%3))
			c.ControlKey(kmsg.OffsetForLeaderEpoch.Int16(), func(kreq kmsg.Request) (kmsg.Response, error, bool) {
				c.KeepControl()
				resp := kreq.ResponseKind().(*kmsg.OffsetForLeaderEpochResponse)
				rt := kmsg.NewOffsetForLeaderEpochResponseTopic()
				rt.Topic = w.Input
				rp := kmsg.NewOffsetForLeaderEpochResponseTopicPartition()
				rp.LeaderEpoch, rp.EndOffset = 0, 1
				rt.Partitions = append(rt.Partitions, rp)
				resp.Topics = append(resp.Topics, rt)
				return resp, nil, true
			})
		}
		var events []*kgo.Record
		m = w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			cut()
			ended, cancel := context.WithCancel(ctx)
			cancel()
			if _, err := p.Poll(ended); err == nil { // it only starts the fetching
				return errors.New("Poll succeeded with a canceled context")
			}
			time.Sleep(10 * time.Second)
			for {
				rs, err := p.Poll(ctx)
				if err != nil {
					return err
				}
				events = append(events, rs...)
			}
		}, nil)
		<-m.Done()
		err := m.Wait()
		require.ErrorIs(w, err, persistence.ErrInput)
		var loss *kgo.ErrDataLoss
		require.ErrorAs(w, err, &loss)
		require.Empty(w, events)
		require.EqualValues(w, 3, w.Committed(0).Offset)

		// The log's length does not show the truncation, but the next start still reports the mismatch.
		err = w.Start(false).Wait()
		require.ErrorIs(w, err, persistence.OffsetAboveInput)
		require.ErrorContains(w, err, "OnMismatch(OffsetAboveInput, Rebuild)")

		found, err := inspect.Service{Client: w.Admin, Group: w.Group, Input: w.Input, Snapshots: w.State}.Inspect(w.Ctx)
		require.NoError(w, err)
		require.Contains(w, kit.Mismatches(found[0]), persistence.OffsetAboveInput, "Inspect reports the same mismatch as the takeover")
		require.EqualValues(w, 1, found[0].InputEnd)
	})
}

// At most RecoveryConcurrency partitions recover at a time. Waiting for a slot is not a stall.
func TestRecoveryConcurrencyLimitsRecoveries(t *testing.T) {
	inVirtualTime(t, 6, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		var running, most, done atomic.Int32
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			_, err := p.Recover(ctx, func(persistence.Snapshot) error {
				n := running.Add(1)
				defer running.Add(-1)
				for top := most.Load(); n > top && !most.CompareAndSwap(top, n); top = most.Load() {
				}
				time.Sleep(2 * time.Second)
				return nil
			}, func() {})
			if err != nil {
				return err
			}
			if done.Add(1) == 6 {
				return kit.ErrDone
			}
			for {
				if _, err := p.Poll(ctx); err != nil {
					return err
				}
			}
		}, nil, persistence.RecoveryConcurrency(2), persistence.RecoveryStallTimeout(time.Second))
		<-m.Done()
		require.ErrorIs(w, m.Wait(), kit.ErrDone)
		require.EqualValues(w, 2, most.Load())
	})
}

// A blocked recovery reports its progress every five seconds.
func TestARecoveryReportsItsProgress(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		f := w.Foreign("migration")
		f.Begin("open", "1")
		logs := w.LogRecorder()
		var mu sync.Mutex
		var reports []persistence.RecoveryInfo
		m := w.Start(false, persistence.Logger(logs.Logger()), persistence.WithTrace(persistence.Trace{
			RecoveryProgress: func(i persistence.RecoveryInfo) {
				mu.Lock()
				defer mu.Unlock()
				reports = append(reports, i)
			},
		}))
		time.Sleep(12 * time.Second)
		f.End(kgo.TryCommit)
		o := m.Own()
		require.NoError(w, m.Stop())
		mu.Lock()
		defer mu.Unlock()
		require.Len(w, reports, 2)
		require.EqualValues(w, 2, reports[1].Position)
		require.EqualValues(w, 3, reports[1].Target)
		require.EqualValues(w, 1, reports[1].Records)
		require.Equal(w, 10*time.Second, reports[1].Took.Round(time.Second))
		logs.Await("level=INFO", "msg=recovering", "position=2", "target=3", "records_per_second=", "bytes_per_second=", "estimate=")
		logs.Await("level=INFO", `msg="recovery stalled"`, "position=2", "target=3", "for=10s", "fails_after=3m0s")
		require.Equal(w, "1", o.State["open"])
	})
}

func TestARecoveryEstimatesTheTimeThatIsLeft(t *testing.T) {
	for _, c := range []struct {
		info persistence.RecoveryInfo
		want time.Duration
	}{
		{persistence.RecoveryInfo{Start: 100, Position: 150, Target: 400, Took: 10 * time.Second}, 50 * time.Second},
		{persistence.RecoveryInfo{Start: 100, Position: 100, Target: 400, Took: 10 * time.Second}, 0},
		{persistence.RecoveryInfo{Start: 100, Position: 400, Target: 400, Took: 10 * time.Second}, 0},
		{persistence.RecoveryInfo{Start: -1, Position: -1, Target: -1}, 0},
	} {
		require.Equal(t, c.want, c.info.Left())
	}
}

var modelSeed = flag.Uint64("model.seed", 0, "seed of the random histories that recoveries are compared with a model over; 0 picks one")

// seeded returns a random generator, and logs the flag that reproduces it.
func seeded(t *testing.T, flag string, seed uint64) *rand.Rand {
	if seed == 0 {
		seed = rand.Uint64()
	}
	t.Logf("seed: -%s=%d", flag, seed)
	return rand.New(rand.NewPCG(seed, 0))
}

// Several producers interleave commits, aborts, tombstones and keyless records. The log is compacted, its
// prefix is deleted, and the last transactions end during the recovery. The recovered state must equal the
// model's.
func TestRecoveryOfARandomHistoryAgreesWithAModel(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	rng := seeded(t, "model.seed", *modelSeed)
	w, c := realTimeEnv(t, 1)
	for range 8 {
		h := newHistory(w, c, rng)
		for range 40 + rng.IntN(80) {
			h.step()
		}
		m := w.Start(false)
		h.endAll()
		o := m.Own()
		require.Equal(w, h.state(), o.State, "recovered up to %d", o.Recovered.Target)
		require.NoError(w, m.Stop())
	}
}

// history writes at random and keeps a model of the snapshot log.
type history struct {
	w    *kit.Env
	c    *kfake.Cluster
	rng  *rand.Rand
	log  []entry
	open []*openTxn
	idle []*kit.Foreign
}

type entry struct {
	offset     int64
	key, value string
	deleted    bool
	txn        *openTxn // nil for a non-transactional record
}

type openTxn struct {
	f         *kit.Foreign
	committed bool
}

var histories, historyProducers atomic.Int32

func newHistory(w *kit.Env, c *kfake.Cluster, rng *rand.Rand) *history {
	name := fmt.Sprintf("-h%d", histories.Add(1))
	w.State, w.Group = w.Input+name, w.Input+name
	w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact"})
	h := &history{w: w, c: c, rng: rng, idle: make([]*kit.Foreign, 3)}
	h.producers()
	return h
}

func (h *history) step() {
	switch n := h.rng.IntN(100); {
	case n < 35:
		h.write(h.w.Admin, nil)
	case n < 50 && len(h.idle) > 0:
		i := h.rng.IntN(len(h.idle))
		f := h.idle[i]
		h.idle = append(h.idle[:i], h.idle[i+1:]...)
		require.NoError(h.w, f.BeginTransaction())
		h.open = append(h.open, &openTxn{f: f})
	case n < 75 && len(h.open) > 0:
		txn := h.open[h.rng.IntN(len(h.open))]
		h.write(txn.f.Client, txn)
	case n < 90 && len(h.open) > 0:
		h.end(h.rng.IntN(len(h.open)))
	case n < 95:
		h.compact()
	case n < 97:
		at := h.c.PartitionInfo(h.w.State, 0)
		require.NoError(h.w, fakekafka.DeleteRecords(h.c, h.w.State, 0, at.LogStartOffset+h.rng.Int64N(1+(at.LastStableOffset-at.LogStartOffset)/2)))
	}
}

// compact works around two faults of kfake's cleaner: it treats open transactions as committed, and it may
// drop an abort marker but still list the abort, which hides that producer ID's later records.
func (h *history) compact() {
	h.endAll()
	h.c.Compact()
	h.producers()
}

// producers replaces all producers by new ones.
func (h *history) producers() {
	for i := range h.idle {
		h.idle[i] = h.w.Foreign(fmt.Sprint("p", historyProducers.Add(1)))
	}
}

// write produces a few records in one batch.
func (h *history) write(cl *kgo.Client, txn *openTxn) {
	var rs []*kgo.Record
	for range 1 + h.rng.IntN(3) {
		r := &kgo.Record{Topic: h.w.State}
		if n := h.rng.IntN(10); n > 0 {
			r.Key = fmt.Append(nil, "k", h.rng.IntN(6))
			if n > 2 {
				r.Value = fmt.Append(nil, h.rng.IntN(1000))
			}
		}
		rs = append(rs, r)
	}
	require.NoError(h.w, cl.ProduceSync(h.w.Ctx, rs...).FirstErr())
	for _, r := range rs {
		if r.Key != nil {
			h.log = append(h.log, entry{r.Offset, string(r.Key), string(r.Value), r.Value == nil, txn})
		}
	}
}

func (h *history) end(i int) {
	txn := h.open[i]
	h.open = append(h.open[:i], h.open[i+1:]...)
	txn.committed = h.rng.IntN(2) == 0
	txn.f.PurgeTopicsFromProducing("")
	require.NoError(h.w, txn.f.EndTransaction(h.w.Ctx, kgo.TransactionEndTry(txn.committed)))
	h.idle = append(h.idle, txn.f)
}

func (h *history) endAll() {
	for len(h.open) > 0 {
		h.end(h.rng.IntN(len(h.open)))
	}
}

func (h *history) state() map[string]string {
	state := make(map[string]string)
	start := h.c.PartitionInfo(h.w.State, 0).LogStartOffset
	for _, e := range h.log {
		switch {
		case e.offset < start || e.txn != nil && !e.txn.committed:
		case e.deleted:
			delete(state, e.key)
		default:
			state[e.key] = e.value
		}
	}
	return state
}

// A takeover that has to read all snapshots waits for a recovery slot, and may wait longer than its usual
// timeout.
func TestATakeoverThatReadsSnapshotsWaitsForARecoverySlot(t *testing.T) {
	inVirtualTime(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		const stallTimeout = 10 * time.Second
		opts := []persistence.Option{persistence.RecoveryConcurrency(1), persistence.RecoveryStallTimeout(stallTimeout),
			persistence.OnMismatch(persistence.SourceAboveInput, persistence.Rebuild)} // makes the takeover read the snapshots
		a := w.Start(false, opts...)
		owners := a.OwnAll(2)
		for _, o := range owners {
			require.NoError(t, o.Write(w.Ctx, value("1")))
		}
		b := w.Start(false, opts...)
		moved := b.Own()
		recovering, unblock := make(chan struct{}), make(chan struct{})
		go owners[1-moved.ID()].Recover(w.Ctx, func(persistence.Snapshot) error {
			close(recovering)
			<-unblock
			return nil
		}, func() {})
		<-recovering
		require.NoError(t, b.Stop())
		time.Sleep(3 * stallTimeout)
		close(unblock)
		require.Equal(t, map[string]string{"k": "1"}, a.Own().State)
		require.NoError(t, a.Stop())
	})
}
