package blackbox

import (
	"context"
	"errors"
	"fmt"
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

// This file tests functions of Process that use other states than the one with their record's key.

// produceCommands writes a record to partition 0 of a topic for each "KEY VALUE", with increasing timestamps.
func produceCommands(w *kit.Env, topic string, commands ...string) {
	for _, command := range commands {
		key, value, _ := strings.Cut(command, " ")
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(value)}).FirstErr())
		time.Sleep(time.Millisecond)
	}
}

func addSecondInput(w *kit.Env) (topic string) {
	w.Secondary = []string{w.Input + "-secondary"}
	w.CreateTopic(w.Secondary[0], 1, nil)
	return w.Secondary[0]
}

// countUnderKeys counts a record in each of the states that does not contain it yet, in one batch.
func countUnderKeys(m *persistence.Module, r *kgo.Record, keys ...string) error {
	var next []persistence.Snapshot
	for _, key := range keys {
		state, _, err := m.Recover(r.Context, []byte(key))
		if err != nil {
			return err
		}
		if !state.Contains(r) {
			next = append(next, state.Update(r, plusOne(state)))
		}
	}
	return m.Write(r.Context, next...)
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

// leaveBegun runs a member whose call for the given key fails a while after its effects, so that its record is redelivered.
func leaveBegun(t *testing.T, w *kit.Env, key string, process processFunc) {
	p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
		if err := process(m, r); err != nil || string(r.Key) != key {
			return err
		}
		time.Sleep(5 * time.Second)
		return errInjected
	})
	require.ErrorIs(t, p.result(t), errInjected)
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

// The other input's records arrive later, but have earlier timestamps, so the second owner polls them first.
func TestABegunRecordPrecedesItsKeysRecordsOfAnotherInput(t *testing.T) {
	for _, turns := range []int{1, 200} {
		t.Run(strconv.Itoa(turns), func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				second := addSecondInput(w)
				earlier := time.Now().Add(-time.Minute)
				produceCommands(w, w.Input, "a count")
				leaveBegun(t, w, "a", countOnOpenPage)

				for range turns {
					turn := &kgo.Record{Topic: second, Key: []byte("a"), Value: []byte("turn"), Timestamp: earlier}
					require.NoError(t, w.Admin.ProduceSync(w.Ctx, turn).FirstErr())
				}
				p := start(w, countOnOpenPage, persistence.MaxOutstandingRecords(10), persistence.Kafka(kgo.FetchMaxPartitionBytes(1000)))
				w.Eventually("all records are processed", func() bool {
					return w.Committed(0).Offset == 1 && w.Values(0)["open/a"] == strconv.Itoa(turns)
				})
				require.NoError(t, p.stop(t))
				require.Equal(t, map[string]string{"page/a": "1", "open/a": strconv.Itoa(turns)}, w.Values(0))
			})
		})
	}
}

func TestAPrefixedStateWithASourceOffsetIsProtectedWithoutContains(t *testing.T) {
	for _, isBlind := range []bool{false, true} {
		t.Run(fmt.Sprint("blind ", isBlind), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				count := func(m *persistence.Module, r *kgo.Record) (err error) {
					state := persistence.Snapshot{Key: append([]byte("count/"), r.Key...)}
					if !isBlind {
						state, _, err = m.Recover(r.Context, state.Key)
						assert.NoError(t, err)
						assert.Empty(t, state.Headers)
					}
					next := persistence.Snapshot{Key: state.Key, Value: plusOne(state), SourceOffset: r.Offset}
					return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{next}, Outputs: offsetOutput(r)})
				}

				produceKeys(w, 0, "a b")
				leaveBegun(t, w, "b", count)
				if isBlind {
					require.True(t, processAll(t, w, 2, count).log.Has("left out the write"))
				} else {
					require.ErrorContains(t, startProcessor(w, count).result(t), "may already contain the record")
				}
				require.Equal(t, map[string]string{"count/a": "1", "count/b": "1"}, w.Values(0))
				require.ElementsMatch(t, []string{"0", "1"}, outputValues(w))
			})
		})
	}
}

func TestOutputsAfterAPrefixedStateAreReportedAndStillProduced(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := processAll(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			assert.NoError(t, countUnderKeys(m, r, "count/a"))
			return m.Submit(r, persistence.Batch{Outputs: offsetOutput(r)})
		})
		require.Equal(t, []string{"0"}, outputValues(w))
		require.True(t, p.log.Has("level=WARN", "outputs follow a snapshot"))
	})
}

func TestARedeliveredRecordThatMissesItsEarlierWriteIsReported(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		countByClock := func(m *persistence.Module, r *kgo.Record) error {
			return countUnderKeys(m, r, "a/"+time.Now().String())
		}

		produceKeys(w, 0, "a")
		leaveBegun(t, w, "a", countByClock)
		require.True(t, processAll(t, w, 1, countByClock).log.Has("level=WARN", "may take effect twice"))
	})
}

