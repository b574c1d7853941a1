package blackbox

import (
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// failAtFirstRecord runs a member whose call for offset 0 fails after the other records have had their time. The committed
// offset therefore stays at 0.
func failAtFirstRecord(t *testing.T, w *kit.Env, process processFunc) *processor {
	failure := errors.New("the first record has failed")
	p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
		if r.Offset == 0 {
			time.Sleep(5 * time.Second)
			return failure
		}
		return process(m, r)
	})
	require.ErrorIs(t, p.result(t), failure)
	return p
}

// redeliverAll is like failAtFirstRecord, but leaves a commit without progress lists, so that the next member receives all records.
func redeliverAll(t *testing.T, w *kit.Env, process processFunc) *processor {
	p := failAtFirstRecord(t, w, process)
	removeProgressLists(w)
	return p
}

// processAll runs a member until it has committed that many records.
func processAll(t *testing.T, w *kit.Env, records int64, process processFunc) *processor {
	p := startProcessor(w, process)
	time.Sleep(10 * time.Second)
	require.NoError(t, p.stop(t))
	require.Equal(t, records, w.Committed(0).Offset)
	return p
}

func offsetOutput(r *kgo.Record) []*kgo.Record {
	return []*kgo.Record{{Topic: "out", Value: []byte(strconv.FormatInt(r.Offset, 10))}}
}

func TestAReplayCountsOnceWithoutContains(t *testing.T) {
	tier.Long(t)
	for name, next := range map[string]func(state persistence.Snapshot, r *kgo.Record) persistence.Snapshot{
		"Update": func(state persistence.Snapshot, r *kgo.Record) persistence.Snapshot {
			return state.Update(r, plusOne(state))
		},
		"NewSnapshot": func(state persistence.Snapshot, r *kgo.Record) persistence.Snapshot {
			return persistence.NewSnapshot(r, r.Key, plusOne(state))
		},
		"a literal": func(state persistence.Snapshot, r *kgo.Record) persistence.Snapshot {
			return persistence.Snapshot{Key: r.Key, Value: plusOne(state)}
		},
		"the changed state": func(state persistence.Snapshot, _ *kgo.Record) persistence.Snapshot {
			state.Value = plusOne(state)
			return state
		},
	} {
		for method, commit := range map[string]commitFunc{"Apply": applyBatch, "Submit": (*persistence.Module).Submit} {
			t.Run(name+" and "+method, func(t *testing.T) {
				processTest(t, 1, func(t *testing.T, w *kit.Env) {
					count := func(m *persistence.Module, r *kgo.Record) error {
						state, _, err := m.Recover(r.Context, r.Key)
						if err != nil {
							return err
						}
						return commit(m, r, persistence.Batch{Snapshots: []persistence.Snapshot{next(state, r)}, Outputs: offsetOutput(r)})
					}

					produceKeys(w, 0, "a b b c")
					first := redeliverAll(t, w, count)
					require.False(t, first.log.Has("Snapshot.Contains"))
					produceKeys(w, 0, "b")
					second := processAll(t, w, 5, count)

					require.Equal(t, map[string]string{"a": "1", "b": "3", "c": "1"}, w.Values(0))
					require.ElementsMatch(t, []string{"0", "1", "2", "3", "4"}, outputValues(w))
					require.Len(t, second.log.Lines("level=WARN", "Snapshot.Contains"), 1)
				})
			})
		}
	}
}

func TestAReplayOfAWriteWithoutRecoverRepeatsNoOutput(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		store := func(m *persistence.Module, r *kgo.Record) error {
			latest := persistence.NewSnapshot(r, r.Key, r.Value)
			return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{latest}, Outputs: offsetOutput(r)})
		}

		produceKeys(w, 0, "a b b")
		redeliverAll(t, w, store)
		processAll(t, w, 3, store)
		require.ElementsMatch(t, []string{"0", "1", "2"}, outputValues(w))
	})
}

// A state without writers has only a source offset, which may be that of any record key.
func TestAReplayToAStateWithoutWritersFailsWithoutContains(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		countUnder := func(skipsReplays bool) processFunc {
			return func(m *persistence.Module, r *kgo.Record) error {
				state, _, err := m.Recover(r.Context, append([]byte("count of "), r.Key...))
				if err != nil || (skipsReplays && state.Contains(r)) {
					return err
				}
				return m.Write(r.Context, state.Update(r, plusOne(state)))
			}
		}

		produceKeys(w, 0, "a b")
		processOnlyInAPollLoop(w, 1, countUnder(false))
		require.ErrorContains(t, startProcessor(w, countUnder(false)).result(t), `the state of key "count of b" may already contain the record`)

		processAll(t, w, 2, countUnder(true))
		require.Equal(t, map[string]string{"count of a": "1", "count of b": "1"}, w.Values(0))
	})
}

