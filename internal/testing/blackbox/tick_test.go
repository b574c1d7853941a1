package blackbox

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests when Module.OnTick runs its function, and what commits. The virtual clock begins on January 1 at 00:00.

// onTick holds the arguments of Module.OnTick.
type onTick struct {
	every time.Duration
	fn    processFunc
}

// withTicks is startSequential for a module with ticks.
func withTicks(ticks ...onTick) startFunc {
	method := func(m *persistence.Module, ctx context.Context, fn func(*kgo.Record) error) error {
		for _, tick := range ticks {
			m.OnTick(tick.every, func(r *kgo.Record) error { return tick.fn(m, r) })
		}
		return m.ProcessSequentially(ctx, fn)
	}
	return func(w *kit.Env, process processFunc, opts ...persistence.Option) *processor {
		return startWith(w, method, process, opts...)
	}
}

// announce returns a tick that emits its name and its time.
func announce(name string, every time.Duration) onTick {
	return onTick{every, func(m *persistence.Module, tick *kgo.Record) error {
		return emitText(m, tick, name+" "+tick.Timestamp.UTC().Format("Jan 2 15:04"))
	}}
}

func echoValue(m *persistence.Module, r *kgo.Record) error { return emitText(m, r, string(r.Value)) }

func doNothing(*persistence.Module, *kgo.Record) error { return nil }

func produceAt(w *kit.Env, at time.Time, value string) {
	record := &kgo.Record{Topic: w.Input, Key: []byte("k"), Value: []byte(value), Timestamp: at}
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, record).FirstErr())
}

// runFor runs a member for some virtual time, which is the input of the test.
func (start startFunc) runFor(t *testing.T, w *kit.Env, d time.Duration, process processFunc, opts ...persistence.Option) *processor {
	t.Helper()
	p := start(w, process, opts...)
	time.Sleep(d)
	require.NoError(t, p.stop(t))
	return p
}

// sleepUntil lets the virtual clock reach a time after the first midnight.
func sleepUntil(sinceStart time.Duration) {
	time.Sleep(time.Until(time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC).Add(sinceStart)))
}

func TestTicksFollowTheTimestampsOfABacklog(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		december := func(day, seconds int) time.Time { return time.Date(1999, 12, day, 0, 0, seconds, 0, time.UTC) }
		produceAt(w, time.Now().AddDate(1, 0, 0), "future")
		produceAt(w, december(2, 90), "a")
		produceAt(w, time.UnixMilli(-1), "undated")
		produceAt(w, december(2, 120), "b")
		produceAt(w, time.Now().AddDate(1, 0, 0), "future")
		produceAt(w, december(12, 330), "c")
		produceAt(w, december(7, 0), "late")
		produceAt(w, december(12, 331), "d")

		withTicks(announce("sweep", time.Minute), announce("report", 24*time.Hour)).runFor(t, w, 30*time.Second, echoValue)
		require.Equal(t, []string{
			"future", "a", "undated", "sweep Dec 2 00:02", "b", "future",
			"sweep Dec 12 00:00", "report Dec 12 00:00", "sweep Dec 12 00:05", "c", "late", "d",
			"sweep Jan 1 00:00", "report Jan 1 00:00",
		}, outputValues(w))
	})
}

func TestTheFirstTickIsTheNextMultipleEvenIfTheServiceIsDownThen(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		start := withTicks(announce("reset", 10*time.Minute))
		sleepUntil(15 * time.Minute)
		start.runFor(t, w, 30*time.Second, echoValue)
		require.Empty(t, outputValues(w))

		sleepUntil(25 * time.Minute)
		produceAt(w, time.Now(), "a")
		start.run(t, w, 1, echoValue)
		require.Equal(t, []string{"reset Jan 1 00:20", "a"}, outputValues(w))
	})
}

func TestANewTickDoesNotRunForAMultipleThatRecordsHavePassed(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		daily := announce("report", 24*time.Hour)
		produceAt(w, time.Now(), "a")
		sleepUntil(15 * time.Minute)
		produceAt(w, time.Now(), "b")
		withTicks(daily).run(t, w, 2, echoValue)

		withTicks(daily, announce("reset", 10*time.Minute)).runFor(t, w, 6*time.Minute, echoValue)
		require.Equal(t, []string{"a", "b", "reset Jan 1 00:20"}, outputValues(w))
	})
}

