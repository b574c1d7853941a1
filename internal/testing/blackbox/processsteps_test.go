package blackbox

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests functions of Process that write a prefixed state in steps, or without Update.

func TestAnIntermediateStateWithoutUpdateIsCompletedInAReplay(t *testing.T) {
	for name, c := range map[string]struct{ asksContains, repeatsPending bool }{
		"Contains":                 {true, true},
		"Contains and the value":   {true, false},
		"the final value":          {false, true},
		"the values of both steps": {false, false},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				pay := func(isInterrupted bool) processFunc {
					return func(m *persistence.Module, r *kgo.Record) error {
						state, found, err := m.Recover(r.Context, append([]byte("payment/"), r.Key...))
						isPaid := string(state.Value) == "paid"
						if c.asksContains {
							isPaid = state.Contains(r)
						}
						if err != nil || isPaid {
							return err
						}

						if !found || c.repeatsPending {
							state.Value = []byte("pending")
							assert.NoError(t, m.Write(r.Context, state))
						}
						if isInterrupted {
							return nil
						}
						return m.Write(r.Context, state.Update(r, []byte("paid")))
					}
				}

				produceKeys(w, 0, "a")
				leaveBegun(t, w, "a", pay(true))
				produceKeys(w, 0, "b")
				processAll(t, w, 2, pay(false))
				require.Equal(t, map[string]string{"payment/a": "paid", "payment/b": "paid"}, w.Values(0))
			})
		})
	}
}

// payInTwoUpdates names the record in both of its snapshots, and finds its next step by the state's value.
type payInTwoUpdates struct{ asksContains, isInterrupted bool }

func (p payInTwoUpdates) process(m *persistence.Module, r *kgo.Record) error {
	state, found, err := m.Recover(r.Context, append([]byte("payment/"), r.Key...))
	isReplay := p.asksContains && found && state.Contains(r)
	if err != nil || (isReplay && string(state.Value) == "paid") {
		return err
	}

	if !found {
		err = m.Write(r.Context, state.Update(r, []byte("pending")))
	}
	if err != nil || p.isInterrupted {
		return err
	}
	return m.Write(r.Context, state.Update(r, []byte("paid")))
}

func TestASecondUpdateOfAPrefixedStateIsReportedAndWritten(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := processAll(t, w, 1, payInTwoUpdates{asksContains: true}.process)
		require.Equal(t, map[string]string{"payment/a": "paid"}, w.Values(0))
		require.True(t, p.log.Has("level=WARN", "updated twice"))
	})
}

func TestAReplayDoesNotLeaveOutTheSecondUpdateOfAPrefixedState(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		leaveBegun(t, w, "a", payInTwoUpdates{isInterrupted: true}.process)
		for range 2 { // a restart must not clear the refusal
			require.ErrorContains(t, startProcessor(w, payInTwoUpdates{}.process).result(t), "may already contain the record")
		}

		processAll(t, w, 1, payInTwoUpdates{asksContains: true}.process)
		require.Equal(t, map[string]string{"payment/a": "paid"}, w.Values(0))
	})
}

// The first step updates "order/a". Both steps overwrite "status/a" without reading it.
func TestAReplayDoesNotLeaveOutAStepThatOverwritesAnEarlierStep(t *testing.T) {
	for name, c := range map[string]struct{ updatesCharge, submits, isRefused bool }{
		"with an update": {updatesCharge: true},
		"submitted":      {submits: true},
		"neither":        {isRefused: true},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				order := func(m *persistence.Module, r *kgo.Record) error {
					state, found, err := m.Recover(r.Context, []byte("order/a"))
					if err != nil || found {
						return err
					}
					return m.Write(r.Context, state.Update(r, r.Value), persistence.NewSnapshot(r, []byte("status/a"), []byte("pending")))
				}
				orderAndPay := func(m *persistence.Module, r *kgo.Record) error {
					assert.NoError(t, order(m, r))
					paid := persistence.NewSnapshot(r, []byte("status/a"), []byte("paid"))
					batch := persistence.Batch{Snapshots: []persistence.Snapshot{paid}, Outputs: offsetOutput(r)}
					if c.updatesCharge {
						charge, _, err := m.Recover(r.Context, []byte("charge/a"))
						assert.NoError(t, err)
						batch.Snapshots = append(batch.Snapshots, charge.Update(r, r.Value))
					}

					if c.submits {
						return m.Submit(r, batch)
					}
					return m.Apply(r.Context, batch)
				}

				produceKeys(w, 0, "a")
				leaveBegun(t, w, "a", order)
				if c.isRefused {
					require.ErrorContains(t, startProcessor(w, orderAndPay).result(t), "may already contain the record")
					return
				}
				processAll(t, w, 1, orderAndPay)
				require.Equal(t, "paid", w.Values(0)["status/a"])
				require.Equal(t, []string{"0"}, outputValues(w))
			})
		})
	}
}

