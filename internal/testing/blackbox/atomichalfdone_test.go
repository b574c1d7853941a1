package blackbox

import (
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests records that an earlier owner has left half done. Such an owner committed in the middle of a call, and listed
// the record as begun. No loop does that any more, so the tests store the snapshots and the list by hand.

// leaveFirstBegun stores the commit of an owner that has begun the first record, whose key is "a", and has written "1" to the states.
func leaveFirstBegun(t *testing.T, w *kit.Env, states ...string) {
	t.Helper()
	leaveLists(t, w, "B")
	for _, key := range states {
		if key == "a" {
			storeState(w, key, "1", "=0,-1")
		} else {
			storeState(w, key, "1", "=0,-1,<a>:0")
		}
	}
}

func TestAHalfDoneRecordIsRefusedAndItsRemedyIsExact(t *testing.T) {
	for written, missing := range map[string]string{"a": "spent/a", "spent/a": "a"} {
		t.Run("without "+missing, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "a a")
				leaveFirstBegun(t, w, written)

				for range 2 { // a restart does not clear the refusal
					err := start(w, func(m *persistence.Module, r *kgo.Record) error { return increment(m, r, written, missing) }).result(t)
					require.ErrorContains(t, err, "may be half done")
					require.ErrorContains(t, err, fmt.Sprintf("state key %q does not", missing))
					require.ErrorContains(t, err, "ask Snapshot.Contains for each state")
					require.Equal(t, map[string]string{written: "1"}, w.Values(0))
					require.Zero(t, w.Committed(0).Offset)
				}

				start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, written, missing) })
				require.Equal(t, map[string]string{"a": "2", "spent/a": "2"}, w.Values(0))
			})
		})
	}
}

// A handler keeps no progress list, so any of its records may be half done.
func TestARecordThatAHandlerHasLeftHalfDoneIsRefusedAndItsRemedyIsExact(t *testing.T) {
	for written, missing := range map[string]string{"a": "spent/a", "spent/a": "a"} {
		t.Run("without "+missing, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "a a")
				handler := w.Start(false)
				first := handler.Own().Events(w, 1)[0]
				require.NoError(t, countUnderKeys(handler.Module, first, written))
				require.NoError(t, handler.Stop())

				err := start(w, func(m *persistence.Module, r *kgo.Record) error { return increment(m, r, written, missing) }).result(t)
				require.ErrorContains(t, err, "may be half done")

				start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, written, missing) })
				require.Equal(t, map[string]string{"a": "2", "spent/a": "2"}, w.Values(0))
			})
		})
	}
}

// The pool has written a later record of another key to the shared state, which therefore seems to contain the first record.
func TestAFunctionThatAsksOnlyItsOwnStateContinuesAPoolWithASharedState(t *testing.T) {
	count := func(m *persistence.Module, r *kgo.Record) error {
		own, _, err := m.Recover(r.Context, r.Key)
		if err != nil || own.Contains(r) {
			return err
		}
		total, _, err := m.Recover(r.Context, []byte("total"))
		if err != nil {
			return err
		}
		return m.Write(r.Context, own.Update(r, plusOne(own)), total.Update(r, plusOne(total)))
	}

	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a b")
		pool := w.Start(false)
		owner := pool.Own()
		second := owner.Events(w, 2)[1]
		require.NoError(t, count(pool.Module, second))
		require.NoError(t, owner.Done(second))
		require.NoError(t, pool.Stop())

		start.run(t, w, 2, count)
		require.Equal(t, map[string]string{"a": "1", "b": "1", "total": "2"}, w.Values(0))
	})
}

// No record is half done here, so a state that lacks a record does not show a missing write.
func TestAfterAnOffsetResetTheStatesDecideEvenIfTheFunctionAsks(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		day := "monday/a"
		count := func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(countUnderKeys(m, r, "a", day), emitOffset(m, r))
		}
		produceKeys(w, 0, "a a")
		start.run(t, w, 2, count)

		day = "tuesday/a"
		rewindToStart(w)
		start.run(t, w, 2, count, acceptReset)
		require.Equal(t, map[string]string{"a": "2", "monday/a": "2"}, w.Values(0))
		require.Equal(t, []string{"0", "1"}, outputValues(w))
	})
}

