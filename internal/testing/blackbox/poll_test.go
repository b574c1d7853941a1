package blackbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestDoneInAnyOrder(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a", "b", "c", "d")
		p := newPoller(w, nil)
		records, owner := p.take(4), p.owner()
		for _, step := range []struct{ done, committed int }{{1, 0}, {3, 0}, {1, 0}, {0, 2}} {
			require.NoError(t, p.done(records[step.done]))
			time.Sleep(time.Second)
			require.EqualValues(t, step.committed, w.Committed(0).Offset)
		}
		require.NoError(t, p.done(records[2]))
		require.NoError(t, p.Close(w.Ctx))
		require.EqualValues(t, 4, w.Committed(0).Offset)
		_, err := owner.Poll(w.Ctx)
		require.ErrorIs(t, err, persistence.ErrClosed)
	})
}

func TestCloseDoesNotWaitForOutstandingRecords(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a", "b")
		p := newPoller(w, nil, persistence.CommitInterval(time.Hour))
		records := p.take(2)
		require.NoError(t, p.done(records[0]))
		began := time.Now()
		require.NoError(t, p.Close(w.Ctx))
		require.Less(t, time.Since(began), time.Second)
		require.EqualValues(t, 1, w.Committed(0).Offset)
		require.ErrorIs(t, p.done(records[1]), persistence.ErrClosed)
	})
}

func TestOutstandingRecordsAreBounded(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		log := w.LogRecorder()
		p := newPoller(w, quietOptions(false), persistence.MaxOutstandingRecords(3), persistence.Logger(log.Logger()),
			persistence.HandlerTimeout(10*time.Second, persistence.Report), persistence.CommitInterval(time.Hour))
		p.beginTracking()
		w.Produce(0, "a", "b", "c", "d", "e", "f", "g")
		records := p.take(3)
		require.NoError(t, p.done(records[1]))
		require.NoError(t, p.done(records[2]))
		p.idle(40 * time.Second)
		log.Await("too many records are outstanding", "oldest_offset=1")
		require.ErrorContains(t, p.Health().Alive(), "is stuck")
		require.NoError(t, p.done(records[0]))
		require.Equal(t, "d", string(p.take(3)[0].Key))
	})
}

func TestPartitionDoneAndModuleCallsInAHandler(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a", "b")
		m := w.Start(false, persistence.MaxOutstandingRecords(1))
		o := m.Own()
		records := o.Events(t, 2) // a handler that has never called Done has no limit
		require.NoError(t, m.Module.Write(o.Ctx, persistence.NewSnapshot(records[1], []byte("b"), []byte("1"))))
		s, found, err := m.Module.Recover(records[0].Context, []byte("b"))
		require.Equal(t, []any{"1", true, nil}, []any{string(s.Value), found, err})
		require.NoError(t, o.Done(records[1]))
		time.Sleep(time.Second)
		require.Zero(t, w.Committed(0).Offset)
		require.NoError(t, o.Done(records[0]))
		w.Produce(0, "c", "d")
		time.Sleep(time.Second)
		require.EqualValues(t, 2, w.Committed(0).Offset)
		require.Len(t, o.Waiting(), 1)
	})
}

func TestARevocationWaitsForTheHandlersWrites(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a")
		p := newPoller(w, eagerBalancer, persistence.RevokeTimeout(10*time.Second), persistence.CommitInterval(time.Hour))
		held := p.take(1)[0]
		state, owner := p.stateBefore(held), p.owner()
		finish := owner.holdRelease()
		w.Produce(0, "never handed out")
		time.Sleep(time.Second)
		p.rebalance(held)
		time.Sleep(5 * time.Second)
		records, err := owner.Poll(w.Ctx)
		require.ErrorIs(t, err, persistence.ErrRevoked, "Poll tells the handler to flush")
		require.Empty(t, records)
		require.NoError(t, p.Write(held.Context, state.Update(held, []byte("1"))))
		require.NoError(t, p.done(held))
		finish()
		flushed := time.Now()
		kit.Await(t, held.Context.Done())
		require.Less(t, time.Since(flushed), time.Second)
		require.EqualValues(t, 1, p.take(1)[0].Offset)
	})
}

