package blackbox

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests Module.ProcessAtomically with functions whose authors have read no rules. What it shares with
// Module.ProcessSequentially is tested under both.

// increment adds one to each of the states, in a write of its own, and never asks Contains.
func increment(m *persistence.Module, r *kgo.Record, keys ...string) error {
	for _, key := range keys {
		state, _, err := m.Recover(r.Context, []byte(key))
		if err != nil {
			return err
		}
		if err := m.Write(r.Context, state.Update(r, plusOne(state))); err != nil {
			return err
		}
	}
	return nil
}

func emitOffset(m *persistence.Module, r *kgo.Record) error {
	return m.Apply(r.Context, persistence.Batch{Outputs: offsetOutput(r)})
}

// runAtomically runs a member until it has committed that many records.
func runAtomically(t *testing.T, w *kit.Env, records int64, process processFunc, opts ...persistence.Option) *processor {
	t.Helper()
	return startFunc(startAtomic).run(t, w, records, process, opts...)
}

// delayFirst makes the other records overtake the one at offset 0.
func delayFirst(process processFunc) processFunc {
	return func(m *persistence.Module, r *kgo.Record) error {
		if r.Offset == 0 {
			time.Sleep(time.Second)
		}
		return process(m, r)
	}
}

func TestAnAtomicCallThatFailsCommitsNothing(t *testing.T) {
	for name, c := range map[string]struct {
		process func(m *persistence.Module, r *kgo.Record, fail func() error) error
		states  map[string]string
	}{
		"between two states": {func(m *persistence.Module, r *kgo.Record, fail func() error) error {
			return errors.Join(countRecord(m, r), emitOffset(m, r), fail(), countUnderKeys(m, r, "spent/a"))
		}, map[string]string{"a": "1", "spent/a": "1"}},
		"with Contains on another state": {func(m *persistence.Module, r *kgo.Record, fail func() error) error {
			customer, _, err := m.Recover(r.Context, r.Key)
			if err != nil || customer.Contains(r) {
				return err
			}
			return errors.Join(increment(m, r, "spent/a"), emitOffset(m, r), fail())
		}, map[string]string{"spent/a": "1"}},
		"after Apply and Done": {func(m *persistence.Module, r *kgo.Record, fail func() error) error {
			handle, err := m.Partition(r.Partition)
			if err != nil {
				return err
			}
			return errors.Join(increment(m, r, "n/a"), emitOffset(m, r), handle.Done(r), fail())
		}, map[string]string{"n/a": "1"}},
	} {
		for failure, fail := range map[string]func() error{
			"an error": func() error { time.Sleep(10 * time.Second); return errInjected },
			"a panic":  func() error { time.Sleep(10 * time.Second); panic(errInjected) },
		} {
			t.Run(failure+" "+name, func(t *testing.T) {
				loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
					produceKeys(w, 0, "a")
					p := start(w, func(m *persistence.Module, r *kgo.Record) error { return c.process(m, r, fail) })
					require.ErrorContains(t, p.result(t), errInjected.Error())
					require.Empty(t, w.Values(0))
					require.Empty(t, outputValues(w))

					succeed := func() error { return nil }
					p = start.run(t, w, 1, func(m *persistence.Module, r *kgo.Record) error { return c.process(m, r, succeed) })
					require.Equal(t, c.states, w.Values(0))
					require.Equal(t, []string{"0"}, outputValues(w))
					require.Empty(t, p.log.Lines("level=WARN", "call="))
				})
			})
		}
	}
}

func TestAnAtomicCallReadsItsOwnWrites(t *testing.T) {
	tier.Race(t)
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		start.run(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			read := func(key string) persistence.Snapshot {
				state, found, err := m.Recover(r.Context, []byte(key))
				assert.NoError(t, err)
				assert.Equal(t, state.Value != nil, found)
				return state
			}
			handle, err := m.Partition(r.Partition)
			assert.NoError(t, err)

			var all sync.WaitGroup
			for _, key := range []string{"x/a", "y/a"} {
				all.Go(func() { assert.NoError(t, increment(m, r, key, key)) })
			}
			all.Wait()
			assert.True(t, read("x/a").Contains(r))

			changed := read("unused")
			changed.SourceOffset = r.Offset
			assert.True(t, changed.Contains(r))

			reused := []byte("kept")
			headers := []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}
			assert.NoError(t, handle.Write(r.Context, persistence.Snapshot{Key: []byte("literal/a"), Value: reused, Headers: headers}))
			copy(reused, "lost")
			assert.Equal(t, "kept", string(read("literal/a").Value))
			assert.Equal(t, headers, read("literal/a").Headers)

			assert.NoError(t, handle.Write(context.Background(), read("a").Update(r, []byte{})))
			assert.Equal(t, []byte{}, read("a").Value)
			assert.NoError(t, handle.Write(r.Context, persistence.NewSnapshot(nil, []byte("y/a"), nil)))
			assert.Nil(t, read("y/a").Value)

			assert.Empty(t, w.Values(0), "nothing commits before the return")
			return nil
		})
		require.Equal(t, map[string]string{"a": "", "x/a": "2", "literal/a": "kept"}, w.Values(0))
	})
}

