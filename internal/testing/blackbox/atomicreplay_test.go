package blackbox

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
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
		start.run(t, w, 3, store)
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
		redeliverAll(t, w, count)
		processAll(t, w, 2, count)
		require.Equal(t, map[string]string{"a": "1", "b": "1"}, w.Values(0))
	})
}

// The records after the first have finished in earlier transactions, so only they connect its offset with that of the outputs.
func TestHeldOutputsAndTheirOffsetCommitInOneTransaction(t *testing.T) {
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

func TestHeldOutputsStayWithinTheBudget(t *testing.T) {
	const records, outputBytes, budgetBytes = 100, 200 << 10, 8 << 20
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, distinctKeys(records))
		proceed := make(chan struct{})
		var calls callLog
		p := startAtomic(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				<-proceed
			}
			return m.Emit(r.Context, &kgo.Record{Topic: "out", Value: make([]byte, outputBytes)})
		}), persistence.MemoryBudget(budgetBytes), persistence.MaxConcurrentCalls(4))

		time.Sleep(10 * time.Second)
		assert.Less(t, len(calls.began())*outputBytes, budgetBytes)

		close(proceed)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
		require.NoError(t, p.stop(t))
	})
}

func TestOutputsWithoutASnapshotCommitWithTheirOffset(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		rejectFirstFour := func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset >= 4 {
				return countRecord(m, r)
			}
			return kit.ApplyAndOverwrite(m, r, persistence.Batch{Outputs: offsetOutput(r)})
		}

		produceKeys(w, 0, "a - b - b c")
		failAtFirstRecord(t, w, rejectFirstFour)
		require.Empty(t, outputValues(w))
		require.Equal(t, map[string]string{"c": "1"}, w.Values(0), "the state of b must not contain a record whose output is missing")

		p := processAll(t, w, 6, rejectFirstFour)
		require.Equal(t, []string{"0", "1", "2", "3"}, outputValues(w))
		require.Equal(t, map[string]string{"b": "1", "c": "1"}, w.Values(0))
		require.False(t, p.log.Has("level=WARN", "redelivered"), "%s", &p.log)
	})
}

func TestAStateThatSeveralKeysUpdateNeedsOneCallAtATime(t *testing.T) {
	for name, keys := range map[string]string{"other keys": "x y z", "no keys": "- - -"} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				countAll := func(m *persistence.Module, r *kgo.Record) error {
					time.Sleep(time.Duration(3-r.Offset) * time.Second)
					state, _, err := m.Recover(r.Context, []byte("all"))
					if err != nil || state.Contains(r) {
						return err
					}
					return m.Write(r.Context, state.Update(r, plusOne(state)))
				}

				produceKeys(w, 0, keys)
				require.ErrorContains(t, startAtomic(w, countAll).result(t), "or set MaxConcurrentCalls(1)")

				p := startAtomic(w, countAll, persistence.MaxConcurrentCalls(1))
				time.Sleep(20 * time.Second)
				require.NoError(t, p.stop(t))
				require.Equal(t, map[string]string{"all": "3"}, w.Values(0))
			})
		})
	}
}

// A payment above the limit writes nothing. The key's next record, from the other input, raises the limit.
func TestARecordWithoutEffectsIsNotReplayedAgainstALaterState(t *testing.T) {
	for _, paymentsArePrimary := range []bool{true, false} {
		t.Run(strconv.FormatBool(paymentsArePrimary), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				w.Secondary = []string{w.Input + "-secondary"}
				w.CreateTopic(w.Secondary[0], 1, nil)
				payments, limits := w.Input, w.Secondary[0]
				if !paymentsArePrimary {
					payments, limits = limits, payments
				}
				for _, r := range []*kgo.Record{{Topic: payments, Key: []byte("slow")}, {Topic: payments, Key: []byte("a")}, {Topic: limits, Key: []byte("a")}} {
					require.NoError(t, w.Admin.ProduceSync(w.Ctx, r).FirstErr())
					time.Sleep(time.Second)
				}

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

				failing := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Key) == "slow" {
						time.Sleep(5 * time.Second)
						return errInjected
					}
					return pay(m, r)
				})
				require.ErrorIs(t, failing.result(t), errInjected)
				require.Equal(t, map[string]string{"a": "limit"}, w.Values(0))

				removeProgressLists(w)
				p := startAtomic(w, pay)
				time.Sleep(10 * time.Second)
				require.NoError(t, p.stop(t))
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
		processAll(t, w, 3, count)
		produceKeys(w, 0, "b")
		w.SetOffset(0, 0)
		processAll(t, w, 4, count)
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

func TestAFinishedRecordIsNotReplayedAgainstAnotherStateOfItsKey(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceCommands(w, w.Input, "slow count", "a count", "a turn")
		failAtFirstRecord(t, w, countOnOpenPage)
		failAtFirstRecord(t, w, countOnOpenPage) // an owner that finishes nothing must pass the list on

		var calls callLog
		processAll(t, w, 3, calls.around(countOnOpenPage))
		require.Equal(t, map[string]string{"page/slow": "1", "page/a": "1", "open/a": "1"}, w.Values(0))
		require.Equal(t, []int64{0}, calls.began())
	})
}