func TestARevocationInterruptsTheRecovery(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Seed()
		w.Produce(0, "a")
		network := w.NewNetwork()
		p := newPoller(w, append(slices.Clip(eagerBalancer), network.Opt()))
		r := p.take(1)[0]
		fetch, failed := network.NextFetch(kit.Hold), make(chan error)
		go func() { _, _, err := p.Recover(r.Context, r.Key); failed <- err }()
		fetch.Await()
		require.Equal(t, persistence.StageRecovery, p.Health().Partitions[0].Stage)
		finish := p.owner().holdRelease()
		p.rebalance(r)
		began := time.Now()
		require.ErrorIs(t, kit.Await(t, failed), persistence.ErrNotOwned)
		finish()
		kit.Await(t, r.Context.Done())
		require.Less(t, time.Since(began), time.Second)
		fetch.Release()
	})
}

func TestAContextEndsWithItsOwnership(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a", "b")
		p := newPoller(w, eagerBalancer, persistence.CommitInterval(time.Hour))
		records := p.take(2)
		old, oldOwner := records[1], p.owner()
		require.NoError(t, p.done(records[0]))
		p.rebalance(old)
		again := p.take(1)[0]
		require.EqualValues(t, 1, again.Offset)
		require.ErrorIs(t, context.Cause(old.Context), persistence.ErrRevoked)

		stale := persistence.NewSnapshot(old, old.Key, []byte("stale"))
		_, _, recoverErr := p.Recover(old.Context, old.Key)
		for _, err := range []error{recoverErr, p.Write(old.Context, stale), p.Write(context.WithoutCancel(old.Context), stale)} {
			require.ErrorIs(t, err, persistence.ErrNotOwned)
			require.ErrorIs(t, err, persistence.ErrRevoked)
		}
		require.ErrorIs(t, oldOwner.Done(old), persistence.ErrRevoked)
		for _, err := range []error{p.Write(again.Context, stale), p.Apply(again.Context, persistence.Batch{Through: old})} {
			require.ErrorContains(t, err, "not polled in this ownership")
			require.NotErrorIs(t, err, persistence.ErrNotOwned)
		}
		require.Empty(t, w.Values(0))
	})
}

func TestAFencedWriteMeansThatThePartitionHasMoved(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a")
		network := w.NewNetwork()
		p := newPoller(w, []kgo.Opt{network.Opt(), kgo.SessionTimeout(6 * time.Second)})
		r := p.take(1)[0]
		state := p.stateBefore(r)
		heartbeat := network.All(kmsg.Heartbeat, kit.Hold)
		next := newPoller(w, nil)
		replayed := next.take(1)[0]
		require.NoError(t, next.Write(replayed.Context, next.stateBefore(replayed).Update(replayed, []byte("new"))))
		require.ErrorIs(t, p.Write(r.Context, state.Update(r, []byte("stale"))), persistence.ErrNotOwned)
		require.Equal(t, map[string]string{"a": "new"}, w.Values(0))
		require.ErrorContains(t, p.Write(replayed.Context), "another Module")
		heartbeat.Release()
	})
}

func TestCallsWithoutAnOwnershipAreRejected(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a")
		foreign := w.Client(kgo.ConsumeTopics(w.Input)).PollFetches(w.Ctx).Records()[0]
		snapshot := persistence.NewSnapshot(foreign, foreign.Key, []byte("1"))
		p := newPoller(w, nil)
		r := p.take(1)[0]
		_, _, recoverErr := p.Recover(foreign.Context, foreign.Key)
		for _, err := range []error{recoverErr, p.Write(w.Ctx, snapshot), p.Write(foreign.Context, snapshot)} {
			require.ErrorContains(t, err, "the context belongs to no ownership")
			require.NotErrorIs(t, err, persistence.ErrNotOwned)
		}
		require.ErrorContains(t, p.done(foreign), "not polled in this ownership")
		require.ErrorContains(t, p.Write(r.Context, snapshot), "would not be fenced")
		_, _, err := p.Recover(r.Context, nil)
		require.ErrorContains(t, err, "no key")
		require.ErrorContains(t, err, "skip records without a key")
		require.ErrorContains(t, p.done(&kgo.Record{Topic: r.Topic, Offset: 7, Context: r.Context}), "has the Context of offset 0")
		require.ErrorContains(t, p.Run(w.Ctx, func(context.Context, *persistence.Partition) error { return nil }), "runs only once")
		require.ErrorContains(t, p.ProcessSequentially(w.Ctx, func(*kgo.Record) error { return nil }), "runs only once")
		require.ErrorContains(t, p.owner().Done(nil), "the record is nil")
		require.NoError(t, p.Close(w.Ctx))
		require.Empty(t, w.Values(0))

		// An idle handler beside another consumer does not fence that consumer.
		written, log := make(chan error, 1), w.LogRecorder()
		w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			written <- p.Write(ctx, snapshot)
			<-p.Revoked()
			return nil
		}, nil, persistence.Logger(log.Logger()))
		require.NoError(t, kit.Await(t, written), "it may be an import")
		log.Await("consume with Partition.Poll")
	})
}