func TestAnAtomicCallRefusesWhatCannotBeRight(t *testing.T) {
	handle := func(m *persistence.Module) *persistence.Partition {
		p, _ := m.Partition(0)
		return p
	}
	for name, c := range map[string]struct {
		refused processFunc
		remedy  string
	}{
		"Through": {func(m *persistence.Module, r *kgo.Record) error {
			return m.Apply(r.Context, persistence.Batch{Through: r})
		}, "remove Advance and Batch.Through"},
		"Advance": {func(m *persistence.Module, r *kgo.Record) error { return handle(m).Advance(r) }, "remove Advance"},
		"another context": {func(m *persistence.Module, r *kgo.Record) error {
			return handle(m).Write(context.Background(), persistence.Snapshot{Key: r.Key, SourceOffset: r.Offset})
		}, "pass the record's Context"},
		"an invalid output": {func(m *persistence.Module, r *kgo.Record) error {
			return m.Apply(r.Context, persistence.Batch{Outputs: []*kgo.Record{{}}})
		}, "set Record.Topic"},
		"more than a transaction": {func(m *persistence.Module, r *kgo.Record) error {
			for i := range 20 {
				if err := m.Write(r.Context, persistence.NewSnapshot(r, fmt.Append(nil, i), make([]byte, 100))); err != nil {
					return err
				}
			}
			return nil
		}, "raise MaxBytesPerTransaction"},
	} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "a")
				p := start(w, func(m *persistence.Module, r *kgo.Record) error {
					for range 100 { // only the last snapshot of a key counts toward the size
						assert.NoError(t, increment(m, r, "a"))
					}
					assert.NoError(t, m.Write(r.Context, slices.Repeat([]persistence.Snapshot{{Key: r.Key, Value: r.Value}}, 100)...))
					return c.refused(m, r)
				}, persistence.MaxBytesPerTransaction(2000))

				require.ErrorContains(t, p.result(t), c.remedy)
				require.Empty(t, w.Values(0))
				require.Zero(t, w.Committed(0).Offset)
			})
		})
	}
}

func TestAWriteAfterItsAtomicCallIsRefusedAndLogged(t *testing.T) {
	tier.Race(t)
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a a")
		var first *kgo.Record
		p := start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			if first == nil {
				first = r
				return nil
			}
			late := persistence.NewSnapshot(first, r.Key, r.Value)
			assert.ErrorContains(t, m.Write(first.Context, late), "wait for the goroutines")
			assert.ErrorContains(t, emitOffset(m, first), "wait for the goroutines")
			assert.ErrorContains(t, m.Write(r.Context, late), "another record")
			return nil
		})
		require.Empty(t, w.Values(0))
		require.Empty(t, outputValues(w))
		require.Len(t, p.log.Lines("level=WARN", "no running call"), 1)
	})
}

func TestAtomicCallsThatConflictStopAndTheirRemedyIsExact(t *testing.T) {
	tier.Race(t)
	const keys = 20
	overwrite := func(m *persistence.Module, r *kgo.Record) error {
		return m.Write(r.Context, persistence.Snapshot{Key: []byte("shared"), Value: fmt.Append(nil, r.Offset+1)})
	}
	update := func(m *persistence.Module, r *kgo.Record) error { return increment(m, r, "shared") }
	overlap := func(process processFunc) processFunc {
		return func(m *persistence.Module, r *kgo.Record) error {
			defer time.Sleep(time.Duration(r.Offset+1) * time.Millisecond)
			return process(m, r)
		}
	}
	inReverse := func(process processFunc) processFunc {
		return func(m *persistence.Module, r *kgo.Record) error {
			time.Sleep(time.Duration(keys-r.Offset) * time.Millisecond)
			return process(m, r)
		}
	}

	for name, shared := range map[string]processFunc{
		"overlapping updates":    overlap(update),
		"overlapping overwrites": overlap(overwrite),
		"overtaking updates":     inReverse(update),
		"overtaking overwrites":  inReverse(overwrite),
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				process := func(m *persistence.Module, r *kgo.Record) error {
					return errors.Join(increment(m, r, string(r.Key)), shared(m, r))
				}
				produceKeys(w, 0, distinctKeys(keys))

				for range 2 { // a restart does not clear the refusal
					err := startAtomic(w, process).result(t)
					require.ErrorIs(t, err, persistence.ErrKeyOrder)
					require.ErrorContains(t, err, "MaxConcurrentCalls(1)")
					require.ErrorContains(t, err, `state key "shared"`)
					require.ErrorContains(t, err, "was written; use ProcessSequentially")
				}

				p := runAtomically(t, w, keys, process, persistence.MaxConcurrentCalls(1))
				require.Equal(t, name == "overtaking updates", p.log.Has("after a later record"))
				states := w.Values(0)
				require.Equal(t, strconv.Itoa(keys), states["shared"])
				for i := range keys {
					require.Equal(t, "1", states[fmt.Sprint("k", i)])
				}
			})
		})
	}
}