func TestAFunctionThatAsksContainsDecidesAboutAReplay(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		markReplays := func(m *persistence.Module, r *kgo.Record) error {
			state, _, err := m.Recover(r.Context, r.Key)
			if err != nil {
				return err
			}
			return m.Write(r.Context, state.Update(r, strconv.AppendBool(nil, state.Contains(r))))
		}

		produceKeys(w, 0, "a b")
		redeliverAll(t, w, markReplays)
		p := processAll(t, w, 2, markReplays)
		require.Equal(t, map[string]string{"a": "false", "b": "true"}, w.Values(0))
		require.False(t, p.log.Has("level=WARN", "replay"), "%s", &p.log)
	})
}

func TestProcessRefusesAWriteThatACrashCouldLose(t *testing.T) {
	write := func(m *persistence.Module, r *kgo.Record) error {
		return m.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value))
	}
	submitOutput := func(m *persistence.Module, r *kgo.Record) error {
		return m.Submit(r, persistence.Batch{Outputs: offsetOutput(r)})
	}

	for name, c := range map[string]struct {
		first, second processFunc
		want          string
	}{
		"outputs after the snapshot":     {countRecord, submitOutput, "put them into the batch that has the snapshot"},
		"a write after Submit":           {submitOutput, countRecord, "pass all effects of a record to one call of Submit"},
		"two snapshots without Contains": {write, write, "ask Snapshot.Contains"},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a")
				p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
					assert.NoError(t, c.first(m, r))
					return c.second(m, r)
				})
				require.ErrorContains(t, p.result(t), c.want)
			})
		})
	}
}

func TestARestartDoesNotClearTheRefusalOfASecondBatch(t *testing.T) {
	for name, hasSnapshot := range map[string]bool{"outputs": false, "the own state": true} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				writeTwice := func(asksContains bool) processFunc {
					return func(m *persistence.Module, r *kgo.Record) error {
						state, _, err := m.Recover(r.Context, r.Key)
						assert.NoError(t, err)
						if !asksContains || !state.Contains(r) {
							assert.NoError(t, m.Write(r.Context, state.Update(r, []byte("first"))))
						}

						second := persistence.Batch{Outputs: offsetOutput(r)}
						if hasSnapshot {
							second.Snapshots = []persistence.Snapshot{state.Update(r, []byte("second"))}
						}
						return m.Submit(r, second)
					}
				}

				produceKeys(w, 0, "a")
				for range 2 {
					require.ErrorContains(t, startProcessor(w, writeTwice(false)).result(t), "already contain")
				}
				processAll(t, w, 1, writeTwice(true))
				require.Equal(t, []string{"0"}, outputValues(w))
			})
		})
	}
}

func TestAFunctionThatAsksContainsMayWriteInSteps(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		processAll(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			if err := countRecord(m, r); err != nil {
				return err
			}
			state, _, err := m.Recover(r.Context, r.Key)
			if err != nil {
				return err
			}

			done := persistence.Batch{Snapshots: []persistence.Snapshot{state.Update(r, []byte("done"))}}
			done.Outputs = []*kgo.Record{{Topic: "out", Value: make([]byte, 2<<20)}}
			assert.ErrorIs(t, m.Apply(r.Context, done), persistence.ErrRecordTooLarge)
			done.Outputs = offsetOutput(r)
			return m.Apply(r.Context, done)
		})
		require.Equal(t, map[string]string{"a": "done"}, w.Values(0))
		require.Equal(t, []string{"0"}, outputValues(w))
	})
}

func countWithoutContains(m *persistence.Module, r *kgo.Record) error {
	state, _, err := m.Recover(r.Context, r.Key)
	if err != nil {
		return err
	}
	return m.Write(r.Context, state.Update(r, plusOne(state)))
}