func TestWritesInsideAFlowAreRejected(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		m, err := persistence.New(w.Options(nil)...)
		require.NoError(t, err)
		defer m.Close(context.Background())

		written := make(chan error, 1)
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(ctx context.Context, _ *flow.Key[int], e *kgo.Record) error {
			written <- m.Write(ctx, persistence.NewSnapshot(nil, []byte("other"), []byte("1")))
			return nil
		}})
		require.NoError(t, err)
		w.Produce(0, "a")
		go f.Run(w.Ctx, m)
		require.ErrorContains(t, kit.Await(t, written), "inside a flow")
	})
}

// kgo passes the module's client to the program's callbacks.
func TestPollingTheClientIsFatal(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		var client atomic.Pointer[kgo.Client]
		p := newPoller(w, []kgo.Opt{kgo.OnPartitionsAssigned(func(_ context.Context, cl *kgo.Client, _ map[string][]int32) { client.Store(cl) })})
		w.Produce(0, "a")
		require.NoError(t, p.done(p.take(1)[0]))
		ctx, cancel := context.WithTimeout(w.Ctx, time.Second)
		defer cancel()
		go client.Load().PollFetches(ctx)
		synctest.Wait()
		w.Produce(0, "b")
		w.Produce(0, "c")
		require.ErrorContains(t, p.member.Wait(), "Remove that poll")
		require.NoError(t, p.Close(w.Ctx))
		require.EqualValues(t, 1, w.Committed(0).Offset)
	})
}

func TestThroughOutOfOrderIsFatal(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a", "b")
		p := newPoller(w, nil)
		for _, r := range slices.Backward(p.take(2)) {
			require.NoError(t, p.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{p.state(r).Update(r, r.Value)}, Through: r}))
		}
		require.ErrorContains(t, p.member.Wait(), "use Done")
		require.Len(t, w.Values(0), 2)
	})
}

func TestRecoverRunsOnceAndSkipsReplays(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		var recoveries, transactions atomic.Int32
		trace := persistence.WithTrace(persistence.Trace{RecoveryStarted: func(persistence.RecoveryInfo) { recoveries.Add(1) },
			Transaction: func(persistence.TransactionInfo) { transactions.Add(1) }})
		w.Produce(0, "unfinished", "kept", "deleted")
		p := newPoller(w, nil, trace, persistence.TransactionLinger(time.Millisecond))
		records := p.take(3)
		var writers sync.WaitGroup
		for i, value := range [][]byte{[]byte("1"), nil} {
			r := records[i+1]
			writers.Go(func() { require.NoError(t, p.Write(r.Context, persistence.NewSnapshot(r, r.Key, value))) })
		}
		writers.Wait()
		require.Equal(t, []int32{0, 1}, []int32{recoveries.Load(), transactions.Load()})
		require.NoError(t, p.Close(w.Ctx))

		w.Produce(0, "deleted")
		p = newPoller(w, nil, trace)
		records = p.take(4)
		for i, want := range []string{`"" -1 false`, `"1" 1 true`, `"" 2 true`, `"" 2 false`} {
			s := p.state(records[i])
			require.Equal(t, want, fmt.Sprintf("%q %d %t", s.Value, s.SourceOffset, s.Contains(records[i])))
		}
		r, value := records[3], []byte("2")
		require.NoError(t, p.Write(r.Context, p.state(r).Update(r, value)))
		value[0], p.state(r).Value[0] = 'x', 'y'
		require.Equal(t, "2", string(p.state(r).Value), "the cache shares no bytes with its callers")
		require.EqualValues(t, 1, recoveries.Load())
	})
}