// The transfer is slow, so the withdrawal reads the balance too early. It writes no state.
func TestAnAtomicCallThatReadsAStateOutOfOrderIsFound(t *testing.T) {
	tier.Race(t)
	for name, c := range map[string]struct {
		stateKey   string
		isOpened   bool          // bob has written the state before
		readerTime time.Duration // how long the withdrawal takes after its read
		isConflict bool
	}{
		"the own state":                      {stateKey: "bob", isConflict: true},
		"the own state, by a running call":   {stateKey: "bob", readerTime: 2 * time.Second, isConflict: true},
		"a state that the key has written":   {stateKey: "balance/bob", isOpened: true, isConflict: true},
		"any other state":                    {stateKey: "balance/bob"},
		"any other state, by a running call": {stateKey: "balance/bob", readerTime: 2 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				process := func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Value) == "transfer" {
						time.Sleep(time.Second)
						return increment(m, r, c.stateKey)
					}

					balance, _, err := m.Recover(r.Context, []byte(c.stateKey))
					switch {
					case err != nil:
						return err
					case string(r.Value) == "open" && c.isOpened:
						return m.Write(r.Context, balance.Update(r, []byte("0")))
					case string(r.Value) == "withdraw" && string(balance.Value) != "1":
						time.Sleep(c.readerTime)
						return emitOffset(m, r) // a decline
					}
					return nil
				}
				produceCommands(w, w.Input, "bob open", "ann transfer", "bob withdraw")

				if !c.isConflict {
					p := runAtomically(t, w, 3, process)
					require.Len(t, p.log.Lines("level=WARN", "earlier or later version", "order, use ProcessSequentially", "state_key=balance/bob"), 1)
					return
				}
				require.ErrorIs(t, startAtomic(w, process).result(t), persistence.ErrKeyOrder)
				runAtomically(t, w, 3, process, persistence.MaxConcurrentCalls(1))
				require.Empty(t, outputValues(w))
			})
		})
	}
}

func TestAnAtomicCallMayLookUpAStateThatALaterRecordHasWritten(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		process := func(m *persistence.Module, r *kgo.Record) error {
			_, _, err := m.Recover(r.Context, []byte("rate"))
			return errors.Join(err, increment(m, r, string(r.Key)))
		}
		produceKeys(w, 0, "a rate")

		// Without the list, the rate seems to contain the first record.
		redeliverAll(t, w, process)
		runAtomically(t, w, 2, delayFirst(process))
		require.Equal(t, map[string]string{"a": "1", "rate": "1"}, w.Values(0))
	})
}

