package blackbox

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests when Module.ProcessAtomically starts its calls, and how they end.

func TestProcessAtomicallyPassesAKeyInOrderAndOtherRecordsAtOnce(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a a b - - a")
		proceed := make(chan struct{})
		var calls callLog
		p := startAtomic(w, calls.around(func(*persistence.Module, *kgo.Record) error {
			<-proceed
			return nil
		}))

		time.Sleep(10 * time.Second)
		require.ElementsMatch(t, []int64{0, 2, 3, 4}, calls.began())
		require.Zero(t, w.Committed(0).Offset)

		close(proceed)
		time.Sleep(time.Second)
		require.Equal(t, []int64{1, 5}, calls.began()[4:])
		require.EqualValues(t, 6, w.Committed(0).Offset)
		require.NoError(t, p.stop(t))
	})
}

func TestTheWritesOfAtomicCallsShareTransactions(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, distinctKeys(1000))
		network := w.NewNetwork()
		network.SetRoundTrip(2 * time.Millisecond)
		p := startAtomic(w, countRecord, persistence.Kafka(network.Opt()))

		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 1000 })
		require.Less(t, network.Count(0, kmsg.EndTxn), 10)
		require.Len(t, w.Values(0), 1000)
		require.NoError(t, p.stop(t))
	})
}

func TestAFailedCallEndsTheLoopBeforeTheNextRecordOfItsKey(t *testing.T) {
	for name, c := range map[string]struct {
		fail func() error
		want string
	}{
		"an error":                     {func() error { return errors.New("no such customer") }, "no such customer"},
		"a panic":                      {func() error { panic("a bug") }, "panic: a bug"},
		"Goexit":                       {func() error { runtime.Goexit(); return nil }, "Goexit"},
		"ErrNotOwned of another owner": {func() error { return persistence.ErrNotOwned }, "still owned"},
		"a cancellation of its own":    {func() error { return context.Canceled }, "context canceled"},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a a b a")
				var calls callLog
				p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
					if r.Offset == 1 {
						time.Sleep(time.Second)
						return c.fail()
					}
					return countRecord(m, r)
				}))

				err := p.result(t)
				require.ErrorContains(t, err, `the call for key "a" at offset 1 of partition 0`)
				require.ErrorContains(t, err, c.want)
				require.ElementsMatch(t, []int64{0, 1, 2}, calls.began())
				require.Equal(t, map[string]string{"a": "1"}, w.Values(0))
				require.EqualValues(t, 1, w.Committed(0).Offset)
			})
		})
	}
}

func TestALoopReturnsAFailureDuringItsStop(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		failure := errors.New("too late")
		p := start(w, func(_ *persistence.Module, r *kgo.Record) error {
			<-persistence.Revoked(r.Context)
			return failure
		})

		time.Sleep(10 * time.Second)
		require.ErrorIs(t, p.stop(t), failure)
	})
}

func TestACallMayEndWithTheContextOfItsLoop(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a a")
		stopping := w.Copy()
		ctx, stop := context.WithCancel(w.Ctx)
		stopping.Ctx = ctx
		var calls callLog
		p := start(stopping, calls.around(func(*persistence.Module, *kgo.Record) error {
			<-ctx.Done()
			return fmt.Errorf("calling a service: %w", ctx.Err())
		}))

		time.Sleep(10 * time.Second)
		stop()
		require.NoError(t, p.result(t))
		require.Equal(t, []int64{0}, calls.began())
		require.Zero(t, w.Committed(0).Offset)
	})
}

func TestACallMayEndWithTheReasonOfTheRelease(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		p := start(w, func(_ *persistence.Module, r *kgo.Record) error {
			<-persistence.Revoked(r.Context)
			return persistence.ErrClosed
		})

		time.Sleep(10 * time.Second)
		require.NoError(t, p.stop(t))
		require.Zero(t, w.Committed(0).Offset)
	})
}

func TestAStopFinishesTheRecordsThatOthersHaveOvertaken(t *testing.T) {
	for name, c := range map[string]struct {
		callTime  time.Duration
		committed int64
	}{
		"in time":                    {time.Second, 4},
		"until a quarter of timeout": {4 * time.Second, 2},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a a a b a a")
				var calls callLog
				p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
					defer time.Sleep(c.callTime)
					return countOwnKey(m, r)
				}))

				w.Eventually("two calls run", func() bool { return len(calls.began()) == 2 })
				time.Sleep(c.callTime / 10) // a stop would cancel their recovery
				require.NoError(t, p.stop(t))
				require.Equal(t, c.committed, w.Committed(0).Offset)

				runAtomically(t, w, 6, countOwnKey)
				require.Equal(t, map[string]string{"a": "5", "b": "1"}, w.Values(0))
			})
		})
	}
}

