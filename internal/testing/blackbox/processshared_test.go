package blackbox

import (
	"context"
	"fmt"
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

// This file tests states that have several writers under Process.

// countInSum counts a record in the state "sum", and produces its offset.
func countInSum(m *persistence.Module, r *kgo.Record) error {
	time.Sleep(time.Duration(r.Offset) * 100 * time.Millisecond) // the calls take turns, so they do not conflict
	sum, _, err := m.Recover(r.Context, []byte("sum"))
	if err != nil || sum.Contains(r) {
		return err
	}

	snapshots := []persistence.Snapshot{persistence.NewSnapshot(r, r.Key, r.Value), sum.Update(r, plusOne(sum))}
	return m.Apply(r.Context, persistence.Batch{Snapshots: snapshots, Outputs: offsetOutput(r)})
}

// leaveUnlistedBacklog leaves a snapshot and a commit without a progress list.
func leaveUnlistedBacklog(w *kit.Env) {
	processOnlyInAPollLoop(w, 0, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "old") })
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
					leaveUnlistedBacklog(w)
				}

				redeliverAll(t, w, countInSum)
				processAll(t, w, int64(c.records), countInSum)
				require.Equal(t, strconv.Itoa(c.records), w.Values(0)["sum"])
				require.Len(t, outputValues(w), c.records)
			})
		})
	}
}

func TestASharedStateBesideAPrivateStateIsReported(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b")
		p := processAll(t, w, 2, countInSum)
		require.Len(t, p.log.Lines("level=WARN", "does not include the record's key", "MaxConcurrentCalls(1)"), 1)
	})
}

func TestARepeatedBlindWriteIsReportedAndKeepsABegunWriter(t *testing.T) {
	for _, isUnlisted := range []bool{false, true} {
		t.Run(fmt.Sprint("unlisted backlog ", isUnlisted), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				process := func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Key) != "reset" {
						return countInSum(m, r)
					}
					assert.NoError(t, countRecord(m, r))
					return m.Write(r.Context, persistence.NewSnapshot(r, []byte("sum"), []byte("100")))
				}

				produceKeys(w, 0, "reset a")
				if isUnlisted {
					leaveUnlistedBacklog(w)
				}
				first := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
					assert.NoError(t, process(m, r))
					time.Sleep(time.Second) // both calls write before the first failure stops the member
					return errInjected
				})
				require.ErrorIs(t, first.result(t), errInjected)

				second := processAll(t, w, 2, process)
				require.Equal(t, []string{"1"}, outputValues(w))
				require.True(t, second.log.Has("level=WARN", "overwrites a state that another record key has written since"))
			})
		})
	}
}

func TestACallThatOverwritesABlindWriteOutsideAnyCallIsReported(t *testing.T) {
	for name, c := range map[string]struct {
		key        string
		isReported bool
	}{"the updated state": {"a", true}, "a state that is only read": {"rate", false}} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a a")
				var finished context.Context
				p := processAll(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
					if r.Offset == 0 {
						finished = r.Context
						return nil
					}

					_, _, err := m.Recover(r.Context, []byte("rate"))
					assert.NoError(t, err)
					state, _, err := m.Recover(r.Context, r.Key)
					assert.NoError(t, err)
					assert.NoError(t, m.Write(finished, persistence.NewSnapshot(nil, []byte(c.key), []byte("100"))))
					return m.Write(r.Context, state.Update(r, plusOne(state)))
				})
				require.Equal(t, c.isReported, p.log.Has("level=WARN", "outside any call", "state_key="+c.key))
			})
		})
	}
}

func TestAConflictWithAnUpdateOutsideAnyCallHasARemedyThatWorks(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a a")
		var finished context.Context
		p := startProcessor(w, func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				finished = r.Context
				return nil
			}

			state, _, err := m.Recover(r.Context, r.Key)
			assert.NoError(t, err)
			outside, _, err := m.Recover(finished, r.Key)
			assert.NoError(t, err)
			assert.NoError(t, m.Write(finished, outside.Update(nil, []byte("100"))))
			return m.Write(r.Context, state.Update(r, plusOne(state)))
		}, persistence.MaxConcurrentCalls(1))

		err := p.result(t)
		require.ErrorIs(t, err, persistence.ErrKeyOrder, "one call at a time does not help")
		require.ErrorContains(t, err, "a write outside any call")
		require.ErrorContains(t, err, "send that change as an input record")
	})
}