func TestAFailedTickRepeatsNoOtherTickOfItsTime(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		first, second := announce("first", time.Minute), announce("second", time.Minute)
		failing := onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
			return errors.Join(second.fn(m, tick), errInjected)
		}}

		sleepUntil(30 * time.Second)
		require.ErrorIs(t, withTicks(first, failing)(w, echoValue).result(t), errInjected)
		withTicks(first, second).runFor(t, w, 20*time.Second, echoValue)
		withTicks(first, second).runFor(t, w, 20*time.Second, echoValue)
		require.Equal(t, []string{"first Jan 1 00:01", "second Jan 1 00:01"}, outputValues(w))
	})
}

func TestAQuietPartitionTicksPromptlyAndWithoutTransactions(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		addSecondInput(w)
		network := w.NewNetwork()
		var delays []time.Duration
		p := withTicks(onTick{10 * time.Second, func(m *persistence.Module, tick *kgo.Record) error {
			delays = append(delays, time.Since(tick.Timestamp))
			_, err := scanKeys(m, tick, "", nil)
			return err
		}})(w, doNothing, persistence.Kafka(network.Opt()))

		sleepUntil(9 * time.Second)
		from := network.Mark()
		sleepUntil(65 * time.Second)
		require.Zero(t, network.Count(from, kmsg.EndTxn))

		require.NoError(t, p.stop(t))
		require.Len(t, delays, 6)
		require.Less(t, slices.Max(delays), 100*time.Millisecond)

		// The stop has saved the time, or a repartition would take it back.
		committed, _ := format.ParseMetadata(w.Committed(0).Metadata)
		require.Equal(t, "00:01:00", time.UnixMilli(committed.Ticks.Time).UTC().Format(time.TimeOnly))
	})
}

func TestATickWaitsForTheRecordsOfAnOpenTransaction(t *testing.T) {
	for end, want := range map[kgo.TransactionEndTry][]string{
		kgo.TryCommit: {"payment", "tick Jan 1 00:01", "tick Jan 1 00:02"},
		kgo.TryAbort:  {"tick Jan 1 00:01", "tick Jan 1 00:02"},
	} {
		t.Run(fmt.Sprint(end), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				p := withTicks(announce("tick", time.Minute))(w, echoValue)
				payer := w.Client(kgo.TransactionalID("payer"), kgo.TransactionTimeout(5*time.Minute))
				sleepUntil(30 * time.Second)
				require.NoError(t, payer.BeginTransaction())
				require.NoError(t, payer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Value: []byte("payment")}).FirstErr())

				sleepUntil(150 * time.Second)
				require.Empty(t, outputValues(w))
				require.NoError(t, payer.EndTransaction(w.Ctx, end))
				w.Eventually("the ticks have run", func() bool { return len(outputValues(w)) == len(want) })
				require.Equal(t, want, outputValues(w))
				require.NoError(t, p.stop(t))
			})
		})
	}
}

func TestATickDoesNotWaitForAPollOfSlowCallsWithOldTimestamps(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		p := withTicks(announce("tick", time.Minute))(w, func(m *persistence.Module, r *kgo.Record) error {
			time.Sleep(20 * time.Second) // a slow call
			return echoValue(m, r)
		})
		old := time.Now()
		sleepUntil(50 * time.Second)
		produceAt(w, old, "a")
		sleepUntil(65 * time.Second)
		produceAt(w, old, "b")
		produceAt(w, old, "c")

		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 3 })
		require.NoError(t, p.stop(t))
		require.Equal(t, []string{"a", "tick Jan 1 00:01", "b", "c"}, outputValues(w))
	})
}