func TestABegunRecordIsNamedEvenIfTheFunctionSkipsIt(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		leaveFirstBegun(t, w, "a")

		p := start.run(t, w, 1, func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "a") })
		require.Len(t, p.log.Lines("level=WARN", "had begun the record", "at offset 0"), 1)
	})
}

// The function fails before it shows that a write is missing.
func TestAnErrorDoesNotMakeALoopDropAHalfDoneRecord(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		leaveFirstBegun(t, w, "a")

		err := start(w, func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(increment(m, r, "a"), errInjected)
		}).result(t)
		require.ErrorIs(t, err, errInjected)
		require.ErrorContains(t, err, "may be half done")
		require.Zero(t, w.Committed(0).Offset)
	})
}

// Nothing shows whether the earlier owner has written the output, so the loop cannot refuse the record, and names it instead.
func TestABegunRecordWhoseStatesAreCompleteIsSkipped(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a a")
		leaveFirstBegun(t, w, "a", "spent/a")

		p := start.run(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(increment(m, r, "a", "spent/a"), emitOffset(m, r))
		})
		require.Equal(t, map[string]string{"a": "2", "spent/a": "2"}, w.Values(0))
		require.Equal(t, []string{"1"}, outputValues(w))
		require.Len(t, p.log.Lines("level=WARN", "had begun the record", "are lost", "at offset 0"), 1)
		require.Empty(t, p.log.Lines("this is expected"))
	})
}

func TestAFunctionThatAsksOnlyItsLastStateCompletesAHalfDoneRecord(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		leaveFirstBegun(t, w, "a")

		start.run(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(setText(m, r, "a", "1"), countUnderKeys(m, r, "spent/a"))
		})
		require.Equal(t, map[string]string{"a": "1", "spent/a": "1"}, w.Values(0))
	})
}

// The other input's records arrive later, but have earlier timestamps, so the second owner polls them first.
func TestABegunRecordPrecedesItsKeysRecordsOfAnotherInput(t *testing.T) {
	for _, turns := range []int{1, 200} {
		t.Run(strconv.Itoa(turns), func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				second := addSecondInput(w)
				earlier := time.Now().Add(-time.Minute)
				produceCommands(w, w.Input, "a count")
				leaveFirstBegun(t, w, "page/a")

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

func TestTheSearchForABegunRecordDoesNotPollTheWholeBacklogOfAnotherInput(t *testing.T) {
	const olderRecords = 200
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		second := addSecondInput(w)
		earlier := time.Now().Add(-time.Minute)
		produceKeys(w, 0, "a")
		leaveFirstBegun(t, w, "a")
		for range olderRecords {
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: second, Key: []byte("b"), Timestamp: earlier}).FirstErr())
		}

		var calls, callsUpToBegun atomic.Int64
		start.run(t, w, 1, func(_ *persistence.Module, r *kgo.Record) error {
			if n := calls.Add(1); string(r.Key) == "a" {
				callsUpToBegun.Store(n)
			}
			return nil
		}, persistence.MaxOutstandingRecords(10), persistence.Kafka(kgo.FetchMaxPartitionBytes(1000)))
		require.Less(t, callsUpToBegun.Load(), int64(olderRecords))
	})
}

// The next owner updates the total, and fails before it reaches the begun record.
func TestASharedStateRemembersABegunRecordAmongManyWriters(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		count := func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "total") }
		produceKeys(w, 0, distinctKeys(6))
		leaveLists(t, w, "-BFF-F")
		storeState(w, "total", "4", "=5,-1,0:3,<k1>:1,<k5>:5/"+progressList("--FF"))

		require.ErrorIs(t, start(w, failAt(1, count)).result(t), errInjected)
		start.run(t, w, 6, count)
		require.Equal(t, map[string]string{"total": "6"}, w.Values(0))
	})
}