func TestFlushedOutputsAreNotRepeated(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		flush := func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(m.Submit(r, persistence.Batch{Outputs: offsetOutput(r)}), m.Flush(r.Context))
		}

		produceKeys(w, 0, "a b c")
		failAtFirstRecord(t, w, flush)
		require.ElementsMatch(t, []string{"1", "2"}, outputValues(w))
		processAll(t, w, 3, flush)
		require.ElementsMatch(t, []string{"0", "1", "2"}, outputValues(w))
	})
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
						processOnlyInAPollLoop(w, 0, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "old") })
					}
					failAtFirstRecord(t, w, count)
					processAll(t, w, 2, count)

					shared := commands[0][strings.LastIndex(commands[0], " ")+1:]
					require.Equal(t, "2", w.Values(0)[shared])
				})
			})
		}
	}
}

func TestASharedStateRemembersABegunRecordAmongManyWriters(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			time.Sleep(time.Duration(r.Offset%50) * 50 * time.Millisecond)
			return countUnderKeys(m, r, string(r.Key), "total")
		}

		produceKeys(w, 0, "begun"+distinctKeys(49))
		leaveBegun(t, w, "begun", count)
		produceKeys(w, 0, distinctKeys(50))
		failAtFirstRecord(t, w, count)
		processAll(t, w, 100, count)
		require.Equal(t, "100", w.Values(0)["total"])

		for _, snapshot := range w.Read(w.State, 0) {
			for _, header := range snapshot.Headers {
				require.Less(t, len(header.Value), 200)
			}
		}
	})
}

func TestAConflictIsRefusedAndItsRemedyGivesTheRightResult(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			total, _, err := m.Recover(r.Context, []byte("sum"))
			if err != nil || total.Contains(r) {
				return err
			}
			time.Sleep(time.Duration(2-r.Offset) * time.Second)
			return m.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value), total.Update(r, plusOne(total)))
		}

		produceKeys(w, 0, "a b")
		err := startProcessor(w, count).result(t)
		require.ErrorIs(t, err, persistence.ErrKeyOrder)
		require.Regexp(t, `call for key "a".*state key "sum".*record key "b".*MaxConcurrentCalls\(1\)`, err.Error())
		require.Equal(t, map[string]string{"b": "b", "sum": "1"}, w.Values(0))

		p := startProcessor(w, count, persistence.MaxConcurrentCalls(1))
		w.Eventually("both records are committed", func() bool { return w.Committed(0).Offset == 2 })
		require.NoError(t, p.stop(t))
		require.Equal(t, map[string]string{"a": "a", "b": "b", "sum": "2"}, w.Values(0))
	})
}

func TestAWriteOutsideACallCannotOverwriteANewerState(t *testing.T) {
	checkStaleOutsideWrite(t, "a", countRecord)
}

func TestAWriteOutsideACallCannotOverwriteANewerValueWithTheSameOffsets(t *testing.T) {
	checkStaleOutsideWrite(t, "session/a", func(m *persistence.Module, r *kgo.Record) error {
		state, _, err := m.Recover(r.Context, []byte("session/a"))
		if err != nil {
			return err
		}
		state.Value = []byte{byte(r.Offset)}
		return m.Write(r.Context, state)
	})
}

func checkStaleOutsideWrite(t *testing.T, stateKey string, process func(*persistence.Module, *kgo.Record) error) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		contexts := make(chan context.Context, 2)
		p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			contexts <- r.Context
			return process(m, r)
		})
		countAndRecover := func(records int64) (context.Context, persistence.Snapshot) {
			produceKeys(w, 0, "a")
			w.Eventually("the record is committed", func() bool { return w.Committed(0).Offset == records })
			ctx := <-contexts
			state, _, err := p.Recover(ctx, []byte(stateKey))
			require.NoError(t, err)
			return ctx, state
		}

		_, stale := countAndRecover(1)
		ctx, current := countAndRecover(2)
		require.ErrorIs(t, p.Write(ctx, stale.Update(nil, nil)), persistence.ErrKeyOrder)
		require.NoError(t, p.Write(ctx, current.Update(nil, nil)))
		require.Empty(t, w.Values(0))
		require.NoError(t, p.stop(t))
	})
}