func TestNoTickIsLeftOutBecauseItIsSlow(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		const records = 10
		for i := range records {
			produceAt(w, time.Now().Add(time.Duration(i-records)*time.Second), "r")
		}

		slow := onTick{time.Second, func(m *persistence.Module, tick *kgo.Record) error {
			time.Sleep(3 * time.Second)
			return emitText(m, tick, "|")
		}}
		withTicks(slow).run(t, w, records, echoValue)
		require.Regexp(t, `^(r\|){9}r`, strings.Join(outputValues(w), ""))
	})
}

func TestAShortTickCatchesUpBeforeALongOneThatWasRegisteredFirst(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceAt(w, time.Date(1999, 12, 31, 23, 50, 0, 0, time.UTC), "a")
		withTicks(announce("report", 24*time.Hour), announce("sweep", time.Minute)).runFor(t, w, 30*time.Second, echoValue)
		require.Equal(t, []string{"a", "sweep Dec 31 23:59", "report Jan 1 00:00", "sweep Jan 1 00:00"}, outputValues(w))
	})
}

// The record with the wrong clock is at each position around the end of a poll.
func TestOneWrongClockMovesNoTick(t *testing.T) {
	at := func(minute int) time.Time { return time.Date(1999, 12, 31, 10, minute, 0, 0, time.UTC) }
	for _, c := range []struct {
		name    string
		minutes []int
		want    string
	}{
		{"fast", []int{45, 21, 22, 35}, "45 21 22 tick 35"},
		{"slow", []int{35, 5, 36, 37}, "tick 35 5 36 37"},
	} {
		for _, earlier := range []int{253, 254, 255} {
			t.Run(fmt.Sprint(c.name, " after ", earlier), func(t *testing.T) {
				processTest(t, 1, func(t *testing.T, w *kit.Env) {
					var records []*kgo.Record
					for _, minute := range append(slices.Repeat([]int{20}, earlier), c.minutes...) {
						records = append(records, &kgo.Record{Topic: w.Input, Value: fmt.Append(nil, minute), Timestamp: at(minute)})
					}
					require.NoError(t, w.Admin.ProduceSync(w.Ctx, records...).FirstErr())

					tick := onTick{30 * time.Minute, func(m *persistence.Module, r *kgo.Record) error { return emitText(m, r, "tick") }}
					withTicks(tick).run(t, w, int64(len(records)), echoValue)
					require.Equal(t, c.want, strings.Join(outputValues(w)[earlier:][:5], " "))
				})
			})
		}
	}
}

const sweptStates = 1000

// smallTransactions holds about a tenth of a sweep.
var smallTransactions = persistence.MaxBytesPerTransaction(20_000)

func storeStatesToSweep(t *testing.T, w *kit.Env, opts ...persistence.Option) {
	produceKeys(w, 0, distinctKeys(sweptStates))
	runSequentially(t, w, sweptStates, countRecord, opts...)
}

// sweep returns a tick that emits and deletes each state, after it has called visit.
func sweep(visit func()) onTick {
	return onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
		_, err := scanKeys(m, tick, "k", func(key string) error {
			visit()
			return errors.Join(emitText(m, tick, key), deleteState(m, tick, key))
		})
		return err
	}}
}

func TestAnInterruptedSweepIsFinishedBeforeTheNextRecord(t *testing.T) {
	tier.Race(t)
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		opts := append(storage, smallTransactions)
		storeStatesToSweep(t, w, opts...)

		var visits atomic.Int64
		start := withTicks(announce("before", time.Minute), sweep(func() {
			visits.Add(1)
			time.Sleep(time.Millisecond) // lets the test stop the member in the middle
		}), announce("after", time.Minute))

		sleepUntil(30 * time.Second)
		p := start(w, echoValue, opts...)
		w.Eventually("the sweep has begun", func() bool { return visits.Load() > sweptStates+sweptStates/4 }) // after its rehearsal
		require.NoError(t, p.stop(t))
		require.NotEmpty(t, w.Values(0))
		require.Less(t, len(w.Values(0)), sweptStates)

		produceAt(w, time.Now().Add(-time.Hour), "late")
		p = start.run(t, w, sweptStates+1, echoValue, opts...)

		outputs := outputValues(w)
		require.Equal(t, "before Jan 1 00:01", outputs[0])
		require.Equal(t, slices.Sorted(strings.FieldsSeq(distinctKeys(sweptStates))), outputs[1:sweptStates+1])
		require.Equal(t, []string{"after Jan 1 00:01", "late"}, outputs[sweptStates+1:])
		require.Empty(t, w.Values(0))
		require.Empty(t, p.log.Lines("level=WARN", "tick"))
	})
}