func TestARestartDoesNotClearTheRefusalOfAPrefixedStepAfterTheOwnState(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		pay := func(m *persistence.Module, r *kgo.Record) error {
			state, found, err := m.Recover(r.Context, []byte("payment/a"))
			assert.NoError(t, err)
			if !found {
				assert.NoError(t, m.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value), state.Update(r, []byte("pending"))))
			}

			_, _, err = m.Recover(r.Context, r.Key)
			assert.NoError(t, err)
			return m.Write(r.Context, state.Update(r, []byte("paid")))
		}

		produceKeys(w, 0, "a")
		for range 2 {
			require.ErrorContains(t, startProcessor(w, pay).result(t), "already contain")
		}
	})
}

// The function writes "order/a" unless that state exists, and then overwrites "latest".
func TestAReplayedOverwriteAfterASkippedStepTakesEffectOnce(t *testing.T) {
	orderAndOverwrite := func(namesOrder bool, send func(*persistence.Module, *kgo.Record, persistence.Batch) error) processFunc {
		return func(m *persistence.Module, r *kgo.Record) error {
			time.Sleep(time.Duration(r.Offset) * time.Second) // the calls take turns
			latest := persistence.NewSnapshot(r, []byte("latest"), r.Key)
			order, found, err := m.Recover(r.Context, append([]byte("order/"), r.Key...))
			if err == nil && !found {
				next := order.Update(nil, r.Value)
				if namesOrder {
					next = order.Update(r, r.Value)
				}
				err = m.Write(r.Context, next, latest)
			}
			if err != nil {
				return err
			}
			return send(m, r, persistence.Batch{Snapshots: []persistence.Snapshot{latest}})
		}
	}
	apply := func(m *persistence.Module, r *kgo.Record, b persistence.Batch) error { return m.Apply(r.Context, b) }
	submitOutput := func(m *persistence.Module, r *kgo.Record, b persistence.Batch) error {
		b.Outputs = offsetOutput(r)
		return m.Submit(r, b)
	}

	t.Run("a begun record submits", func(t *testing.T) {
		processTest(t, 1, func(t *testing.T, w *kit.Env) {
			produceKeys(w, 0, "a")
			leaveBegun(t, w, "a", orderAndOverwrite(false, apply))
			processAll(t, w, 1, orderAndOverwrite(false, submitOutput))
			require.Equal(t, []string{"0"}, outputValues(w))
		})
	})
	t.Run("a finished record submits again", func(t *testing.T) {
		processTest(t, 1, func(t *testing.T, w *kit.Env) {
			produceKeys(w, 0, "a")
			processAll(t, w, 1, orderAndOverwrite(true, submitOutput))
			w.SetOffset(0, 0)
			require.ErrorContains(t, startProcessor(w, orderAndOverwrite(true, submitOutput)).result(t), "may already contain the record")
			require.Equal(t, []string{"0"}, outputValues(w))
		})
	})
	t.Run("another key has written since", func(t *testing.T) {
		processTest(t, 1, func(t *testing.T, w *kit.Env) {
			produceKeys(w, 0, "a b")
			leaveBegun(t, w, "a", orderAndOverwrite(true, apply))
			processAll(t, w, 2, orderAndOverwrite(true, apply))
			require.Equal(t, "b", w.Values(0)["latest"])
		})
	})
}

func TestAnOverwriteIdentifiesTheReplayOfAnUpdateThatOmitsTheRecord(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			state, _, err := m.Recover(r.Context, []byte("count/a"))
			assert.NoError(t, err)
			snapshots := []persistence.Snapshot{state.Update(nil, plusOne(state)), persistence.NewSnapshot(r, []byte("last/a"), r.Value)}
			return m.Apply(r.Context, persistence.Batch{Snapshots: snapshots, Outputs: offsetOutput(r)})
		}

		produceKeys(w, 0, "a")
		leaveBegun(t, w, "a", count)
		processAll(t, w, 1, count)
		require.Equal(t, "1", w.Values(0)["count/a"])
		require.Equal(t, []string{"0"}, outputValues(w))
	})
}

