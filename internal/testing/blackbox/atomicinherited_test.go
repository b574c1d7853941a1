package blackbox

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests what an owner inherits from calls that committed out of order: progress lists with runs, and states that name several
// writers. No loop stores those any more, so the tests store them by hand.

// progressList encodes the statuses of the records from offset 0 on: "-" for unstarted, "B" for begun and "F" for finished.
func progressList(statuses string) string {
	var list format.Progress
	for offset, letter := range statuses {
		if offset == 0 || statuses[offset] != statuses[offset-1] {
			list.Runs = append(list.Runs, format.StatusRun{Status: format.RecordStatus(strings.IndexRune("-BF", letter))})
		}
		list.Runs[len(list.Runs)-1].End = int64(offset + 1)
	}
	return list.Encode()
}

// leaveLists commits offset 0 with a progressList for each of the first inputs. Call it after producing records, and before storeState.
func leaveLists(t *testing.T, w *kit.Env, statuses ...string) {
	t.Helper()
	failing := startSequential(w, func(m *persistence.Module, r *kgo.Record) error {
		_, _, err := m.Recover(r.Context, r.Key)
		return errors.Join(err, errInjected)
	})
	require.ErrorIs(t, failing.result(t), errInjected) // its takeover has committed all other fields

	inputs := append([]string{w.Input}, w.Secondary...)
	rewriteMetadata(w, func(topic, metadata string) string {
		require.Regexp(t, progressField, metadata)
		if input := slices.Index(inputs, topic); input < len(statuses) {
			return progressField.ReplaceAllString(metadata, ";progress="+progressList(statuses[input]))
		}
		return metadata
	})
}

var writerName = regexp.MustCompile("<.*?>")

// writersHeader returns a format.WritersHeader, in whose value <KEY> stands for the ID of a record key.
func writersHeader(value string) kgo.RecordHeader {
	value = writerName.ReplaceAllStringFunc(value, func(name string) string {
		return fmt.Sprintf("%x", format.WriterOfKey([]byte(strings.Trim(name, "<>"))))
	})
	return kgo.RecordHeader{Key: format.WritersHeader, Value: []byte(value)}
}

// storeState stores a snapshot whose transaction has committed offset 0. writers is the argument of writersHeader, and gives the source
// offsets. If it names no writer, the snapshot has only those offsets.
func storeState(w *kit.Env, key, value, writers string) {
	header := writersHeader(writers)
	headers := []kgo.RecordHeader{{Key: format.CommittableOffset, Value: []byte("0")}}
	for topic, stored := range format.AllWriters(header.Value) {
		if topic == format.Primary {
			headers = append(headers, kgo.RecordHeader{Key: format.SourceOffset, Value: fmt.Append(nil, stored.Source)})
		} else {
			headers = append(headers, kgo.RecordHeader{Key: format.FlowSources, Value: format.AppendSource(nil, topic, stored.Source)})
		}
	}
	if writerName.MatchString(writers) {
		headers = append(headers, header)
	}
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte(key), Value: []byte(value), Headers: headers}).FirstErr())
}

// failAt makes the calls for one offset fail.
func failAt(offset int64, process processFunc) processFunc {
	return func(m *persistence.Module, r *kgo.Record) error {
		if r.Offset == offset {
			return errInjected
		}
		return process(m, r)
	}
}

// The records leave no state, so only the list shows which of them are finished.
func TestAnInheritedListSurvivesCommitsAndTakeoversUntilItIsPassed(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, distinctKeys(8))
		leaveLists(t, w, "-FF-F-F")
		rewriteMetadata(w, func(_, metadata string) string { return metadata + ";room=100" })

		for _, offset := range []int64{0, 3, 5} {
			require.ErrorIs(t, start(w, failAt(offset, emitOffset)).result(t), errInjected)
			require.Equal(t, offset, w.Committed(0).Offset)
			require.Contains(t, w.Committed(0).Metadata, ";room=100")
		}

		start.run(t, w, 8, emitOffset)
		require.Equal(t, []string{"0", "3", "5", "7"}, outputValues(w))
		require.Contains(t, w.Committed(0).Metadata, ";progress=8,0,;")
		require.NotContains(t, w.Committed(0).Metadata, ";room=")
	})
}

func TestEachInputInheritsItsOwnListAndWriters(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		second := addSecondInput(w)
		produceCommands(w, w.Input, "a", "b", "c")
		produceCommands(w, second, "x", "y", "z")
		leaveLists(t, w, "-F", "-BF")
		storeState(w, "total", "3", "=1,-1,<b>:1&"+second+"=2,-1,<y>:1,<z>:2")
		count := func(m *persistence.Module, r *kgo.Record) error {
			return errors.Join(countUnderKeys(m, r, "total"), emitText(m, r, string(r.Key)))
		}

		require.ErrorIs(t, start(w, failAt(2, count)).result(t), errInjected)
		start.runForAllInputs(t, w, 3, count)
		require.Equal(t, map[string]string{"total": "6"}, w.Values(0))
		require.Equal(t, []string{"a", "c", "x", "y"}, outputValues(w))
	})
}

