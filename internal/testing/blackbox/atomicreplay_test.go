package blackbox

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests the records that a new owner receives again, and those that it must not receive again.

func TestAReplayOfAWriteWithoutRecoverRepeatsNoOutput(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		store := func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(setText(m, r, string(r.Key), "latest"), emitOffset(m, r))
		}

		produceKeys(w, 0, "a b b")
		start.run(t, w, 3, store)
		rewindToStart(w)
		start.run(t, w, 3, store, acceptReset)
		require.ElementsMatch(t, []string{"0", "1", "2"}, outputValues(w))
	})
}

// A state without writers has only a source offset, which may be that of any record key.
func TestAReplayIsRecognizedByAStateWithoutWriters(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a b")
		processOnlyUnderRun(t, w, 1, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "count of b") })

		start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error { return increment(m, r, "count of "+string(r.Key)) })
		require.Equal(t, map[string]string{"count of a": "1", "count of b": "1"}, w.Values(0))
	})
}

func TestAReplayIsRecognizedAfterManyLookups(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			for i := range 40 {
				if _, _, err := m.Recover(r.Context, []byte(strconv.Itoa(i))); err != nil {
					return err
				}
			}
			return increment(m, r, string(r.Key))
		}

		produceKeys(w, 0, "a b")
		runAtomically(t, w, 2, count)
		rewindToStart(w)
		runAtomically(t, w, 2, count, acceptReset)
		require.Equal(t, map[string]string{"a": "1", "b": "1"}, w.Values(0))
	})
}

func TestParkedOutputsCommitWithTheirOffset(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b c d")
		p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
			switch r.Offset {
			case 0:
				time.Sleep(time.Second)
			case 1, 2:
				return countRecord(m, r)
			}
			return emitOffset(m, r)
		}, persistence.CommitInterval(time.Hour), persistence.TransactionLinger(10*time.Millisecond))

		time.Sleep(10 * time.Second)
		assert.Equal(t, []string{"0", "3"}, outputValues(w))
		assert.EqualValues(t, 4, w.Committed(0).Offset)
		require.NoError(t, p.stop(t))
	})
}

// A payment above the limit writes nothing. The key's next record, from the other input, raises the limit.
func TestARecordWithoutEffectsIsNotReplayedAgainstALaterState(t *testing.T) {
	for _, paymentsArePrimary := range []bool{true, false} {
		t.Run(strconv.FormatBool(paymentsArePrimary), func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				payments, limits := w.Input, addSecondInput(w)
				if !paymentsArePrimary {
					payments, limits = limits, payments
				}
				produceCommands(w, payments, "a pay")
				produceCommands(w, limits, "a raise")

				pay := func(m *persistence.Module, r *kgo.Record) error {
					state, hasLimit, err := m.Recover(r.Context, r.Key)
					switch {
					case err != nil || state.Contains(r):
						return err
					case r.Topic == limits:
						return m.Write(r.Context, state.Update(r, []byte("limit")))
					case hasLimit:
						return m.Write(r.Context, state.Update(r, []byte("paid")))
					}
					return nil
				}

				start.runForAllInputs(t, w, 1, pay)
				rewindToStart(w)
				start.runForAllInputs(t, w, 1, pay, acceptReset)
				require.Equal(t, map[string]string{"a": "limit"}, w.Values(0))
			})
		})
	}
}

func TestContainsSkipsFinishedRecordsAfterAnOffsetReset(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			return countUnderKeys(m, r, string(r.Key), "count/"+string(r.Key))
		}

		produceKeys(w, 0, "a b a")
		runAtomically(t, w, 3, count)
		produceKeys(w, 0, "b")
		w.SetOffset(0, 0)
		runAtomically(t, w, 4, count, acceptReset)
		require.Equal(t, map[string]string{"a": "2", "b": "2", "count/a": "2", "count/b": "2"}, w.Values(0))
	})
}

// countOnOpenPage counts each record on the open page of its key, except that "turn" opens the next page.
func countOnOpenPage(m *persistence.Module, r *kgo.Record) error {
	pointerKey := "open/" + string(r.Key)
	if string(r.Value) == "turn" {
		return countUnderKeys(m, r, pointerKey)
	}

	pointer, _, err := m.Recover(r.Context, []byte(pointerKey))
	if err != nil {
		return err
	}
	return countUnderKeys(m, r, fmt.Sprintf("page%s/%s", pointer.Value, r.Key))
}

func TestAnIgnoredRecordOfASecondInputStaysIgnoredUnderAPrefix(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceCommands(w, addSecondInput(w), "x cancel", "a cancel")
		produceCommands(w, w.Input, "y cancel", "a subscribe")
		subscribe := func(m *persistence.Module, r *kgo.Record) error {
			state, isSubscribed, err := m.Recover(r.Context, append([]byte("plan/"), r.Key...))
			isIgnored := string(r.Value) == "cancel" && !isSubscribed
			if err != nil || state.Contains(r) || isIgnored {
				return err
			}
			return m.Write(r.Context, state.Update(r, r.Value))
		}

		start.runForAllInputs(t, w, 2, subscribe)
		rewindToStart(w)
		start.runForAllInputs(t, w, 2, subscribe, acceptReset)
		require.Equal(t, map[string]string{"plan/a": "subscribe"}, w.Values(0))
	})
}

