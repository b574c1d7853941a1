package blackbox

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests that the concurrent calls of Module.ProcessAtomically take effect in the order of the input.

// delayFirst makes the calls of the other keys return before the one at offset 0.
func delayFirst(process processFunc) processFunc {
	return func(m *persistence.Module, r *kgo.Record) error {
		if r.Offset == 0 {
			time.Sleep(time.Second)
		}
		return process(m, r)
	}
}

// repeatLog records the results of Trace.CallRepeated. A partition repeats one call at a time, so it needs no lock.
type repeatLog []persistence.RepeatInfo

func (l *repeatLog) option() persistence.Option {
	return persistence.WithTrace(persistence.Trace{CallRepeated: func(i persistence.RepeatInfo) { *l = append(*l, i) }})
}

func TestALoopGivesTheResultsOfAPlainLoop(t *testing.T) {
	for name, c := range map[string]struct {
		commands []string
		process  processFunc
		states   map[string]string
		outputs  []string
	}{
		"a price table": {
			[]string{"tea 1", "tea 2", "order tea", "tea 3"},
			func(m *persistence.Module, r *kgo.Record) error {
				if string(r.Key) == "order" {
					return emitText(m, r, "costs "+textOf(m, r, string(r.Value)))
				}
				return setText(m, r, string(r.Key), string(r.Value))
			},
			map[string]string{"tea": "3"}, []string{"costs 2"}},
		"a slow order between two prices": {
			[]string{"shop 1", "order -", "shop 2"},
			func(m *persistence.Module, r *kgo.Record) error {
				if string(r.Key) == "shop" {
					return setText(m, r, "price", string(r.Value))
				}
				time.Sleep(5 * time.Second)
				return emitText(m, r, "costs "+textOf(m, r, "price"))
			},
			map[string]string{"price": "2"}, []string{"costs 1"}},
		"a uniqueness index": {
			[]string{"ann x", "bob x", "cid y"},
			func(m *persistence.Module, r *kgo.Record) error {
				if owner := textOf(m, r, string(r.Value)); owner != "" {
					return emitText(m, r, "taken by "+owner)
				}
				return setText(m, r, string(r.Value), string(r.Key))
			},
			map[string]string{"x": "ann", "y": "cid"}, []string{"taken by ann"}},
		"a record that blocks another key": {
			[]string{"admin bob", "bob login", "ann login"},
			func(m *persistence.Module, r *kgo.Record) error {
				if string(r.Key) == "admin" {
					return setText(m, r, string(r.Value), "blocked")
				}
				if textOf(m, r, string(r.Key)) == "blocked" {
					return nil
				}
				return setText(m, r, "session/"+string(r.Key), "open")
			},
			map[string]string{"bob": "blocked", "session/ann": "open"}, nil},
		"outputs under another key, with a state": {
			[]string{"order1 old-street", "order2 new-street"},
			func(m *persistence.Module, r *kgo.Record) error {
				return errors.Join(increment(m, r, string(r.Key)), emitText(m, r, string(r.Value)))
			},
			map[string]string{"order1": "1", "order2": "1"}, []string{"old-street", "new-street"}},
		"records without keys": {
			[]string{" a", " b", " c"},
			func(m *persistence.Module, r *kgo.Record) error {
				return setText(m, r, "all", textOf(m, r, "all")+string(r.Value))
			},
			map[string]string{"all": "abc"}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceCommands(w, w.Input, c.commands...)
				p := start.run(t, w, int64(len(c.commands)), func(m *persistence.Module, r *kgo.Record) error {
					time.Sleep(time.Second / time.Duration(r.Offset+1)) // earlier records take longer
					return c.process(m, r)
				})

				require.Equal(t, c.states, w.Values(0))
				require.Equal(t, c.outputs, outputValues(w))
				require.Empty(t, p.log.Lines("call="))
			})
		})
	}
}

// failures are the ways in which a call can give up its record.
var failures = map[string]processFunc{
	"an error":      func(*persistence.Module, *kgo.Record) error { return errInjected },
	"a panic":       func(*persistence.Module, *kgo.Record) error { panic(errInjected) },
	"Goexit":        func(*persistence.Module, *kgo.Record) error { runtime.Goexit(); return nil },
	"a dead letter": func(m *persistence.Module, r *kgo.Record) error { return m.DeadLetter(r, "out", errInjected) },
}

