package blackbox

import (
	"context"
	"encoding/json"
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
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// stallTest runs test in virtual time under both transaction protocols, with topics of one partition.
// The options set a ProgressTimeout of 12 s.
func stallTest(t *testing.T, test func(t *testing.T, w *kit.Env, log *kit.LogRecorder, opts []persistence.Option)) {
	t.Parallel()
	underBothProtocols(t, func(t *testing.T, protocol transactionProtocol) {
		backend, _ := protocol.cluster(t)
		w := kit.NewEnv(t, backend, 1)
		w.Ctx = t.Context()
		log := w.LogRecorder()
		test(t, w, log, []persistence.Option{persistence.ProgressTimeout(12 * time.Second), persistence.Logger(log.Logger()),
			persistence.Kafka(kgo.HeartbeatInterval(3*time.Second), kgo.FetchMaxWait(2*time.Second))})
	})
}

// requireNoStall checks the member's only partition every second for the given time.
func requireNoStall(t testing.TB, m *persistence.Module, d time.Duration) {
	t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
		require.Nil(t, m.Health().Partitions[0].Stall)
	}
}

// awaitStall returns the stall of the member's only partition.
func awaitStall(w *kit.Env, m *persistence.Module) (stall *persistence.StallInfo) {
	w.Helper()
	w.Eventually("the partition is stalled", func() bool {
		time.Sleep(time.Second)
		stall = m.Health().Partitions[0].Stall
		return stall != nil
	})
	return stall
}

func awaitProgress(w *kit.Env, m *persistence.Module) {
	w.Helper()
	w.Eventually("the stall ends", func() bool { h := m.Health(); return h.Partitions[0].Stall == nil && h.Ready() == nil })
}

// advanceAll is a handler that passes each record to process, and then advances past it.
func advanceAll(process recordFunc) persistence.Handler {
	return eachRecord(func(ctx context.Context, p *persistence.Partition, r *kgo.Record) error {
		if err := process(ctx, p, r); err != nil {
			return err
		}
		return p.Advance(r)
	})
}

func ignoreRecord(context.Context, *persistence.Partition, *kgo.Record) error { return nil }

func awaitReady(w *kit.Env, m *persistence.Module) {
	w.Helper()
	w.Eventually("the partition is served", func() bool { h := m.Health(); return h.Ready() == nil && len(h.Partitions) > 0 })
}

func TestABlockedHandlerIsAStallWithoutHandlerTimeout(t *testing.T) {
	tier.Long(t)
	stallTest(t, func(t *testing.T, w *kit.Env, log *kit.LogRecorder, opts []persistence.Option) {
		resume := make(chan struct{})
		m := w.Handle(advanceAll(func(ctx context.Context, _ *persistence.Partition, _ *kgo.Record) error {
			select {
			case <-resume:
			case <-ctx.Done():
			}
			return nil
		}), nil, opts...).Module
		awaitReady(w, m)
		w.Produce(0, "a")
		requireNoStall(t, m, 5*time.Minute)

		stall := awaitStall(w, m)
		require.Equal(t, []string{"handler"}, stall.Reasons)
		require.InDelta(t, 5*60+12, stall.Stalled.Seconds(), 2)
		h := m.Health()
		require.Equal(t, persistence.StageInterrupted, h.Partitions[0].Stage)
		require.ErrorContains(t, h.Ready(), "waiting for the handler to finish offset 0 of "+w.Input)
		require.NoError(t, h.Alive())
		text, err := json.Marshal(h)
		require.NoError(t, err)
		require.Contains(t, string(text), `"Reasons":["handler"]`)
		log.Await("level=ERROR", "the partition is stalled", "the handler to finish offset 0")

		close(resume)
		awaitProgress(w, m)
		log.Await("no longer stalled")
	})
}

func TestInputThatIsNotFetchedIsAStall(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		m := w.Handle(advanceAll(ignoreRecord), nil, opts...).Module
		awaitReady(w, m)
		sealed.Open(m).Client().PauseFetchTopics(w.Input)
		requireNoStall(t, m, 30*time.Second) // there is no input
		w.Produce(0, "a", "b")

		stall := awaitStall(w, m)
		require.Equal(t, []string{"fetch"}, stall.Reasons)
		require.ErrorContains(t, m.Health().Ready(), "offset 0 of "+w.Input+" to be fetched (its leader has records up to offset 2)")
		sealed.Open(m).Client().ResumeFetchTopics(w.Input)
		awaitProgress(w, m)
	})
}