// moveStates puts another prefix before the keys that have a prefix.
func moveStates(m *persistence.Module, tick *kgo.Record, prefix, added string) error {
	_, err := scanKeys(m, tick, prefix, func(key string) error {
		return errors.Join(setText(m, tick, added+key, "1"), deleteState(m, tick, key))
	})
	return err
}

func TestAnOversizedTickThatARepeatWouldApplyTwiceFailsWithoutEffect(t *testing.T) {
	tier.Long(t)
	for name, fn := range map[string]processFunc{
		"it keeps the states": func(m *persistence.Module, tick *kgo.Record) error {
			_, err := scanKeys(m, tick, "", func(key string) error { return increment(m, tick, key) })
			return err
		},
		"it writes before its scan": func(m *persistence.Module, tick *kgo.Record) error {
			return errors.Join(emitText(m, tick, "begun"), sweep(func() {}).fn(m, tick))
		},
		"it moves states to the prefix of an earlier scan": func(m *persistence.Module, tick *kgo.Record) error {
			_, expiryErr := scanKeys(m, tick, "old/", func(key string) error { return deleteState(m, tick, key) })
			return errors.Join(expiryErr, moveStates(m, tick, "k", "old/"))
		},
		"it deletes what an earlier scan has counted": func(m *persistence.Module, tick *kgo.Record) error {
			_, countErr := scanKeys(m, tick, "k", nil)
			return errors.Join(countErr, sweep(func() {}).fn(m, tick))
		},
		"it moves states behind its scan": func(m *persistence.Module, tick *kgo.Record) error { return moveStates(m, tick, "", "archive/") },
		"it sends a total after its scan": reportTotal(func() {}).fn,
		"it deletes in an inner scan": func(m *persistence.Module, tick *kgo.Record) error {
			_, err := scanKeys(m, tick, "", func(string) error { return sweep(func() {}).fn(m, tick) })
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				const states = 6000 // their writes exceed the budget
				produceKeys(w, 0, distinctKeys(states))
				runSequentially(t, w, states, countRecord)
				before := w.Values(0)

				sleepUntil(30 * time.Second)
				err := withTicks(onTick{time.Minute, fn})(w, doNothing, smallTransactions, persistence.MemoryBudget(1<<20)).result(t)
				require.ErrorContains(t, err, "let the tick commit in parts")
				require.Equal(t, before, w.Values(0))
				require.Empty(t, outputValues(w))
			})
		})
	}
}

// reportTotal returns a tick that deletes each state after it has called visit, and then emits their number.
func reportTotal(visit func()) onTick {
	return onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
		keys, err := scanKeys(m, tick, "", func(key string) error {
			visit()
			return deleteState(m, tick, key)
		})
		if err != nil || len(keys) == 0 {
			return err
		}
		return emitText(m, tick, strconv.Itoa(len(keys)))
	}}
}

func TestATotalAfterALargeScanIsRightAfterACrash(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		opts := append(storage, smallTransactions)
		storeStatesToSweep(t, w, opts...)

		var visits atomic.Int64
		start := withTicks(reportTotal(func() {
			if isAfterRehearsal := visits.Add(1) == sweptStates*3/2; isAfterRehearsal {
				panic(errInjected)
			}
		}))
		sleepUntil(30 * time.Second)
		require.ErrorContains(t, start(w, doNothing, opts...).result(t), errInjected.Error())
		require.Len(t, w.Values(0), sweptStates)

		start.runFor(t, w, 40*time.Second, doNothing, opts...)
		require.Equal(t, []string{strconv.Itoa(sweptStates)}, outputValues(w))
		require.Empty(t, w.Values(0))
	})
}