func TestAnIgnoredRecordOfASecondInputStaysIgnoredUnderAPrefix(t *testing.T) {
	for name, firstRun := range map[string]func(*testing.T, *kit.Env, processFunc) *processor{"with the list": failAtFirstRecord, "without it": redeliverAll} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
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

				firstRun(t, w, subscribe)
				processAll(t, w, 2, subscribe)
				require.Equal(t, map[string]string{"plan/a": "subscribe"}, w.Values(0))
			})
		})
	}
}

// Each record counts in the states that its value names. The first record is overtaken, and processed only by the second owner.
func TestAnOvertakenRecordStillUpdatesASharedState(t *testing.T) {
	tier.Long(t)
	for name, commands := range map[string][]string{
		"a total":                        {"a a s", "b b s"},
		"its own state":                  {"s s", "b b s"},
		"the overtaking record's state":  {"a a s", "s s"},
		"a key that includes the others": {"7 s17", "1 s17"},
	} {
		for _, isUnlisted := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", unlisted backlog ", isUnlisted), func(t *testing.T) {
				processTest(t, 1, func(t *testing.T, w *kit.Env) {
					count := func(m *persistence.Module, r *kgo.Record) error {
						return countUnderKeys(m, r, strings.Fields(string(r.Value))...)
					}

					produceCommands(w, w.Input, commands...)
					if isUnlisted {
						leaveUnlistedBacklog(t, w)
					}
					failAtFirstRecord(t, w, count)
					processAll(t, w, 2, count, persistence.MaxConcurrentCalls(1))

					shared := commands[0][strings.LastIndex(commands[0], " ")+1:]
					require.Equal(t, "2", w.Values(0)[shared])
				})
			})
		}
	}
}

// leaveUnlistedBacklog leaves a snapshot and a commit without a progress list.
func leaveUnlistedBacklog(t *testing.T, w *kit.Env) {
	processOnlyUnderRun(t, w, 0, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "old") })
}

// countInSum counts a record in its own state and in the state "sum", and produces its offset.
func countInSum(m *persistence.Module, r *kgo.Record) error {
	time.Sleep(time.Duration(r.Offset) * 100 * time.Millisecond) // the calls take turns, so they do not conflict
	return errors.Join(increment(m, r, string(r.Key), "sum"), emitOffset(m, r))
}

func TestASharedStateStaysExactWhenTheListIsLost(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		records    int
		isUnlisted bool
	}{
		"the replay adds one writer too many":   {9, false},
		"forgotten writers have overtaken one":  {20, false},
		"writers were forgotten without a list": {20, true},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, distinctKeys(c.records))
				if c.isUnlisted {
					leaveUnlistedBacklog(t, w)
				}

				redeliverAll(t, w, countInSum)
				runAtomically(t, w, int64(c.records), countInSum, persistence.MaxConcurrentCalls(1))
				require.Equal(t, strconv.Itoa(c.records), w.Values(0)["sum"])
				require.Len(t, outputValues(w), c.records)
			})
		})
	}
}

// The copy lacks the source offsets, as the runbook demands, but keeps the header process.writers.
func TestACopiedStateSkipsNoRecordOfAnotherInput(t *testing.T) {
	tier.Long(t)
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

				// The state's writer has an offset in the primary input, but the state has no source offset there.
				second := addSecondInput(w)
				produceCommands(w, w.Input, "slow", "slow", "slow")
				produceCommands(w, second, "slow", "a")
				failAtFirstRecord(t, w, count)

				last := w.Read(w.State, 0)[0]
				headers := slices.DeleteFunc(last.Headers, func(h kgo.RecordHeader) bool {
					return h.Key == "flow.sources" || strings.HasPrefix(h.Key, "persistence.")
				})
				w.State += "-copy"
				w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact"})
				copied := &kgo.Record{Topic: w.State, Key: last.Key, Value: last.Value, Headers: headers}
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, copied).FirstErr())

				w.DeleteGroup()
				for _, input := range []string{w.Input, second} {
					w.Recreate(input)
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
		headers := []kgo.RecordHeader{
			{Key: "persistence.source-offset", Value: []byte("0")},
			{Key: "process.writers", Value: []byte("=0,-1,a:5")},
		}
		state := &kgo.Record{Topic: w.State, Key: []byte("count/a"), Value: []byte("1"), Headers: headers}
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, state).FirstErr())

		produceKeys(w, 0, "a a")
		p := startAtomic(w, countRecord, persistence.OnMismatch(persistence.OffsetMissing, persistence.Accept))
		require.ErrorIs(t, p.result(t), persistence.SourceAboveInput)
	})
}
