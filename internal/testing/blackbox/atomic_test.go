package blackbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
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
					runAtomically(t, w, 3, process)
					rewindToStart(w)

					produceKeys(w, 0, "b")
					second := runAtomically(t, w, 4, process, acceptReset)
					require.Equal(t, map[string]string{prefix + "a": "1", prefix + "b": "3"}, w.Values(0))
					require.Equal(t, []string{"0", "1", "2", "3"}, outputValues(w))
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
		runAtomically(t, w, 2, process, acceptReset)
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
		runAtomically(t, w, 3, sell)

		rewindToStart(w)
		runAtomically(t, w, 3, sell, acceptReset)
		require.Equal(t, map[string]string{"sold": "3"}, w.Values(0))
		require.Empty(t, outputValues(w))
	})
}