func TestARedeliveredAtomicCallTakesNoEffectHoweverItBuildsItsSnapshot(t *testing.T) {
	for name, next := range map[string]func(state persistence.Snapshot, r *kgo.Record) persistence.Snapshot{
		"Update":   func(s persistence.Snapshot, r *kgo.Record) persistence.Snapshot { return s.Update(r, plusOne(s)) },
		"no event": func(s persistence.Snapshot, _ *kgo.Record) persistence.Snapshot { return s.Update(nil, plusOne(s)) },
		"a literal with a wrong offset": func(s persistence.Snapshot, _ *kgo.Record) persistence.Snapshot {
			return persistence.Snapshot{Key: s.Key, Value: plusOne(s), SourceOffset: 1000}
		},
	} {
		for _, prefix := range []string{"", "n/"} {
			t.Run(name+" under "+strconv.Quote(prefix), func(t *testing.T) {
				processTest(t, 1, func(t *testing.T, w *kit.Env) {
					process := func(m *persistence.Module, r *kgo.Record) error {
						state, _, err := m.Recover(r.Context, []byte(prefix+string(r.Key)))
						if r.Offset == 1 && state.Value != nil {
							return errors.New("the first record of b has found a state")
						}
						return errors.Join(err, m.Write(r.Context, next(state, r)), emitOffset(m, r))
					}
					produceKeys(w, 0, "a b b")

					first := startAtomic(w, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
						if r.Offset == 0 {
							return errInjected
						}
						return process(m, r)
					}))
					require.ErrorIs(t, first.result(t), errInjected)
					require.Equal(t, map[string]string{prefix + "b": "2"}, w.Values(0))
					removeProgressLists(w)

					produceKeys(w, 0, "b")
					second := runAtomically(t, w, 4, process)
					require.Equal(t, map[string]string{prefix + "a": "1", prefix + "b": "3"}, w.Values(0))
					require.ElementsMatch(t, []string{"0", "1", "2", "3"}, outputValues(w))
					require.Len(t, second.log.Lines("level=WARN", "already taken effect"), 1)
				})
			})
		}
	}
}

func TestAHotKeyOfAtomicCallsSharesItsTransactions(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		network := w.NewNetwork()
		produceKeys(w, 0, strings.Repeat("a ", 500))
		firstCommit := make(chan *kit.Fault, 1)

		start.run(t, w, 500, func(m *persistence.Module, r *kgo.Record) error {
			switch r.Offset {
			case 0:
				firstCommit <- network.Next(kmsg.EndTxn, kit.Hold)
			case 499: // no call has waited for that commit
				(<-firstCommit).Release()
			}
			return increment(m, r, "a")
		}, persistence.Kafka(network.Opt()))
		require.Equal(t, map[string]string{"a": "500"}, w.Values(0))
	})
}

func TestAnAtomicCallMayTouchTenThousandStates(t *testing.T) {
	tier.Long(t)
	const states = 10_000
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		var keys []string
		for i := range states {
			keys = append(keys, fmt.Sprint("a/", i))
		}
		produceKeys(w, 0, "a a")
		start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(increment(m, r, keys...), increment(m, r, keys...))
		})

		values := w.Values(0)
		require.Len(t, values, states)
		for key, value := range values {
			require.Equal(t, "4", value, key)
		}
	})
}

// liveBytes measures the heap, so its callers must not run in parallel.
func liveBytes() int {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its values for one collection
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc)
}

// Behind a slow record, calls that update a large state alternate with calls whose few bytes must wait for the slow record.
func TestADeferredBatchKeepsNoMemoryOfOtherCallsAlive(t *testing.T) {
	tier.Long(t)
	const pairs, stateBytes = 1000, 3500
	for name, write := range map[string]processFunc{
		"output":    func(m *persistence.Module, r *kgo.Record) error { return emitText(m, r, "small") },
		"overwrite": func(m *persistence.Module, r *kgo.Record) error { return setText(m, r, string(r.Key), "small") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				backend, _ := kit.Virtual(t)
				w := newProcessEnv(t, backend, 1)
				produceKeys(w, 0, "slow"+strings.ReplaceAll(distinctKeys(pairs), " ", " large "))

				proceed := make(chan struct{})
				var calls callLog
				p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
					switch string(r.Key) {
					case "slow":
						<-proceed
						return nil
					case "large":
						textOf(m, r, "large") // an update is not deferred
						return setText(m, r, "large", strings.Repeat("x", stateBytes))
					}
					return write(m, r)
				}), persistence.MaxConcurrentCalls(2))
				w.Eventually("all calls have begun", func() bool { return len(calls.began()) == 1+2*pairs })
				synctest.Wait()
				whileDeferred := liveBytes()

				close(proceed)
				w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 1+2*pairs })
				assert.Less(t, whileDeferred-liveBytes(), pairs*stateBytes)
				require.NoError(t, p.stop(t))
			})
		})
	}
}

func TestFinishedAtomicCallsFreeTheirWritesBehindASlowRecord(t *testing.T) {
	tier.Long(t)
	const records, outputBytes = 100, 500_000
	synctest.Test(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		w := newProcessEnv(t, backend, 1)
		produceKeys(w, 0, "slow"+strings.Repeat(" a", records))
		before := liveBytes()

		proceed := make(chan struct{})
		p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				<-proceed
				return nil
			}
			zeros := &kgo.Record{Topic: "out", Value: make([]byte, outputBytes)} // the brokers store them compressed
			return errors.Join(increment(m, r, "a"), m.Apply(r.Context, persistence.Batch{Outputs: []*kgo.Record{zeros}}))
		})
		w.Eventually("the other records are committed", func() bool { return w.Values(0)["a"] == strconv.Itoa(records) })

		assert.Less(t, liveBytes()-before, records*outputBytes/2)
		close(proceed)
		require.NoError(t, p.stop(t))
	})
}