func TestAFailureAfterAnOutdatedReadDoesNotCount(t *testing.T) {
	tier.Race(t)
	for name, fail := range failures {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "deposit withdrawal")
				var repeats repeatLog
				runAtomically(t, w, 2, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
					switch {
					case string(r.Key) == "deposit":
						return increment(m, r, "balance")
					case textOf(m, r, "balance") == "":
						return fail(m, r)
					}
					return emitText(m, r, "paid")
				}), repeats.option())

				require.Equal(t, []string{"paid"}, outputValues(w))
				require.Equal(t, repeatLog{{Topic: w.Input, Partition: 0, Offset: 1}}, repeats)
			})
		})
	}
}

func TestASuccessAfterAnOutdatedReadDoesNotCount(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "ann bob")
		p := startAtomic(w, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			if textOf(m, r, "seat") != "" {
				return errInjected
			}
			return errors.Join(setText(m, r, "seat", string(r.Key)), countOwnKey(m, r), emitOffset(m, r))
		}))

		require.ErrorContains(t, p.result(t), `key "bob" at offset 1`)
		require.Equal(t, map[string]string{"seat": "ann", "ann": "1"}, w.Values(0))
		require.Equal(t, []string{"0"}, outputValues(w))
	})
}

func TestAFailedCallWaitsForItsTurnAndNoLaterRecordStarts(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "slow bad later")
		var calls callLog
		p := startAtomic(w, calls.around(delayFirst(failAt(1, countOwnKey))), persistence.MaxConcurrentCalls(2))

		require.ErrorIs(t, p.result(t), errInjected)
		require.ElementsMatch(t, []int64{0, 1}, calls.began())
		require.Equal(t, map[string]string{"slow": "1"}, w.Values(0))
	})
}

func TestARepeatedCallGetsItsRecordAsItWasPolled(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "first")
		headers := []kgo.RecordHeader{{Key: "name", Value: []byte("header")}}
		record := &kgo.Record{Topic: w.Input, Key: []byte("key"), Value: []byte("value"), Headers: headers}
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, record).FirstErr())
		describe := func(r *kgo.Record) string {
			return fmt.Sprintf("%s %d %d %s %s %s", r.Topic, r.Offset, r.Timestamp.UnixMilli(), r.Key, r.Value, r.Headers)
		}

		var seen []string
		runAtomically(t, w, 2, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			err := increment(m, r, "total")
			if r.Offset > 0 {
				seen = append(seen, describe(r))
				clear(r.Key)
				clear(r.Value)
				clear(r.Headers[0].Value)
				r.Headers[0].Key = "changed"
				*r = kgo.Record{Topic: "elsewhere", Offset: 7}
			}
			return err
		}))
		require.Equal(t, []string{describe(record), describe(record)}, seen)
		require.Equal(t, map[string]string{"total": "2"}, w.Values(0))
	})
}

// Each record reports a rate, and some then change it.
func TestARecordHasAtMostThreeCallsAndTheCallsOfAKeyNeverOverlap(t *testing.T) {
	tier.Race(t)
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		const records = 400
		random := rand.New(rand.NewPCG(1, 2))
		var durations [records]time.Duration
		var changesRate [records]bool
		var keys, want []string
		rate := ""
		for offset := range records {
			keys = append(keys, strconv.Itoa(random.IntN(6)))
			durations[offset] = time.Duration(random.IntN(20)) * time.Millisecond
			changesRate[offset] = random.IntN(40) == 0
			want = append(want, rate)
			if changesRate[offset] {
				rate = strconv.Itoa(offset)
			}
		}
		produceKeys(w, 0, strings.Join(keys, " "))

		var calls [records]atomic.Int32
		var isRunning sync.Map
		var repeats repeatLog
		runAtomically(t, w, records, func(m *persistence.Module, r *kgo.Record) error {
			calls[r.Offset].Add(1)
			_, overlaps := isRunning.LoadOrStore(string(r.Key), true)
			assert.False(t, overlaps, "offset %d", r.Offset)
			defer isRunning.Delete(string(r.Key))

			err := emitText(m, r, textOf(m, r, "rate"))
			time.Sleep(durations[r.Offset])
			if changesRate[r.Offset] {
				err = errors.Join(err, setText(m, r, "rate", fmt.Sprint(r.Offset)))
			}
			return err
		}, repeats.option())

		require.Equal(t, want, outputValues(w))
		require.NotEmpty(t, repeats)
		for offset := range int64(records) {
			others := slices.DeleteFunc(slices.Clone(repeats), func(info persistence.RepeatInfo) bool { return info.Offset == offset })
			require.EqualValues(t, 1+len(repeats)-len(others), calls[offset].Load(), "offset %d", offset)
			require.LessOrEqual(t, calls[offset].Load(), int32(3), "offset %d", offset)
		}
	})
}