// The records 0 and 4 are unfinished. Each owner finishes one of them, and finds the commit as lose has left it.
func TestAStateThatWasWrittenOutOfOrderCountsEachRecordOnce(t *testing.T) {
	for loss, lose := range map[string]func(*kit.Env){
		"with the list":      func(*kit.Env) {},
		"without the list":   removeProgressLists,
		"without the commit": (*kit.Env).DeleteGroup,
	} {
		for name, c := range map[string]struct{ key, writers string }{
			"named writers":                  {"sum", "=6,-1,<b>:1,<d>:5,<c>:2,<f>:6"},
			"forgotten writers":              {"sum", "=6,-1,0:5,<f>:6/" + progressList("-FFF-F")},
			"the state of an unfinished key": {"e", "=6,-1,<b>:1,<d>:5,<c>:2,<f>:6"},
			"the state of a finished key":    {"f", "=6,-1,<b>:1,<d>:5,<c>:2,<f>:6"},
		} {
			t.Run(name+" "+loss, func(t *testing.T) {
				loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
					count := func(m *persistence.Module, r *kgo.Record) error {
						return errors.Join(increment(m, r, c.key), emitOffset(m, r))
					}
					produceKeys(w, 0, "a b c d e d f a")
					leaveLists(t, w, "-FFF-FF")
					storeState(w, c.key, "5", c.writers)

					lose(w)
					require.ErrorIs(t, start(w, failAt(4, count)).result(t), errInjected)
					lose(w)
					start.run(t, w, 8, count)
					require.Equal(t, map[string]string{c.key: "8"}, w.Values(0))
					require.Equal(t, []string{"0", "4", "7"}, outputValues(w))

					snapshots := w.Read(w.State, 0)
					last := format.LastHeader(snapshots[len(snapshots)-1].Headers, format.WritersHeader)
					require.Equal(t, string(writersHeader("=7,6,<a>:7").Value), string(last))
				})
			})
		}
	}
}

// The state "rate" has only the source offset of the second record, which is its own.
func TestAnOvertakenRecordStillUsesTheStateOfALaterRecord(t *testing.T) {
	lookUp := func(m *persistence.Module, r *kgo.Record) error {
		textOf(m, r, "rate")
		return countOwnKey(m, r)
	}
	update := func(m *persistence.Module, r *kgo.Record) error { return countUnderKeys(m, r, "a", "rate") }

	for name, c := range map[string]struct {
		process       processFunc
		losesList     bool
		rate, warning string
	}{
		"an update":                 {update, false, "2", "updates a shared state after a later record"},
		"a lookup":                  {lookUp, false, "1", "reads a shared state after a later record"},
		"a lookup without the list": {lookUp, true, "1", "already taken effect"},
	} {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "a rate")
				leaveLists(t, w, "-F")
				storeState(w, "rate", "1", "=1,-1")
				if c.losesList {
					removeProgressLists(w)
				}

				p := start.run(t, w, 2, c.process)
				require.Equal(t, map[string]string{"a": "1", "rate": c.rate}, w.Values(0))
				require.Len(t, p.log.Lines("level=WARN", c.warning), 1)
			})
		})
	}
}

func TestAnInheritedListThatExceedsALoweredLimitIsRefusedWithAWorkingRemedy(t *testing.T) {
	const records = 1400
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, cluster := virtualEnv(t)
		var isLowered atomic.Bool // kfake has no offset.metadata.max.bytes
		cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			cluster.KeepControl()
			topic := r.(*kmsg.TxnOffsetCommitRequest).Topics[0]
			response := r.ResponseKind().(*kmsg.TxnOffsetCommitResponse)
			rejected := []kmsg.TxnOffsetCommitResponseTopicPartition{{ErrorCode: kerr.OffsetMetadataTooLarge.Code}}
			response.Topics = []kmsg.TxnOffsetCommitResponseTopic{{Topic: topic.Topic, TopicID: topic.TopicID, Partitions: rejected}}
			return response, nil, isLowered.Load() && len(*topic.Partitions[0].Metadata) > 512
		})
		produceKeys(w, 0, strings.Repeat("a b ", records/2))
		leaveLists(t, w, strings.Repeat("-F", records/2))

		isLowered.Store(true)
		require.ErrorContains(t, startAtomic(w, countOwnKey).result(t), "undo that change")

		isLowered.Store(false)
		runAtomically(t, w, records, countOwnKey)

		isLowered.Store(true)
		produceKeys(w, 0, "a")
		runAtomically(t, w, records+1, countOwnKey)
		require.Equal(t, map[string]string{"a": strconv.Itoa(records/2 + 1)}, w.Values(0))
	})
}