func TestATickThatReadsAfterItsLargeScanCommitsAsOne(t *testing.T) {
	for name, isSwept := range map[string]func(m *persistence.Module, tick *kgo.Record) bool{
		"Recover": func(m *persistence.Module, tick *kgo.Record) bool { return textOf(m, tick, "k0") == "" },
		"Scan": func(m *persistence.Module, tick *kgo.Record) bool {
			left, _ := scanKeys(m, tick, "k", nil)
			return len(left) == 0
		},
		"a panic": func(m *persistence.Module, tick *kgo.Record) bool {
			if textOf(m, tick, "k0") != "" {
				panic("only a rehearsal gets here")
			}
			return true
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				storeStatesToSweep(t, w)
				var isWhole atomic.Bool
				trace := persistence.Trace{Transaction: func(info persistence.TransactionInfo) {
					if info.Records > 2*sweptStates {
						isWhole.Store(true)
					}
				}}

				report := onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
					if err := sweep(func() {}).fn(m, tick); err != nil || !isSwept(m, tick) {
						return err
					}
					return emitText(m, tick, "done")
				}}
				withTicks(report).runFor(t, w, 70*time.Second, doNothing, smallTransactions, persistence.WithTrace(trace))
				require.True(t, isWhole.Load())
				require.Equal(t, []string{"done"}, outputValues(w)[sweptStates:])
			})
		})
	}
}

func TestTicksThatRewriteMoreThanATransactionTakeTurns(t *testing.T) {
	processTest(t, 3, func(t *testing.T, w *kit.Env) {
		for partition := range int32(3) {
			produceKeys(w, partition, distinctKeys(sweptStates))
		}

		var large atomic.Int32
		rewrite := onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
			_, err := scanKeys(m, tick, "", func(key string) error { return increment(m, tick, key) })
			assert.EqualValues(t, 1, large.Add(1))
			time.Sleep(time.Second) // gives the other partitions time to get here
			large.Add(-1)
			return err
		}}
		withTicks(rewrite).runFor(t, w, 90*time.Second, countRecord, smallTransactions, persistence.InputPartitioner(persistence.AnyPartition))

		for partition := range int32(3) {
			require.Equal(t, slices.Repeat([]string{"2"}, sweptStates), slices.Collect(maps.Values(w.Values(partition))))
		}
	})
}

// With Accept, the records are redelivered, and only the states show that they have taken effect.
func TestTicksDoNotRepeatForTheRecordsOfAReplay(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		secondary := addSecondInput(w)
		var seenTicks atomic.Int64
		start := withTicks(onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
			seenTicks.Add(1)
			state, _, err := m.Recover(tick.Context, []byte("total"))
			assert.False(t, state.Contains(tick))
			return errors.Join(err, m.Write(tick.Context, state.Update(tick, append(state.Value, '|'))))
		}})
		appendValue := func(m *persistence.Module, r *kgo.Record) error {
			return setText(m, r, "total", textOf(m, r, "total")+string(r.Value))
		}

		produceCommands(w, w.Input, "ann a")
		produceCommands(w, secondary, "bob b")
		sleepUntil(70 * time.Second)
		produceCommands(w, w.Input, "cy c")
		sleepUntil(130 * time.Second)
		start.runFor(t, w, 10*time.Second, appendValue)
		require.Equal(t, "ab|c|", w.Values(0)["total"])

		rewindToStart(w)
		start.runFor(t, w, 10*time.Second, appendValue, persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept))
		require.Equal(t, "ab|c|", w.Values(0)["total"])
		require.EqualValues(t, 2, seenTicks.Load())

		rewindToStart(w)
		start.runFor(t, w, 10*time.Second, appendValue, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))
		require.Equal(t, "ab|c|", w.Values(0)["total"], "a rebuild repeats the ticks with the records")
	})
}

func TestNoTickRunsBeforeARecordThatAnEarlierOwnerHasLeftHalfDone(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		start := withTicks(announce("tick", time.Minute))
		produceKeys(w, 0, "a")
		sleepUntil(70 * time.Second)
		produceKeys(w, 0, "b")
		leaveLists(t, w, "BB")
		storeState(w, "a", "1", "=0,-1")
		storeState(w, "b", "1", "=1,-1")

		start.runFor(t, w, time.Minute, func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(countRecord(m, r), echoValue(m, r))
		})
		require.Equal(t, []string{"a", "b", "tick Jan 1 00:02"}, outputValues(w))
	})
}

