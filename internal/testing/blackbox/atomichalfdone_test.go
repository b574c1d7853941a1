package blackbox

import (
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests records that an earlier owner has left half done. Such an owner committed in the middle of a call, and listed
// the record as begun. No loop does that any more, so the tests store the snapshots and the list by hand.

// leaveBegun stores the commit of an owner that has begun the first records of the input, which have the given keys. Each has
// written "1" to the states that statesOf returns for its key.
func leaveBegun(t *testing.T, w *kit.Env, keys []string, statesOf func(key string) []string) {
	t.Helper()
	failing := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
		_, _, err := m.Recover(r.Context, r.Key)
		return errors.Join(err, errInjected)
	})
	require.ErrorIs(t, failing.result(t), errInjected) // its takeover has committed all other fields

	for offset, key := range keys {
		for _, stateKey := range statesOf(key) {
			snapshot := snapshotOfBegun(w, key, int64(offset), stateKey)
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, snapshot).FirstErr())
		}
	}

	list := format.Progress{Runs: []format.StatusRun{{End: int64(len(keys)), Status: format.RecordBegun}}}
	metadata := w.Committed(0).Metadata
	require.Regexp(t, progressField, metadata)
	commit := kadm.Offset{Topic: w.Input, LeaderEpoch: -1}
	commit.Metadata = progressField.ReplaceAllString(metadata, ";progress="+list.Encode())
	require.NoError(t, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, kadm.OffsetsList{commit}.Offsets()))
}

// leaveFirstBegun is leaveBegun for the first record, whose key is "a".
func leaveFirstBegun(t *testing.T, w *kit.Env, states ...string) {
	t.Helper()
	leaveBegun(t, w, []string{"a"}, func(string) []string { return states })
}

// snapshotOfBegun returns the first snapshot of a state, as written for a record that follows no finished record.
func snapshotOfBegun(w *kit.Env, recordKey string, offset int64, stateKey string) *kgo.Record {
	headers := []kgo.RecordHeader{{Key: format.SourceOffset, Value: strconv.AppendInt(nil, offset, 10)}}
	if stateKey != recordKey {
		writer := format.Writer{ID: format.WriterOfKey([]byte(recordKey)), Offset: offset}
		writers := format.Writers{Source: offset, CompletedPrefix: -1, Recent: []format.Writer{writer}}
		headers = append(headers, kgo.RecordHeader{Key: format.WritersHeader, Value: format.AppendWriters(nil, format.Primary, writers)})
	}
	return &kgo.Record{Topic: w.State, Key: []byte(stateKey), Value: []byte("1"), Headers: headers}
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
		start.run(t, w, 2, count)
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

func TestASharedStateRemembersABegunRecordAmongManyWriters(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		count := func(m *persistence.Module, r *kgo.Record) error {
			time.Sleep(time.Duration(r.Offset%50) * 50 * time.Millisecond)
			return countUnderKeys(m, r, string(r.Key), "total")
		}

		produceKeys(w, 0, "a"+distinctKeys(49))
		leaveFirstBegun(t, w, "a", "total")
		failAtFirstRecord(t, w, count)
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