// Finding a leader takes a metadata request to any broker. With one broker silent, several in a row can time out.
func TestAnIdlePartitionIsNoStallWhileItsKnownLeaderAnswers(t *testing.T) {
	tier.Long(t)
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		m := w.Handle(advanceAll(ignoreRecord), nil).Module
		awaitReady(w, m)
		requireNoStall(w, m, time.Minute)

		c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Topic: w.Input, Err: kerr.LeaderNotAvailable, Count: -1})
		requireNoStall(w, m, 3*time.Minute)
	})
}

func TestAWriteThatDoesNotCommitIsAStall(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		net := w.NewNetwork()
		m := w.Handle(advanceAll(func(ctx context.Context, p *persistence.Partition, r *kgo.Record) error {
			return p.Write(ctx, persistence.NewSnapshot(r, r.Key, r.Value))
		}), []kgo.Opt{net.Opt()}, opts...).Module
		awaitReady(w, m)
		held := net.All(kmsg.Produce, kit.Hold)
		w.Produce(0, "a")

		require.Contains(t, awaitStall(w, m).Reasons, "commit")
		require.ErrorContains(t, m.Health().Ready(), "writes to commit")
		held.Release()
		awaitProgress(w, m)
	})
}

func TestAForgottenDoneIsAStall(t *testing.T) {
	for _, limit := range []int{3, 100} {
		t.Run(fmt.Sprint("limit ", limit), func(t *testing.T) {
			stallTest(t, func(t *testing.T, w *kit.Env, log *kit.LogRecorder, opts []persistence.Option) {
				w.Produce(0, "a")
				finishForgotten := make(chan func() error, 1)
				m := w.Handle(eachRecord(func(_ context.Context, p *persistence.Partition, r *kgo.Record) error {
					if r.Offset != 1 {
						return p.Done(r)
					}
					finishForgotten <- func() error { return p.Done(r) }
					return nil
				}), nil, append(opts, persistence.MaxOutstandingRecords(limit), persistence.HandlerTimeout(20*time.Second, persistence.Report))...).Module
				w.Eventually("the first Done has enabled the limit", func() bool { return w.Committed(0).Offset == 1 })
				w.Produce(0, "b", "c", "d", "e")
				finish := kit.Await(t, finishForgotten)
				requireNoStall(t, m, 25*time.Second)

				stall := awaitStall(w, m)
				require.Contains(t, stall.WaitingFor, "the handler to finish offset 1")
				if paused := limit == 3; paused {
					require.Equal(t, []string{"backpressure", "handler"}, stall.Reasons)
					require.ErrorContains(t, m.Health().Ready(), "MaxOutstandingRecords")
				} else {
					require.NoError(t, m.Health().Ready(), "the handler may be holding the record back on purpose")
					log.Await("level=WARN", "the committed offset is stalled")
				}
				require.NoError(t, finish())
				awaitProgress(w, m)
			})
		})
	}
}

func TestIntendedWaitsAreNotAStall(t *testing.T) {
	tier.Long(t)
	t.Run("slow records and a long commit interval", func(t *testing.T) {
		stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
			m := w.Handle(advanceAll(func(context.Context, *persistence.Partition, *kgo.Record) error {
				time.Sleep(35 * time.Second)
				return nil
			}), nil, append(opts, persistence.CommitInterval(90*time.Second), persistence.HandlerTimeout(40*time.Second, persistence.Report))...).Module
			awaitReady(w, m)
			w.Produce(0, "a", "b", "c", "d")
			requireNoStall(t, m, 200*time.Second)
			require.EqualValues(t, 4, w.Committed(0).Offset)
		})
	})
	t.Run("only aborted and open records are left", func(t *testing.T) {
		stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
			begin := func(id string) *kgo.Client {
				cl := w.Client(kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
				require.NoError(t, cl.BeginTransaction())
				require.NoError(t, cl.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input}).FirstErr())
				return cl
			}
			aborted := begin("aborted")
			begin("open")
			require.NoError(t, aborted.EndTransaction(w.Ctx, kgo.TryAbort))
			w.Produce(0, "behind the open transaction")
			require.EqualValues(t, 1, w.Stable(w.Input, 0))
			m := w.Handle(advanceAll(ignoreRecord), nil, opts...).Module
			awaitReady(w, m)
			requireNoStall(t, m, time.Minute)
		})
	})
}