func TestARecordThatAnotherKeyHasOvertakenIsNotTakenForAReplay(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "b a")
		processAll(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "a" {
				return m.Write(r.Context, persistence.NewSnapshot(r, []byte("b"), []byte("0")))
			}
			time.Sleep(time.Second)
			return countWithoutContains(m, r)
		})
		require.Equal(t, map[string]string{"b": "1"}, w.Values(0))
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
			return countWithoutContains(m, r)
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
		p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			switch r.Offset {
			case 0:
				time.Sleep(time.Second)
			case 1, 2:
				return countRecord(m, r)
			}
			return m.Submit(r, persistence.Batch{Outputs: offsetOutput(r)})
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
		p := startProcessor(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				<-proceed
			}
			return m.Submit(r, persistence.Batch{Outputs: []*kgo.Record{{Topic: "out", Value: make([]byte, outputBytes)}}})
		}), persistence.MemoryBudget(budgetBytes), persistence.MaxConcurrentCalls(4))

		time.Sleep(10 * time.Second)
		assert.Less(t, len(calls.began())*outputBytes, budgetBytes)

		close(proceed)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
		require.NoError(t, p.stop(t))
	})
}

func TestSubmittedOutputsWithoutASnapshotCommitWithTheirOffset(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		rejectFirstFour := func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset >= 4 {
				return countRecord(m, r)
			}
			return kit.SubmitAndOverwrite(m, r, persistence.Batch{Outputs: offsetOutput(r)})
		}

		produceKeys(w, 0, "a - b - b c")
		failAtFirstRecord(t, w, rejectFirstFour)
		require.Empty(t, outputValues(w))
		require.Equal(t, map[string]string{"c": "1"}, w.Values(0), "the state of b must not contain a record whose output is missing")

		p := processAll(t, w, 6, rejectFirstFour)
		require.Equal(t, []string{"0", "1", "2", "3"}, outputValues(w))
		require.Equal(t, map[string]string{"b": "1", "c": "1"}, w.Values(0))
		require.False(t, p.log.Has("level=WARN", "replay"), "%s", &p.log)
	})
}

func TestOutputsThatAReplayCanRepeatCauseAWarning(t *testing.T) {
	for name, process := range map[string]processFunc{
		"Apply": func(m *persistence.Module, r *kgo.Record) error {
			return m.Apply(r.Context, persistence.Batch{Outputs: offsetOutput(r)})
		},
		"a blind write of another key": func(m *persistence.Module, r *kgo.Record) error {
			snapshots := []persistence.Snapshot{persistence.NewSnapshot(r, []byte("latest"), r.Value)}
			return m.Apply(r.Context, persistence.Batch{Snapshots: snapshots, Outputs: offsetOutput(r)})
		},
		"a snapshot without the record": func(m *persistence.Module, r *kgo.Record) error {
			snapshots := []persistence.Snapshot{persistence.NewSnapshot(nil, r.Key, r.Value)}
			return m.Apply(r.Context, persistence.Batch{Snapshots: snapshots, Outputs: offsetOutput(r)})
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a b c")
				p := failAtFirstRecord(t, w, process)
				require.ElementsMatch(t, []string{"1", "2"}, outputValues(w))
				require.Len(t, p.log.Lines("level=WARN", "a replay can repeat them"), 1)
			})
		})
	}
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
				require.ErrorContains(t, startProcessor(w, countAll).result(t), "or set MaxConcurrentCalls(1)")

				p := startProcessor(w, countAll, persistence.MaxConcurrentCalls(1))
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

				failing := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Key) == "slow" {
						time.Sleep(5 * time.Second)
						return errInjected
					}
					return pay(m, r)
				})
				require.ErrorIs(t, failing.result(t), errInjected)
				require.Equal(t, map[string]string{"a": "limit"}, w.Values(0))

				removeProgressLists(w)
				p := startProcessor(w, pay)
				time.Sleep(10 * time.Second)
				require.NoError(t, p.stop(t))
				require.Equal(t, map[string]string{"a": "limit"}, w.Values(0))
			})
		})
	}
}

func TestASubmittedBatchFinishesItsRecordAlthoughTheCallFails(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		submit := func(m *persistence.Module, r *kgo.Record) error {
			latest := persistence.NewSnapshot(r, r.Key, r.Value)
			return m.Submit(r, persistence.Batch{Snapshots: []persistence.Snapshot{latest}})
		}

		produceKeys(w, 0, "a")
		leaveBegun(t, w, "a", submit)
		require.EqualValues(t, 1, w.Committed(0).Offset)
	})
}

func TestProcessRefusesThrough(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			assert.ErrorContains(t, m.Submit(r, persistence.Batch{Through: r}), "not allowed under Process")
			assert.ErrorContains(t, m.Apply(r.Context, persistence.Batch{FurtherThrough: []*kgo.Record{r}}), "not allowed under Process")
			return m.Apply(r.Context, persistence.Batch{Through: r})
		})
		require.ErrorContains(t, p.result(t), "Batch.Through is not allowed under Process")
		require.Zero(t, w.Committed(0).Offset)
	})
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