func TestRecoverWithoutAKeyFailsWithARemedy(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "-")
		require.ErrorContains(t, start(w, countRecord).result(t), "skip records without a key")
	})
}

func TestALoopRunsOnlyOnce(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		p := startAtomic(w, countRecord)
		time.Sleep(time.Second)
		ignore := func(*kgo.Record) error { return nil }

		require.ErrorContains(t, p.ProcessAtomically(w.Ctx, nil), "a function is required")
		require.ErrorContains(t, p.ProcessAtomically(w.Ctx, ignore), "a Module runs only once")
		require.ErrorContains(t, p.ProcessSequentially(w.Ctx, ignore), "a Module runs only once")
		require.NoError(t, p.Close(w.Ctx))
		require.NoError(t, p.result(t))

		_, err := persistence.New(w.Options(nil, persistence.MaxConcurrentCalls(0))...)
		require.ErrorContains(t, err, "MaxConcurrentCalls 0: must be at least 1")
	})
}

func TestMaxConcurrentCallsLimitsTheMember(t *testing.T) {
	for _, limit := range []int{1, 3, 20} {
		t.Run(strconv.Itoa(limit), func(t *testing.T) {
			processTest(t, 4, func(t *testing.T, w *kit.Env) {
				var calls callLog
				p := startAtomic(w, calls.around(func(*persistence.Module, *kgo.Record) error {
					time.Sleep(100 * time.Millisecond)
					return nil
				}), persistence.MaxConcurrentCalls(limit))

				time.Sleep(10 * time.Second)
				for partition := range int32(4) {
					produceKeys(w, partition, distinctKeys(50))
				}
				time.Sleep(30 * time.Second)
				require.Len(t, calls.began(), 200)
				require.Equal(t, limit, calls.mostAtOnce())
				require.NoError(t, p.stop(t))
			})
		})
	}
}

func TestOneCallAtATimeTakesAPartitionInOrder(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a a b c a b")
		var calls callLog
		p := startAtomic(w, calls.around(countRecord), persistence.MaxConcurrentCalls(1))

		time.Sleep(10 * time.Second)
		require.Equal(t, []int64{0, 1, 2, 3, 4, 5}, calls.began())
		require.NoError(t, p.stop(t))
	})
}

func TestASlowKeyTakesOnlyOneOfTheCalls(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, strings.Repeat("slow ", 100)+distinctKeys(100))
		var calls callLog
		p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "slow" {
				<-persistence.Revoked(r.Context)
				return persistence.ErrNotOwned
			}
			return countRecord(m, r)
		}), persistence.MaxConcurrentCalls(2))

		time.Sleep(10 * time.Second)
		require.Len(t, calls.began(), 1+100)
		require.NoError(t, p.stop(t))
	})
}

func TestASickPartitionLeavesCallsToTheOthers(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		const limit = 10
		var healthy callLog
		copySlowly := healthy.around(func(m *persistence.Module, event *kgo.Record) error {
			time.Sleep(100 * time.Millisecond)
			return copyOnce(m, event)
		})
		s := c.start(func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessAtomically(ctx, func(event *kgo.Record) error {
				if event.Partition == 0 {
					return copySlowly(m, event)
				}
				return copyOnce(m, event)
			})
		}, persistence.MaxConcurrentCalls(limit), persistence.HandlerTimeout(10*time.Second, persistence.EndRun))

		heal := c.answer(kerr.NotEnoughReplicas, outputOf(1), kmsg.Produce)
		produceKeys(c.Env, 1, distinctKeys(100))
		c.sent[1] = 100

		// The sick partition is released and taken over again in this time, and its calls wait for longer than HandlerTimeout.
		for range 10 {
			time.Sleep(15 * time.Second)
			produceKeys(c.Env, 0, distinctKeys(20))
			c.sent[0] += 20
			time.Sleep(2 * time.Second)
			require.Len(c, c.Read(outputOf(0), 0), c.sent[0])
		}
		require.Equal(c, limit/2, healthy.mostAtOnce())

		heal()
		c.requireCaughtUp(s, 2*time.Minute)
	})
}

func TestProcessAtomicallyKeepsTheRecordsOfAllPartitionsWithinTheBudget(t *testing.T) {
	tier.Long(t)
	const partitions, budgetBytes, records, recordBytes = 16, 4 << 20, 400, 4 << 10
	processTest(t, partitions, func(t *testing.T, w *kit.Env) {
		producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(16<<10), kgo.ProducerBatchCompression(kgo.NoCompression()))
		for i := range partitions * records {
			producer.Produce(w.Ctx, &kgo.Record{Topic: w.Input, Partition: int32(i % partitions), Value: make([]byte, recordBytes)}, nil)
		}
		require.NoError(t, producer.Flush(w.Ctx))

		// Records without a key all start at once, so the calls count the records in memory.
		proceed := make(chan struct{})
		var calls callLog
		memory := budget.New(budgetBytes)
		p := startAtomic(w, calls.around(func(*persistence.Module, *kgo.Record) error {
			<-proceed
			return nil
		}), partitionapi.BudgetOption(memory))

		time.Sleep(time.Minute)
		assert.Less(t, len(calls.began())*recordBytes, budgetBytes)

		close(proceed)
		w.Eventually("all records are processed", func() bool { return len(calls.began()) == partitions*records })
		require.NoError(t, p.stop(t))
		require.Zero(t, memory.Work.Used())
	})
}