// Only the first record writes the state that all read.
func TestTheCallsThatOneWriteHasOutdatedRepeatConcurrently(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		const records, callTime = 1000, 100 * time.Millisecond
		produceKeys(w, 0, distinctKeys(records))
		began := time.Now()
		runAtomically(t, w, records, func(m *persistence.Module, r *kgo.Record) error {
			isFree := textOf(m, r, "coupon") == ""
			time.Sleep(callTime)
			if isFree {
				return setText(m, r, "coupon", fmt.Sprint(r.Offset))
			}
			return countOwnKey(m, r)
		})
		require.Equal(t, "0", w.Values(0)["coupon"])
		require.Less(t, time.Since(began), records*callTime/5)
	})
}

func TestACallThatReadsNoWriteOfAnotherKeyIsNeverRepeated(t *testing.T) {
	tier.Race(t)
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		process := func(m *persistence.Module, r *kgo.Record) error {
			textOf(m, r, "never written")
			err := errors.Join(increment(m, r, string(r.Key), "n/"+string(r.Key)), setText(m, r, "last", fmt.Sprint(r.Offset)))
			time.Sleep(time.Duration(r.Offset*r.Offset%7) * time.Millisecond)
			return errors.Join(err, emitText(m, r, textOf(m, r, "last"))) // it reads only its own overwrite
		}

		var repeats repeatLog
		for _, records := range []int64{30, 60} { // the second member begins with recovered states
			produceKeys(w, 0, strings.Repeat("a b c ", 10))
			runAtomically(t, w, records, process, append(storage, repeats.option())...)
		}
		require.Empty(t, repeats)
		require.Equal(t, map[string]string{"a": "20", "b": "20", "c": "20", "n/a": "20", "n/b": "20", "n/c": "20", "last": "59"}, w.Values(0))
	})
}

// The function fans out, waits for all goroutines when it succeeds, and returns at the first error.
func TestAGoroutineOfADroppedAttemptDoesNotWriteIntoTheRepeat(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "deposit withdrawal")
		start.run(t, w, 2, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "deposit" {
				return increment(m, r, "balance")
			}
			errs := make(chan error, 2)
			go func() {
				if textOf(m, r, "balance") == "" {
					errs <- errInjected
					return
				}
				errs <- nil
			}()
			go func() {
				time.Sleep(2 * time.Second) // another service
				errs <- errors.Join(increment(m, r, "withdrawal"), emitText(m, r, "paid"))
			}()
			for range 2 {
				if err := <-errs; err != nil {
					return err
				}
			}
			return nil
		}))
		require.Equal(t, "map[balance:1 withdrawal:1] [paid]", fmt.Sprint(w.Values(0), outputValues(w)))
	})
}

// Only the dropped attempt of record 1 deletes the state "s", so record 2 must keep the flow's timers.
func TestADroppedDeletionLosesNoTimers(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a b c")
		leaveLists(t, w)
		timers := []byte("remind=1700000000000")
		require.NotNil(t, format.NamedTimers([]kgo.RecordHeader{{Key: format.FlowTimers, Value: timers}}))
		headers := []kgo.RecordHeader{{Key: format.CommittableOffset, Value: []byte("0")}, {Key: format.FlowTimers, Value: timers}}
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte("s"), Value: []byte("old"), Headers: headers}).FirstErr())

		start.run(t, w, 3, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			switch r.Offset {
			case 0:
				return setText(m, r, "keep", "yes")
			case 1:
				if textOf(m, r, "keep") == "" {
					return deleteState(m, r, "s")
				}
				return nil
			}
			time.Sleep(500 * time.Millisecond)
			return setText(m, r, "s", "new")
		}))
		snapshots := w.Read(w.State, 0)
		last := snapshots[len(snapshots)-1]
		require.Equal(t, "new", string(last.Value))
		require.Equal(t, string(timers), string(format.LastHeader(last.Headers, format.FlowTimers)))
	})
}

// Such a read could not be checked in its call's turn.
func TestProcessAtomicallyRefusesAReadWithTheContextOfAnEarlierRecord(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a a")
		var earlier context.Context
		var readErr error
		runAtomically(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			if earlier != nil {
				_, _, readErr = m.Recover(earlier, r.Key)
			}
			earlier = r.Context
			return countRecord(m, r)
		})
		require.ErrorContains(t, readErr, "a read belongs to the running call of a record")
	})
}
