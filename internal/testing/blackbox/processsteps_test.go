package blackbox

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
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
						time.Sleep(time.Second)
						if isInterrupted && r.Offset == 0 {
							return nil
						}
						return m.Write(r.Context, state.Update(r, []byte("paid")))
					}
				}

				produceKeys(w, 0, "a")
				if c.asksContains {
					produceKeys(w, 0, "b") // this call shows that the function has steps
				}
				leaveBegun(t, w, "a", pay(true))
				if !c.asksContains {
					produceKeys(w, 0, "b")
				}
				processAll(t, w, 2, pay(false))
				require.Equal(t, map[string]string{"payment/a": "paid", "payment/b": "paid"}, w.Values(0))
			})
		})
	}
}

func TestAFinalStateWithoutUpdateIsNotRepeatedAfterContains(t *testing.T) {
	for _, losesList := range []bool{false, true} {
		t.Run(fmt.Sprint("loses the list ", losesList), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				count := func(m *persistence.Module, r *kgo.Record) error {
					state, _, err := m.Recover(r.Context, append([]byte("count/"), r.Key...))
					if err != nil || state.Contains(r) {
						return err
					}
					state.Value = plusOne(state)
					return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: offsetOutput(r)})
				}

				produceKeys(w, 0, "a b b")
				leaveBegun(t, w, "a", count)
				if losesList {
					removeProgressLists(w)
				}
				processAll(t, w, 3, count)
				require.Equal(t, map[string]string{"count/a": "1", "count/b": "2"}, w.Values(0))
				require.ElementsMatch(t, []string{"0", "1", "2"}, outputValues(w))
			})
		})
	}
}

func TestAFinalStateWithoutUpdateKeepsAReplayFromAnotherBranch(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		bookOrReject := func(m *persistence.Module, r *kgo.Record) error {
			state, isBooked, err := m.Recover(r.Context, []byte("seat/a"))
			if err != nil || state.Contains(r) {
				return err
			}
			if isBooked {
				return m.Submit(r, persistence.Batch{Outputs: offsetOutput(r)})
			}
			state.Value = r.Value
			return m.Write(r.Context, state)
		}

		produceKeys(w, 0, "a a")
		leaveBegun(t, w, "a", bookOrReject)
		p := processAll(t, w, 2, bookOrReject)
		require.Equal(t, []string{"1"}, outputValues(w))
		require.True(t, p.log.Has("level=WARN", "if the snapshot was an intermediate step"))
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

func TestARetryAfterAnUnknownOutcomeIsNotASecondStep(t *testing.T) {
	for _, asksContains := range []bool{false, true} {
		t.Run(fmt.Sprint("Contains ", asksContains), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				backend, cluster := kit.Virtual(t)
				w := kit.NewEnv(t, backend, 1)
				w.Ctx = t.Context()

				produceKeys(w, 0, "a")
				p := processAll(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
					count := func(ctx context.Context) error {
						state, _, err := m.Recover(ctx, []byte("count/a"))
						if err != nil || (asksContains && state.Contains(r)) {
							return err
						}
						state.Value = plusOne(state)
						return m.Write(ctx, state)
					}

					ctx, cancel := context.WithCancel(r.Context)
					defer cancel()
					cluster.ControlKey(kmsg.Produce.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
						cluster.DropControl()
						cancel()
						cluster.SleepControl(func() { time.Sleep(100 * time.Millisecond) })
						return nil, nil, false
					})
					assert.ErrorIs(t, count(ctx), persistence.ErrUnknownOutcome)
					return count(r.Context)
				})
				require.Equal(t, map[string]string{"count/a": "1"}, w.Values(0))
				require.False(t, p.log.Has("level=WARN", "twice for one record"))
			})
		})
	}
}

func TestTwoStepsWithoutUpdateAreReportedAndThenLeftToTheFunction(t *testing.T) {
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
		processAll(t, w, 1, stepUpTo(2))

		// The next member fails in its first call.
		produceKeys(w, 0, "a")
		first := startProcessor(w, stepUpTo(3))
		require.ErrorIs(t, first.result(t), errInjected)
		require.True(t, first.log.Has("level=WARN", "Update and a nil event"))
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
					assert.NoError(t, store(m, r))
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

// The partitions can get different owners, so each partition's commit must say that the function has steps.
func TestAPartitionWithoutProgressCommitsThatTheFunctionHasSteps(t *testing.T) {
	processTest(t, 2, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "slow")
		produceKeys(w, 1, "a")
		p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			state, _, err := m.Recover(r.Context, append([]byte("payment/"), r.Key...))
			assert.NoError(t, err)
			state.Value = []byte("pending")
			assert.NoError(t, m.Write(r.Context, state))

			if string(r.Key) == "slow" {
				<-persistence.Revoked(r.Context)
				return persistence.ErrNotOwned
			}
			time.Sleep(time.Second)
			return m.Write(r.Context, state.Update(r, []byte("paid")))
		})

		time.Sleep(10 * time.Second)
		metadata := w.Committed(0).Metadata
		assert.Contains(t, metadata, ";steps=1")

		time.Sleep(time.Second)
		assert.Equal(t, metadata, w.Committed(0).Metadata, "one commit is enough")
		require.NoError(t, p.stop(t))
	})
}

// A state that is built without Update has no source offset, so only its writers refer to the old input.
func TestAStateWithoutUpdateSkipsNoRecordOfAnotherInput(t *testing.T) {
	tier.Long(t)
	for _, isSecondary := range []bool{false, true} {
		t.Run(fmt.Sprint("secondary ", isSecondary), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				count := func(m *persistence.Module, r *kgo.Record) error {
					state, _, err := m.Recover(r.Context, []byte("count/a"))
					if err != nil || state.Contains(r) {
						return err
					}
					state.Value = plusOne(state)
					return m.Write(r.Context, state)
				}
				run := func() error {
					p := startProcessor(w, count, persistence.OnMismatch(persistence.OffsetMissing, persistence.Accept))
					time.Sleep(10 * time.Second)
					return p.stop(t)
				}
				copyStateWithout := func(headerPrefix string) {
					records := w.Read(w.State, 0)
					last := records[len(records)-1]
					headers := slices.DeleteFunc(last.Headers, func(h kgo.RecordHeader) bool { return strings.HasPrefix(h.Key, headerPrefix) })

					w.State += "-copy"
					w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact"})
					copied := &kgo.Record{Topic: w.State, Key: last.Key, Value: last.Value, Headers: headers}
					require.NoError(t, w.Admin.ProduceSync(w.Ctx, copied).FirstErr())
					w.DeleteGroup()
				}

				input := w.Input
				if isSecondary {
					input = addSecondInput(w)
				}
				produceCommands(w, input, "a", "a", "a")
				require.NoError(t, run())

				w.Recreate(input)
				produceCommands(w, input, "a")
				copyStateWithout("persistence.")
				err := run()
				require.ErrorIs(t, err, persistence.SourceAboveInput, "the states are %v", w.Values(0))
				require.ErrorContains(t, err, "drop the header process.writers")

				copyStateWithout("process.writers")
				require.NoError(t, run())
				require.Equal(t, map[string]string{"count/a": "4"}, w.Values(0))
			})
		})
	}
}
