package blackbox

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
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

		produceKeys(w, 0, "a a")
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