func TestMistakesWithTicksAreRefused(t *testing.T) {
	registerFor := func(method processMethod, every time.Duration, fn func(*kgo.Record) error) processMethod {
		return func(m *persistence.Module, ctx context.Context, process func(*kgo.Record) error) error {
			m.OnTick(every, fn)
			return method(m, ctx, process)
		}
	}
	sequentially := (*persistence.Module).ProcessSequentially
	run := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
		return m.Run(ctx, func(context.Context, *persistence.Partition) error { return errInjected })
	}
	tick := func(*kgo.Record) error { return nil }

	for want, method := range map[string]processMethod{
		"the interval is 60ns":   registerFor(sequentially, 60, tick),
		"the interval is 0s":     registerFor(sequentially, 0, tick),
		"a function is required": registerFor(sequentially, time.Second, nil),
		"ProcessAtomically: OnTick works only with ProcessSequentially": registerFor((*persistence.Module).ProcessAtomically, time.Second, tick),
		"Run: OnTick works only with ProcessSequentially":               registerFor(run, time.Second, tick),
		"OnTick was called after the module had started": func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
			return m.ProcessSequentially(ctx, func(*kgo.Record) error {
				m.OnTick(time.Second, tick)
				return nil
			})
		},
		"a tick or an expiry is no input record": func(m *persistence.Module, ctx context.Context, process func(*kgo.Record) error) error {
			m.OnTick(time.Second, func(tick *kgo.Record) error { return m.DeadLetter(tick, "out", errInjected) })
			return m.ProcessSequentially(ctx, process)
		},
	} {
		t.Run(want, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a")
				require.ErrorContains(t, startWith(w, method, doNothing).result(t), want)
			})
		})
	}
}

func TestRemovingAFailingTickRepeatsNoOtherTick(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		report := announce("report", time.Minute)
		failing := onTick{time.Minute, func(*persistence.Module, *kgo.Record) error { return errInjected }}
		sleepUntil(30 * time.Second)
		require.ErrorIs(t, withTicks(report, failing)(w, echoValue).result(t), errInjected)
		withTicks(report).runFor(t, w, 20*time.Second, echoValue)
		require.Equal(t, []string{"report Jan 1 00:01"}, outputValues(w))
	})
}

func TestADeployThatAddsATickReportsTheInterruptedSweepAndLeavesItToTheNextTick(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		storeStatesToSweep(t, w)
		var visits atomic.Int64
		slowSweep := sweep(func() { visits.Add(1); time.Sleep(time.Millisecond) })
		sleepUntil(30 * time.Second)
		p := withTicks(slowSweep)(w, doNothing, smallTransactions)
		w.Eventually("the sweep has begun", func() bool { return visits.Load() > sweptStates+sweptStates/4 }) // after its rehearsal
		require.NoError(t, p.stop(t))
		require.NotEmpty(t, w.Values(0))

		p = withTicks(slowSweep, announce("new", time.Minute)).runFor(t, w, 80*time.Second, doNothing, smallTransactions)
		require.Len(t, p.log.Lines("level=WARN", "the previous owner had other ticks"), 1)
		require.Empty(t, w.Values(0))
		require.Equal(t, []string{"new Jan 1 00:02"}, outputValues(w)[sweptStates:])
	})
}

func TestAFutureTimestampIsIgnoredByADailyTick(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceAt(w, time.Now().Add(-14*time.Hour), "a")
		produceAt(w, time.Now().Add(20*time.Hour), "future")
		produceAt(w, time.Now().Add(-13*time.Hour), "b")
		withTicks(announce("report", 24*time.Hour)).runFor(t, w, 30*time.Second, echoValue)
		require.Equal(t, []string{"a", "future", "b", "report Jan 1 00:00"}, outputValues(w))
	})
}