func TestContainsAndUpdateWithSeveralInputs(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Secondary = []string{"zzz"}
		w.CreateTopic("zzz", 1, nil)
		for _, topic := range []string{"zzz", "zzz", w.Input, "zzz", w.Input} {
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: topic, Key: []byte("k")}).FirstErr())
			time.Sleep(time.Second)
		}
		for _, processed := range []int{1, 4, 5, 5} { // nothing is done, so each owner replays everything
			p := newPoller(w, nil)
			records := p.take(5)
			for _, r := range records[:processed] {
				if s := p.state(r); !s.Contains(r) {
					require.NoError(t, p.Write(r.Context, s.Update(r, append(s.Value, '+'))))
				}
			}
			require.Len(t, p.state(records[0]).Value, processed)
			require.NoError(t, p.Close(w.Ctx))
		}
	})
}

func TestRecoverAfterAnUnknownOutcome(t *testing.T) {
	for name, c := range map[string]struct {
		action     kit.Action
		unresolved bool // the group commit cannot determine the outcome either
		want       string
	}{
		"the caller stops waiting":    {kit.Hold, false, "new"},
		"unresolved, but committed":   {kit.LoseReply, true, "new"},
		"unresolved, and rolled back": {kit.LoseRequest, true, "old"},
	} {
		for _, local := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, local store %t", name, local), func(t *testing.T) {
				pollTest(t, func(t *testing.T, w *kit.Env) {
					opts := []persistence.Option{persistence.TransactionTimeout(2 * time.Second)}
					if local {
						opts = withStore(newFaultyStore(), opts...)
					}
					w.Produce(0, "k", "k")
					network := w.NewNetwork()
					p := newPoller(w, []kgo.Opt{network.Opt()}, opts...)
					records := p.take(2)
					r := records[1]
					require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(records[0], []byte("old"))))
					ctx, cancel := context.WithTimeout(r.Context, time.Second)
					defer cancel()
					network.All(kmsg.EndTxn, c.action)
					if c.unresolved {
						ctx = r.Context
						network.All(kmsg.OffsetFetch, kit.LoseRequest)
					}
					err := p.Write(ctx, p.state(r).Update(r, []byte("new")))
					require.ErrorIs(t, err, persistence.ErrUnknownOutcome)
					require.Equal(t, c.unresolved, errors.Is(err, persistence.ErrNotOwned), "%v", err)
					time.AfterFunc(100*time.Millisecond, network.Heal)
					if c.unresolved {
						r = p.take(2)[1] // the next ownership receives the records again
					}
					require.Equal(t, c.want, string(p.state(r).Value))
					require.Equal(t, c.want, w.Values(0)["k"])
				})
			})
		}
	}
}

type hookKey struct{}

// contextHook gives every fetched record a cancelable context with a value, as tracing hooks do.
type contextHook struct{ ctx context.Context }

func (h contextHook) OnFetchRecordBuffered(r *kgo.Record) { r.Context = h.ctx }

func TestARecordKeepsTheContextOfAHook(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k")
		hooked, cancel := context.WithCancel(context.WithValue(w.Ctx, hookKey{}, "span"))
		cancel()
		var traced []any
		p := newPoller(w, []kgo.Opt{kgo.WithHooks(contextHook{hooked})}, persistence.WithTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
			for ctx := range i.Contexts() {
				traced = append(traced, ctx.Value(hookKey{}))
			}
		}}))
		r := p.take(1)[0]
		require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, r.Value)))
		require.Equal(t, []any{"span"}, traced)
		require.NoError(t, p.Close(w.Ctx))
		require.ErrorIs(t, context.Cause(r.Context), persistence.ErrClosed)
	})
}