// Every second record waits for the first one, which gives the longest possible progress list.
func TestOnlyAFunctionWithOtherStatesStaysWithinTheProgressList(t *testing.T) {
	tier.Long(t)
	const pairs = 5500
	for name, c := range map[string]struct {
		prefixFrom           int64 // the offset from which the records use a prefix
		minStates, maxStates int
	}{
		"own keys":                 {2 * pairs, pairs, pairs},
		"prefixed keys":            {0, 4500, 4800},
		"a prefix beyond the list": {10_000, 4500, 5000}, // the takeover cancels the writes in flight
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceLongestList(w, pairs)
				proceed := make(chan struct{})
				p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
					switch {
					case string(r.Key) == "slow":
						<-proceed
						return nil
					case r.Offset >= c.prefixFrom:
						return countUnderKeys(m, r, "count/"+string(r.Key))
					}
					return countRecord(m, r)
				}, persistence.MaxOutstandingRecords(2*pairs))

				w.Eventually("the other keys have run ahead", func() bool { return len(w.Committed(0).Metadata) > 3000 })
				time.Sleep(time.Second)
				states := len(w.Values(0))
				assert.GreaterOrEqual(t, states, c.minStates)
				assert.LessOrEqual(t, states, c.maxStates)
				assert.NotContains(t, w.Values(0), "count/k5000", "a record beyond the list has used a prefixed state")
				assert.Less(t, len(w.Committed(0).Metadata), 4096)

				close(proceed)
				w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 2*pairs })
				require.NoError(t, p.stop(t))
				require.Len(t, w.Values(0), pairs)
			})
		})
	}
}

func TestAWriteThroughThePartitionsHandleIdentifiesItsReplay(t *testing.T) {
	for _, isLiteral := range []bool{false, true} {
		t.Run(fmt.Sprint("literal ", isLiteral), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				count := func(m *persistence.Module, r *kgo.Record) error {
					state, _, err := m.Recover(r.Context, []byte("count/a"))
					if err != nil || state.Contains(r) {
						return err
					}

					next := state.Update(r, plusOne(state))
					if isLiteral {
						next = persistence.Snapshot{Key: next.Key, Value: next.Value, SourceOffset: r.Offset}
					}
					handle, _ := m.Partition(r.Partition)
					return handle.Write(w.Ctx, next)
				}

				produceKeys(w, 0, "a")
				leaveBegun(t, w, "a", count)
				processAll(t, w, 1, count)
				require.Equal(t, map[string]string{"count/a": "1"}, w.Values(0))
			})
		})
	}
}

// The first record writes nothing, and the others write the total one after the other.
func TestASharedStateSurvivesAReplayWithoutTheList(t *testing.T) {
	for name, c := range map[string]struct{ keys, want string }{
		"more writers than it names": {"slow" + distinctKeys(12), "12"},
		"a blind write":              {"slow reset a b", "102"},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				count := func(m *persistence.Module, r *kgo.Record) error {
					time.Sleep(time.Duration(r.Offset) * 100 * time.Millisecond)
					switch string(r.Key) {
					case "slow":
						return nil
					case "reset":
						assert.NoError(t, countRecord(m, r))
						return m.Write(r.Context, persistence.NewSnapshot(r, []byte("sum"), []byte("100")))
					}

					total, _, err := m.Recover(r.Context, []byte("sum"))
					if err != nil || total.Contains(r) {
						return err
					}
					return m.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value), total.Update(r, plusOne(total)))
				}

				produceKeys(w, 0, c.keys)
				require.True(t, redeliverAll(t, w, count).log.Has("level=WARN", "reach it in any order"))
				processAll(t, w, int64(len(strings.Fields(c.keys))), count)
				require.Equal(t, c.want, w.Values(0)["sum"])
			})
		})
	}
}

func TestAFunctionMayRecognizeItsStepsByTheirStates(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		createIfAbsent := func(keys ...string) processFunc {
			return func(m *persistence.Module, r *kgo.Record) error {
				for _, key := range keys {
					state, found, err := m.Recover(r.Context, []byte(key))
					if err == nil && !found {
						err = m.Write(r.Context, state.Update(r, r.Value))
					}
					if err != nil {
						return err
					}
				}
				return nil
			}
		}

		produceKeys(w, 0, "a")
		leaveBegun(t, w, "a", createIfAbsent("order/a"))
		processAll(t, w, 1, createIfAbsent("order/a", "receipt/a"))
		require.Equal(t, map[string]string{"order/a": "a", "receipt/a": "a"}, w.Values(0))
	})
}

// The older record of "a" is too far ahead for its input's list, whereas the newer one would be listed in the other input.
func TestBlindWritesFromTwoInputsKeepTheirOrderBeyondTheList(t *testing.T) {
	const pairs = 5000
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		second := addSecondInput(w)
		produceLongestList(w, pairs)
		produceCommands(w, w.Input, "a old")
		produceCommands(w, second, "a new")
		store := func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) != "a" {
				return nil
			}
			return m.Write(r.Context, persistence.Snapshot{}.Update(r, r.Value))
		}

		first := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "slow" {
				time.Sleep(5 * time.Second)
				return errInjected
			}
			return store(m, r)
		}, persistence.MaxOutstandingRecords(3*pairs))
		require.ErrorIs(t, first.result(t), errInjected)

		processAll(t, w, 2*pairs+1, store)
		require.Equal(t, map[string]string{"a": "new"}, w.Values(0))
	})
}