func TestTicksOnAnInputWithoutRecordsToRead(t *testing.T) {
	for _, name := range []string{"expired", "atEnd", "secondExpired", "afterMilli"} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				var opts []persistence.Option
				switch name {
				case "expired":
					produceKeys(w, 0, "a b c")
					w.DeleteRecords(w.Input, 0, 3)
				case "atEnd":
					produceKeys(w, 0, "a b c")
					opts = append(opts, persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd())))
				case "afterMilli":
					produceKeys(w, 0, "a b c")
					opts = append(opts, persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AfterMilli(time.Now().UnixMilli()+5))))
				case "secondExpired":
					second := addSecondInput(w)
					produceCommands(w, second, "a a", "b b")
					w.DeleteRecords(second, 0, 2)
				}
				sleepUntil(30 * time.Second)
				start := withTicks(onTick{time.Minute, func(m *persistence.Module, tick *kgo.Record) error {
					return errors.Join(increment(m, tick, "n"), announce("tick", time.Minute).fn(m, tick))
				}})
				start.runFor(t, w, 40*time.Second, doNothing, opts...)
				start.runFor(t, w, 60*time.Second, doNothing, opts...)
				require.Equal(t, []string{"tick Jan 1 00:01", "tick Jan 1 00:02"}, outputValues(w))
				require.Equal(t, "2", w.Values(0)["n"])
			})
		})
	}
}

func TestARecordOfOneInputStartsNoTickWhileAnotherHasAnOpenTransaction(t *testing.T) {
	for _, mergeWait := range []time.Duration{time.Millisecond, time.Second} {
		t.Run(mergeWait.String(), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				payments := addSecondInput(w)
				p := withTicks(announce("tick", time.Minute))(w, echoValue, persistence.MergeWait(mergeWait))

				payer := w.Client(kgo.TransactionalID("payer"), kgo.TransactionTimeout(5*time.Minute))
				sleepUntil(59 * time.Second)
				require.NoError(t, payer.BeginTransaction())
				require.NoError(t, payer.ProduceSync(w.Ctx, &kgo.Record{Topic: payments, Value: []byte("payment")}).FirstErr())
				sleepUntil(61 * time.Second)
				produceAt(w, time.Now(), "order")
				sleepUntil(65 * time.Second)
				require.NoError(t, payer.EndTransaction(w.Ctx, kgo.TryCommit))

				w.Eventually("all is done", func() bool { return len(outputValues(w)) == 3 })
				require.NoError(t, p.stop(t))
				require.Equal(t, []string{"order", "payment", "tick Jan 1 00:01"}, outputValues(w))
			})
		})
	}
}

func TestTicksThatReturnAfterARollbackNeitherRunImmediatelyNorRepeat(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		start := withTicks(announce("reset", 10*time.Minute))
		sleepUntil(9 * time.Minute)
		start.runFor(t, w, 2*time.Minute, doNothing)

		startFunc(startSequential).runFor(t, w, 10*time.Second, doNothing)
		produceAt(w, time.Now().Add(-time.Hour), "old")
		start.runFor(t, w, time.Minute, doNothing)
		require.Equal(t, []string{"reset Jan 1 00:10"}, outputValues(w))

		startFunc(startSequential).runFor(t, w, 12*time.Minute, doNothing)
		start.runFor(t, w, 7*time.Minute, doNothing)
		require.Equal(t, []string{"reset Jan 1 00:10", "reset Jan 1 00:30"}, outputValues(w))
	})
}

func TestNoTickOvertakesTheRecordsThatWaitBehindAFutureTimestampInAnotherInput(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		payments := addSecondInput(w)
		pay := func(at time.Time, value string) {
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: payments, Timestamp: at, Value: []byte(value)}).FirstErr())
		}
		produceAt(w, time.Now(), "order")
		pay(time.Now().Add(time.Hour), "future")
		pay(time.Now().Add(time.Second), "payment")
		sleepUntil(70 * time.Second)
		produceAt(w, time.Now(), "later order")

		withTicks(announce("tick", time.Minute)).runFor(t, w, time.Minute, echoValue)
		require.Equal(t, []string{"order", "later order", "future", "payment", "tick Jan 1 00:01", "tick Jan 1 00:02"}, outputValues(w))
	})
}