func TestAStateThatTwoInputsShareStaysExactAfterAnOffsetReset(t *testing.T) {
	count := func(m *persistence.Module, r *kgo.Record) error {
		return errors.Join(increment(m, r, "total"), emitText(m, r, string(r.Key)+textOf(m, r, "total")))
	}
	for name, opts := range map[string][]persistence.Option{"by default": nil, "with Accept": {acceptReset}} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				second := addSecondInput(w)
				produceCommands(w, w.Input, "a")
				produceCommands(w, second, "x", "a")
				produceCommands(w, w.Input, "b")
				start.runForAllInputs(t, w, 2, count)

				rewindToStart(w)
				produceCommands(w, second, "x")
				produceCommands(w, w.Input, "c")
				start.runForAllInputs(t, w, 3, count, opts...)
				require.Equal(t, map[string]string{"total": "6"}, w.Values(0))
				require.Equal(t, []string{"a1", "x2", "a3", "b4", "x5", "c6"}, outputValues(w))
			})
		})
	}
}

// The copy lacks the source offsets, as the runbook demands, but keeps the header process.writers.
func TestACopiedStateSkipsNoRecordOfAnotherInput(t *testing.T) {
	for name, c := range map[string]struct {
		usesUpdate bool
		newRecords int
	}{
		"without Update":  {false, 4},
		"a longer input":  {true, 4},
		"a shorter input": {true, 1},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				count := func(m *persistence.Module, r *kgo.Record) error {
					state, _, err := m.Recover(r.Context, []byte("count/a"))
					if err != nil || state.Contains(r) {
						return err
					}
					state.Value = plusOne(state)
					if c.usesUpdate {
						state = state.Update(r, state.Value)
					}
					return m.Write(r.Context, state)
				}

				second := addSecondInput(w)
				header := writersHeader("=-1,-1,<a>:2&" + second + "=1,-1,<a>:1")
				copied := &kgo.Record{Topic: w.State, Key: []byte("count/a"), Value: []byte("1"), Headers: []kgo.RecordHeader{header}}
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, copied).FirstErr())
				for _, input := range []string{w.Input, second} {
					produceCommands(w, input, slices.Repeat([]string{"a"}, c.newRecords)...)
				}

				var calls callLog
				p := startAtomic(w, calls.around(count), persistence.OnMismatch(persistence.OffsetMissing, persistence.Accept))
				assert.Eventually(t, func() bool { return len(calls.began()) == 2*c.newRecords }, kit.Timeout, time.Second)
				require.NoError(t, p.stop(t))
				require.Equal(t, fmt.Sprint(1+2*c.newRecords), w.Values(0)["count/a"])
			})
		})
	}
}

func TestAWriterBeyondTheEndOfItsInputIsAMismatch(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		storeState(w, "count/a", "1", "=0,-1,<a>:5")
		produceKeys(w, 0, "a a")
		p := startAtomic(w, countRecord, persistence.OnMismatch(persistence.OffsetMissing, persistence.Accept))
		require.ErrorIs(t, p.result(t), persistence.SourceAboveInput)
	})
}

// reserveOneOfTwo gives a result that a replay would change, although the replay writes no state.
func reserveOneOfTwo(m *persistence.Module, r *kgo.Record) error {
	switch {
	case string(r.Key) == "bad":
		return m.DeadLetter(r, "out", errInjected)
	case textOf(m, r, "sold") == "2":
		return emitText(m, r, "sold out")
	}
	return errors.Join(increment(m, r, "sold"), emitText(m, r, "reserved"))
}

func TestAnOffsetResetRepeatsNothingThatTheSnapshotsCover(t *testing.T) {
	once := []string{"reserved", "bad", "reserved"}
	for name, c := range map[string]struct {
		opts      []persistence.Option
		outputs   []string
		isIgnored bool
	}{
		"by default": {nil, once, true},
		"with Rebuild, as the log advises": {
			[]persistence.Option{persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild)}, slices.Concat(once, once), false},
		"with Accept": {[]persistence.Option{acceptReset}, slices.Concat(once, []string{"sold out", "bad"}), false},
	} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "order1 bad order2")
				start.run(t, w, 3, reserveOneOfTwo)

				rewindToStart(w)
				p := start.run(t, w, 3, reserveOneOfTwo, c.opts...)
				require.Equal(t, c.outputs, outputValues(w))
				require.Equal(t, map[string]string{"sold": "2"}, w.Values(0))
				require.Equal(t, c.isIgnored, p.log.Has("PERSISTENCE_ON_MISMATCH=OffsetBehind=Rebuild"))
				require.Equal(t, name == "with Accept", p.log.Has("a state contains records from the resume offset on"))
			})
		})
	}
}