// trickle produces an event to the primary input every second, until the test ends.
func trickle(w *kit.Env) {
	go func() {
		for w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte("k")}).FirstErr() == nil {
			select {
			case <-time.After(time.Second):
			case <-w.Ctx.Done():
				return
			}
		}
	}()
}

func TestSteadyInputIsNotAStallDuringAnyCommitInterval(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		m := w.Handle(advanceAll(ignoreRecord), nil, append(opts, persistence.CommitInterval(30*time.Second))...).Module
		awaitReady(w, m)
		trickle(w)
		requireNoStall(t, m, 100*time.Second)
		require.Greater(t, w.Committed(0).Offset, int64(60))
	})
}

func TestABusyInputDoesNotHideAStallOfAnother(t *testing.T) {
	for _, reason := range []string{"handler", "fetch"} {
		t.Run(reason, func(t *testing.T) {
			stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
				other := w.Input + "-other"
				w.CreateTopic(other, 1, nil)
				w.Secondary = []string{other}
				m := w.Handle(eachRecord(func(_ context.Context, p *persistence.Partition, r *kgo.Record) error {
					if r.Topic == other {
						return nil
					}
					return p.Done(r)
				}), nil, append(opts, persistence.MergeWait(0), persistence.HandlerTimeout(5*time.Second, persistence.Report))...).Module
				awaitReady(w, m)
				trickle(w)
				if reason == "fetch" {
					sealed.Open(m).Client().PauseFetchTopics(other)
				}
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: other, Key: []byte("k")}).FirstErr())

				stall := awaitStall(w, m)
				require.Contains(t, stall.Reasons, reason)
				require.Contains(t, stall.WaitingFor, "offset 0 of "+other)
			})
		})
	}
}

func TestNewInputDoesNotHideAStallOfTheCommits(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		net := w.NewNetwork()
		m := w.Handle(eachRecord(func(ctx context.Context, p *persistence.Partition, r *kgo.Record) error {
			go func() {
				if p.Write(ctx, persistence.NewSnapshot(r, r.Key, []byte("v"))) == nil {
					_ = p.Done(r)
				}
			}()
			return nil
		}), []kgo.Opt{net.Opt()}, opts...).Module
		awaitReady(w, m)
		held, began := net.All(kmsg.Produce, kit.Hold), time.Now()
		trickle(w)

		require.Contains(t, awaitStall(w, m).Reasons, "commit")
		require.Less(t, time.Since(began), 20*time.Second)
		require.ErrorContains(t, m.Health().Ready(), "writes to commit")
		held.Release()
		awaitProgress(w, m)
	})
}

func TestALargePollHasALongerAllowance(t *testing.T) {
	tier.Long(t)
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		w.Produce(0, slices.Repeat([]string{"k"}, 4000)...)
		m := w.Handle(advanceAll(func(_ context.Context, p *persistence.Partition, _ *kgo.Record) error {
			<-p.Revoked()
			return nil
		}), nil, opts...).Module
		awaitReady(w, m)
		requireNoStall(t, m, 400*time.Second)
		awaitStall(w, m)
	})
}

func TestLongFetchesDuringALongCommitIntervalAreNotAStall(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		m := w.Handle(advanceAll(ignoreRecord), nil, append(opts, persistence.CommitInterval(140*time.Second),
			persistence.Kafka(kgo.FetchMinBytes(1<<20), kgo.FetchMaxWait(time.Minute)))...).Module
		awaitReady(w, m)
		for range 3 {
			w.Produce(0, "a")
			requireNoStall(t, m, 80*time.Second)
		}
	})
}