// The lookups of finished calls are remembered until the first record has finished.
func TestRememberedLookupsStayWithinTheBudget(t *testing.T) {
	const records, lookups, keyBytes, budgetBytes = 100, 20, 10 << 10, 8 << 20
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, distinctKeys(records))
		proceed := make(chan struct{})
		var calls callLog
		p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				<-proceed
			}
			for i := range lookups {
				if _, _, err := m.Recover(r.Context, fmt.Append(make([]byte, keyBytes), r.Offset, i)); err != nil {
					return err
				}
			}
			return nil
		}), persistence.MemoryBudget(budgetBytes), persistence.MaxConcurrentCalls(4))

		time.Sleep(10 * time.Second)
		assert.Less(t, len(calls.began())*lookups*keyBytes, budgetBytes)

		close(proceed)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
		require.NoError(t, p.stop(t))
	})
}

// Every second record waits for the first one. Those that run ahead must all be listed, so that none is redelivered.
func TestAtomicCallsStayWithinTheProgressList(t *testing.T) {
	const pairs = 500
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceLongestList(w, pairs)
		var calls atomic.Int64
		count := func(m *persistence.Module, r *kgo.Record) error {
			calls.Add(1)
			return increment(m, r, string(r.Key))
		}

		first := startAtomic(w, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				return errInjected
			}
			return count(m, r)
		}))
		require.ErrorIs(t, first.result(t), errInjected)
		require.Greater(t, calls.Load(), int64(50))
		require.Less(t, calls.Load(), int64(pairs))

		runAtomically(t, w, 2*pairs, count)
		require.EqualValues(t, 2*pairs, calls.Load())
	})
}

func TestADeadLetterReplacesTheWritesOfItsCall(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceCommands(w, w.Input, "a bad", "a good")
		start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			if err := increment(m, r, "a"); err != nil || string(r.Value) == "good" {
				return err
			}
			assert.NoError(t, emitOffset(m, r))
			assert.ErrorContains(t, m.DeadLetter(r, w.Input, errInjected), "is an input")
			assert.ErrorContains(t, m.DeadLetter(r, "", errInjected), "a topic")
			assert.NoError(t, m.DeadLetter(r, "out", errInjected))
			assert.ErrorContains(t, increment(m, r, "a"), "return after DeadLetter")
			return nil
		})

		require.Equal(t, map[string]string{"a": "1"}, w.Values(0))
		require.Equal(t, []string{"bad"}, outputValues(w))
		headers := w.Read("out", 0)[0].Headers
		require.Equal(t, w.Input, string(format.LastHeader(headers, "kafka_dlt-original-topic")))
		require.Equal(t, errInjected.Error(), string(format.LastHeader(headers, "kafka_dlt-exception-message")))
	})
}

func rewindToStart(w *kit.Env) {
	start := kadm.OffsetsList{{Topic: w.Input, At: 0, LeaderEpoch: -1}}
	require.NoError(w, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, start.Offsets()))
}

func TestTheStateOfItsKeyKeepsADeadLetterFromRepeatingAfterAnOffsetReset(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		process := func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Value) == "bad" {
				return m.DeadLetter(r, "out", errInjected)
			}
			return increment(m, r, "a")
		}
		produceCommands(w, w.Input, "a bad", "a good")
		runAtomically(t, w, 2, process)

		rewindToStart(w)
		runAtomically(t, w, 2, process)
		require.Equal(t, []string{"bad"}, outputValues(w))
	})
}

func TestAnAppliedRecordBecomesNoDeadLetterAfterAnOffsetReset(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		sell := func(m *persistence.Module, r *kgo.Record) error {
			err := increment(m, r, "sold")
			sold, _, _ := m.Recover(r.Context, []byte("sold"))
			if err != nil || string(sold.Value) != "4" {
				return err
			}
			return m.DeadLetter(r, "out", errors.New("sold out"))
		}
		produceKeys(w, 0, "a b c")
		runAtomically(t, w, 3, sell, persistence.MaxConcurrentCalls(1))

		rewindToStart(w)
		runAtomically(t, w, 3, sell, persistence.MaxConcurrentCalls(1))
		require.Equal(t, map[string]string{"sold": "3"}, w.Values(0))
		require.Empty(t, outputValues(w))
	})
}