// The function counts in two states, and is not told the outcome of its second batch.
func TestARetryWithoutContainsDoesNotCountTwiceInAPrefixedState(t *testing.T) {
	for name, rereadKey := range map[string]string{"the first state": "first/a", "the second state": "second/a"} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				network := w.NewNetwork()
				produceKeys(w, 0, "a")
				p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
					count := func(key string) persistence.Batch {
						state, _, err := m.Recover(r.Context, []byte(key))
						assert.NoError(t, err)
						return persistence.Batch{Snapshots: []persistence.Snapshot{state.Update(r, plusOne(state))}, Outputs: offsetOutput(r)}
					}
					assert.NoError(t, m.Apply(r.Context, count("first/a")))

					ctx, cancel := context.WithTimeout(r.Context, time.Second)
					defer cancel()
					reply := network.Next(kmsg.EndTxn, kit.HoldReply)
					assert.ErrorIs(t, m.Apply(ctx, count("second/a")), persistence.ErrUnknownOutcome)
					reply.Release()

					return m.Apply(r.Context, count(rereadKey))
				}, persistence.Kafka(network.Opt()))

				require.ErrorContains(t, p.result(t), "Snapshot.Contains")
				require.Equal(t, map[string]string{"first/a": "1", "second/a": "1"}, w.Values(0))
				require.Len(t, outputValues(w), 2)
			})
		})
	}
}

func TestAFinalStateWithoutUpdateIsReportedBeforeAnyReplay(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			state, _, err := m.Recover(r.Context, append([]byte("count/"), r.Key...))
			if err != nil || state.Contains(r) {
				return err
			}
			state.Value = plusOne(state)
			return m.Write(r.Context, state)
		}

		produceKeys(w, 0, "a b b")
		first := failAtFirstRecord(t, w, count)
		require.Len(t, first.log.Lines("level=WARN", "does not contain the record"), 1)

		processAll(t, w, 3, count)
		require.Equal(t, map[string]string{"count/a": "1", "count/b": "2"}, w.Values(0), "finished records are not redelivered")
	})
}

func TestAnIdempotentFunctionWithoutUpdateSurvivesOffsetResets(t *testing.T) {
	for _, isLiteral := range []bool{false, true} {
		t.Run(fmt.Sprint("literal ", isLiteral), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				keepLatest := func(m *persistence.Module, r *kgo.Record) error {
					time.Sleep(time.Duration(r.Offset*r.Offset) * 100 * time.Millisecond) // the calls take turns
					state, _, err := m.Recover(r.Context, []byte("latest/ab"))
					if err != nil {
						return err
					}
					if isLiteral {
						state = persistence.Snapshot{Key: state.Key}
					}
					state.Value = r.Value
					return m.Write(r.Context, state)
				}

				produceCommands(w, w.Input, "a 0", "a 1", "a 2", "b 3")
				processAll(t, w, 4, keepLatest)
				for range 2 { // the second replay finds the headers that the first replay has stored
					w.SetOffset(0, 1) // a literal has the source offset 0, so it contains the first record
					processAll(t, w, 4, keepLatest)
				}
				require.Equal(t, map[string]string{"latest/ab": "3"}, w.Values(0))
			})
		})
	}
}

func TestARepeatedBlindLiteralLetsTheLaterRecordsOfItsKeyApplyAgain(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		countOrReset := func(m *persistence.Module, r *kgo.Record) error {
			key := "count/" + string(r.Key)
			if string(r.Value) == "reset" {
				return m.Write(r.Context, persistence.Snapshot{Key: []byte(key), Value: []byte("100")})
			}
			return countUnderKeys(m, r, key)
		}

		produceCommands(w, w.Input, "slow", "a", "a reset", "a")
		redeliverAll(t, w, countOrReset)
		processAll(t, w, 4, countOrReset)
		require.Equal(t, "101", w.Values(0)["count/a"])
	})
}

// The literal has the source offset 0 by omission.
func TestALiteralOfAnotherKeyDoesNotHideTheFirstRecord(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b")
		failAtFirstRecord(t, w, func(m *persistence.Module, r *kgo.Record) error {
			return m.Write(r.Context, persistence.Snapshot{Key: []byte("a"), Value: []byte("100")})
		})
		processAll(t, w, 2, countRecord)
		require.Equal(t, map[string]string{"a": "101"}, w.Values(0))
	})
}