func TestAHandlerThatKeepsRetakingItsPartitionIsAStall(t *testing.T) {
	tier.Long(t)
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		var repaired atomic.Bool
		m := w.Handle(advanceAll(func(context.Context, *persistence.Partition, *kgo.Record) error {
			if repaired.Load() {
				return nil
			}
			return errdefs.RetakePartition(persistence.ErrTransient)
		}), nil, append(opts, persistence.HandlerTimeout(5*time.Second, persistence.Report))...).Module
		awaitReady(w, m)
		w.Produce(0, "a")
		requireNoStall(t, m, 15*time.Second)
		require.Equal(t, []string{"handler"}, awaitStall(w, m).Reasons)
		for range 100 {
			time.Sleep(100 * time.Millisecond)
			require.Error(t, m.Health().Ready())
		}
		repaired.Store(true)
		awaitProgress(w, m)
	})
}

func TestAHookThatBlocksTheWatchdogIsReported(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, log *kit.LogRecorder, opts []persistence.Option) {
		blocked, unblock := context.WithCancel(t.Context())
		defer unblock()
		trace := persistence.WithTrace(persistence.Trace{HandlerStuck: func(persistence.HandlerStuckError) { <-blocked.Done() }})
		m := w.Handle(eachRecord(func(_ context.Context, p *persistence.Partition, r *kgo.Record) error {
			<-blocked.Done()
			return p.Done(r)
		}), nil, append(opts, trace, persistence.HandlerTimeout(time.Second, persistence.Report))...).Module
		awaitReady(w, m)
		trickle(w)
		log.Await("a callback is blocking the member")
		require.ErrorContains(t, m.Health().Ready(), "Trace.HandlerStuck")
		unblock()
		awaitProgress(w, m)
	})
}

// The module commits an idle offset again every ten minutes, so that it does not expire.
func TestRefreshingTheOffsetDoesNotMakeAHungHandlerReady(t *testing.T) {
	tier.Long(t)
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		resume := make(chan struct{})
		defer close(resume)
		m := w.Handle(advanceAll(func(context.Context, *persistence.Partition, *kgo.Record) error {
			<-resume
			return nil
		}), nil, append(opts, persistence.HandlerTimeout(time.Second, persistence.Report))...).Module
		awaitReady(w, m)
		w.Produce(0, "a")
		awaitStall(w, m)
		for end := time.Now().Add(11 * time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			require.Error(t, m.Health().Ready())
		}
	})
}

// Below transaction.version 2, a member commits each offset twice for ten minutes after a request without a response.
func TestABusyMemberDoesNotStallAfterALostResponse(t *testing.T) {
	stallTest(t, func(t *testing.T, w *kit.Env, _ *kit.LogRecorder, opts []persistence.Option) {
		network := w.NewNetwork()
		m := w.Handle(advanceAll(ignoreRecord), nil, append(opts, persistence.Kafka(network.Opt()), persistence.CommitInterval(time.Second))...).Module
		awaitReady(w, m)

		network.SetRoundTrip(700 * time.Millisecond) // every commit has a new offset
		lost := network.Next(kmsg.EndTxn, kit.LoseReply)
		trickle(w)
		lost.Await()
		requireNoStall(t, m, 40*time.Second)
	})
}

// The stall is reported only once the call has used up its allowance, which takes minutes.
func TestAPauseAtTheLimitOnDeletionsIsLoggedImmediately(t *testing.T) {
	if testing.Short() {
		t.Skip("half a million events are too slow for the race detector")
	}
	const message = "the keys that were deleted since it began have reached their limit"
	withQueryService(t, 1, func(s *queryService) {
		s.Ctx = context.Background()
		events := []*kgo.Record{{Topic: s.Input, Key: []byte("stuck")}}
		for i := range 500_000 {
			events = append(events, &kgo.Record{Topic: s.Input, Key: fmt.Append(nil, i)})
		}
		require.NoError(s, s.Client().ProduceSync(s.Ctx, events...).FirstErr())

		release := make(chan struct{})
		defer close(release)
		s.spec.Workers = 2
		s.spec.Fold = func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
			if string(r.Key) == "stuck" {
				<-release
			}
			k.Emit(&kgo.Record{Topic: "out"})
			k.Delete()
			return nil
		}
		s.restart(1)

		time.Sleep(2 * time.Minute)
		require.Len(s, s.log.Lines("WARN", message, "stuck\\\""), 1)
	})
}