func TestAHangingCallIsReportedWithItsKey(t *testing.T) {
	for name, c := range map[string]struct {
		opts    []persistence.Option
		after   time.Duration
		message string
	}{
		"by default":          {nil, 7 * time.Minute, "the partition is stalled"},
		"with HandlerTimeout": {[]persistence.Option{persistence.HandlerTimeout(10*time.Second, persistence.Report)}, 20 * time.Second, "the handler is stuck"},
	} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "a hangs b")
				proceed := make(chan struct{})
				defer close(proceed)
				p := start(w, func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Key) == "hangs" {
						<-proceed
					}
					return countRecord(m, r)
				}, append(c.opts, persistence.CommitInterval(5*time.Second))...)

				time.Sleep(c.after)
				const call = `the call for key "hangs" at offset 1 of partition 0`
				require.Len(t, p.log.Lines(c.message, `key \"hangs\" at offset 1`), 1, "%s", &p.log)
				require.Contains(t, p.Health().Partitions[0].SlowCall.Doing, call)

				began := time.Now()
				require.ErrorContains(t, p.stop(t), call)
				require.Less(t, time.Since(began), 30*time.Second)
			})
		})
	}
}

func TestAKeyWaitsForItsCallFromAnEarlierOwnership(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b")
		proceed := make(chan struct{})
		var callsOfA, callsOfB atomic.Int32
		p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "a" && callsOfA.Add(1) == 1 {
				<-proceed
			}
			if string(r.Key) == "b" {
				callsOfB.Add(1)
			}
			return countRecord(m, r)
		}, persistence.Kafka(eagerBalancer...), persistence.RevokeTimeout(time.Second))

		for range 2 {
			time.Sleep(10 * time.Second)
			sealed.Open(p.Module).Client().ForceRebalance()
		}
		time.Sleep(10 * time.Second)
		produceKeys(w, 0, "b")
		time.Sleep(time.Second)
		assert.Len(t, p.log.Lines("partition released"), 2)
		assert.EqualValues(t, 1, callsOfA.Load())
		assert.EqualValues(t, 3+1, callsOfB.Load(), "each ownership calls the other key")
		assert.Empty(t, w.Values(0))

		close(proceed)
		time.Sleep(time.Second)
		require.Equal(t, map[string]string{"a": "1", "b": "2"}, w.Values(0))
		require.NoError(t, p.stop(t))
	})
}

func TestTheNextOwnerAfterALoopRecoversAtItsTakeover(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		first := start(w, countRecord)
		time.Sleep(10 * time.Second)
		require.NoError(t, first.stop(t))

		var recoveries atomic.Int32
		trace := persistence.Trace{RecoveryDone: func(persistence.RecoveryInfo) { recoveries.Add(1) }}
		second := start(w, countRecord, persistence.WithTrace(trace))
		time.Sleep(10 * time.Second)
		require.EqualValues(t, 1, recoveries.Load())
		require.NoError(t, second.Health().Ready())
		require.NoError(t, second.stop(t))
	})
}

// wipingHook clears the values of produced records, as a hook that returns them to a pool may.
type wipingHook struct{}

func (wipingHook) OnProduceRecordUnbuffered(r *kgo.Record, _ error) { clear(r.Value) }

func TestAProduceHookCannotChangeACommittedState(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a a a")
		p := startAtomic(w, countRecord, persistence.Kafka(kgo.WithHooks(wipingHook{})))
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 3 })
		require.NoError(t, p.stop(t))
		require.Equal(t, map[string]string{"a": "3"}, w.Values(0))
	})
}

// Time is virtual, so any pause between two calls is a wait for a timer.
func TestAHotKeyNeverWaitsForACommitInABacklog(t *testing.T) {
	tier.Long(t)
	const records = 20_000
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, strings.Repeat("busy ", records))
		var previous time.Time
		var longestPause time.Duration
		p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset > 0 {
				longestPause = max(longestPause, time.Since(previous))
			}
			time.Sleep(time.Microsecond)
			err := countRecord(m, r)
			previous = time.Now()
			return err
		})

		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
		require.NoError(t, p.stop(t))
		require.Zero(t, longestPause)
	})
}