func TestAFunctionMayAskContainsBeforeEachStepWithoutUpdate(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		processAll(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			for range 10 {
				state, _, err := m.Recover(r.Context, []byte("steps/a"))
				if err != nil || state.Contains(r) {
					return err
				}

				state.Value = plusOne(state)
				if string(state.Value) == "3" {
					state = state.Update(r, state.Value)
				}
				assert.NoError(t, m.Write(r.Context, state))
			}
			return nil
		})
		require.Equal(t, map[string]string{"steps/a": "3"}, w.Values(0))
	})
}

func TestTwoStepsWithoutUpdateAreReportedAndLeftToTheFunction(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		// Each record takes two steps, and finds its next step by the state's value.
		stepUpTo := func(limit int) processFunc {
			return func(m *persistence.Module, r *kgo.Record) error {
				state, _, err := m.Recover(r.Context, []byte("steps/a"))
				for err == nil && len(state.Value) < 2*int(r.Offset+1) {
					if len(state.Value) == limit {
						return errInjected
					}
					state.Value = append(state.Value, 'x')
					err = m.Write(r.Context, state)
				}
				return err
			}
		}

		produceKeys(w, 0, "a")
		first := startProcessor(w, stepUpTo(1))
		require.ErrorIs(t, first.result(t), errInjected)
		require.True(t, first.log.Has("level=WARN", "Update and a nil event"))

		produceKeys(w, 0, "a")
		processAll(t, w, 2, stepUpTo(4))
		require.Equal(t, map[string]string{"steps/a": "xxxx"}, w.Values(0))
	})
}

func TestOutputsAfterAPrefixedStateInAReplayWithoutContains(t *testing.T) {
	for name, c := range map[string]struct{ usesUpdate, writesAgain, isRefused bool }{
		"the value shows the replay": {usesUpdate: true},
		"an idempotent write":        {writesAgain: true},
		"a repeated Update":          {usesUpdate: true, writesAgain: true, isRefused: true},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				store := func(m *persistence.Module, r *kgo.Record) error {
					state, found, err := m.Recover(r.Context, []byte("order/a"))
					if err != nil || (found && !c.writesAgain) {
						return err
					}
					state.Value = r.Value
					if c.usesUpdate {
						state = state.Update(r, r.Value)
					}
					return m.Write(r.Context, state)
				}
				storeAndSend := func(m *persistence.Module, r *kgo.Record) error {
					if err := store(m, r); err != nil {
						return err
					}
					return m.Submit(r, persistence.Batch{Outputs: offsetOutput(r)})
				}

				produceKeys(w, 0, "a")
				leaveBegun(t, w, "a", store)
				if c.isRefused {
					require.ErrorContains(t, startProcessor(w, storeAndSend).result(t), "may already contain the record")
					return
				}
				require.True(t, processAll(t, w, 1, storeAndSend).log.Has("level=WARN", "may take effect twice"))
				require.Equal(t, []string{"0"}, outputValues(w))
			})
		})
	}
}

func TestAnIntermediateOwnStateWithoutUpdateIsReported(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := processAll(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			state, _, err := m.Recover(r.Context, r.Key)
			if err != nil || state.Contains(r) {
				return err
			}
			state.Value = []byte("pending")
			assert.NoError(t, m.Write(r.Context, state))
			return m.Write(r.Context, state.Update(r, []byte("paid")))
		})
		require.True(t, p.log.Has("level=WARN", "Update and a nil event"))
	})
}

func TestAFunctionWithoutContainsMayCompleteTwoStatesInSteps(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		processAll(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			for _, key := range []string{"payment/a", "parcel/a"} {
				state, _, err := m.Recover(r.Context, []byte(key))
				assert.NoError(t, err)
				assert.NoError(t, m.Write(r.Context, state.Update(nil, []byte("pending"))))
				assert.NoError(t, m.Write(r.Context, state.Update(r, []byte("done"))))
			}
			return nil
		})
		require.Equal(t, map[string]string{"payment/a": "done", "parcel/a": "done"}, w.Values(0))
	})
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
				p := startProcessor(w, calls.around(count), persistence.OnMismatch(persistence.OffsetMissing, persistence.Accept))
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
		p := startProcessor(w, countRecord, persistence.OnMismatch(persistence.OffsetMissing, persistence.Accept))
		require.ErrorIs(t, p.result(t), persistence.SourceAboveInput)
	})
}
