package blackbox

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests how far the calls of ProcessAtomically run ahead of an unfinished record, mostly on brokers whose
// offset.metadata.max.bytes is below its default.

// metadataLimit is the brokers' offset.metadata.max.bytes, which kfake lacks.
type metadataLimit struct {
	bytes     atomic.Int64
	nextError atomic.Pointer[kerr.Error] // replaces the error of the next rejection
}

// reject returns the response to a request that exceeds the limit, or nil.
func (l *metadataLimit) reject(request *kmsg.TxnOffsetCommitRequest) kmsg.Response {
	largest := 0
	for _, topic := range request.Topics {
		for _, partition := range topic.Partitions {
			largest = max(largest, len(*partition.Metadata))
		}
	}
	if int64(largest) <= l.bytes.Load() {
		return nil
	}

	code := kerr.OffsetMetadataTooLarge.Code
	if err := l.nextError.Swap(nil); err != nil {
		code = err.Code
	}

	response := request.ResponseKind().(*kmsg.TxnOffsetCommitResponse)
	for _, topic := range request.Topics {
		rejected := kmsg.TxnOffsetCommitResponseTopic{Topic: topic.Topic, TopicID: topic.TopicID}
		for _, p := range topic.Partitions {
			rejected.Partitions = append(rejected.Partitions, kmsg.TxnOffsetCommitResponseTopicPartition{Partition: p.Partition, ErrorCode: code})
		}
		response.Topics = append(response.Topics, rejected)
	}
	return response
}

// limitedProcessTest is like processTest with one partition, on brokers that accept the given size of commit metadata.
func limitedProcessTest(t *testing.T, bytes int64, test func(*testing.T, *kit.Env, *metadataLimit)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		limit := new(metadataLimit)
		limit.bytes.Store(bytes)

		backend, cluster := kit.Virtual(t)
		cluster.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			cluster.KeepControl()
			response := limit.reject(r.(*kmsg.TxnOffsetCommitRequest))
			return response, nil, response != nil
		})
		test(t, newProcessEnv(t, backend, 1), limit)
	})
}

// produceLongestList alternates the key "slow" with distinct keys. While the first record is unfinished, every record
// then needs a run of its own in the progress list.
func produceLongestList(w *kit.Env, pairs int) {
	produceKeys(w, 0, strings.ReplaceAll(distinctKeys(pairs), " ", " slow "))
}

// countExceptSlow counts the records of all keys but "slow".
func countExceptSlow(m *persistence.Module, r *kgo.Record) error {
	if string(r.Key) == "slow" {
		return nil
	}
	return countUnderKeys(m, r, "count/"+string(r.Key))
}

func TestConsecutiveRecordsPassASlowOneWithoutFillingTheList(t *testing.T) {
	const others = 1000
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceKeys(w, 0, "slow"+distinctKeys(others))
		failAtFirstRecord(t, w, countExceptSlow)
		require.Len(t, w.Values(0), others)
	})
}

func TestTheLongestProgressListFitsTheDefaultMetadataLimit(t *testing.T) {
	tier.Long(t)
	const pairs = 5500
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceLongestList(w, pairs)
		proceed := make(chan struct{})
		p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "slow" {
				<-proceed
			}
			return countExceptSlow(m, r)
		}, persistence.MaxOutstandingRecords(2*pairs))

		w.Eventually("the other keys have run ahead", func() bool { return len(w.Committed(0).Metadata) > 3000 })
		time.Sleep(time.Second)
		states := len(w.Values(0))
		assert.GreaterOrEqual(t, states, 4500)
		assert.LessOrEqual(t, states, 4800)
		assert.Less(t, len(w.Committed(0).Metadata), 4096)

		close(proceed)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 2*pairs })
		require.NoError(t, p.stop(t))
		require.Len(t, w.Values(0), pairs)
	})
}

func TestAProgressListFitsALowerMetadataLimit(t *testing.T) {
	tier.Long(t)
	const pairs = 1500
	for _, bytes := range []int64{400, 512, 1024} {
		t.Run(fmt.Sprint(bytes, " bytes"), func(t *testing.T) {
			limitedProcessTest(t, bytes, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
				produceLongestList(w, pairs)
				failAtFirstRecord(t, w, countExceptSlow)
				failAtFirstRecord(t, w, countExceptSlow) // this owner inherits the limit
				finished := w.Values(0)
				require.NotEmpty(t, finished)

				var calls callLog
				processAll(t, w, 2*pairs, calls.around(countExceptSlow))
				require.Len(t, calls.began(), 2*pairs-len(finished), "no finished record is redelivered")
				require.Len(t, w.Values(0), pairs)
				for key, value := range w.Values(0) {
					require.Equal(t, "1", value, key)
				}
			})
		})
	}
}

func TestALoweredMetadataLimitDoesNotCutAnInheritedList(t *testing.T) {
	const pairs = 300 // their list fits into 512 bytes, but not into the list's share of those
	limitedProcessTest(t, 4096, func(t *testing.T, w *kit.Env, limit *metadataLimit) {
		produceLongestList(w, pairs)
		failAtFirstRecord(t, w, countExceptSlow)

		limit.bytes.Store(512)
		failAtFirstRecord(t, w, countExceptSlow)

		var calls callLog
		processAll(t, w, 2*pairs, calls.around(countExceptSlow))
		require.Len(t, calls.began(), pairs)
	})
}

func TestATakeoverWithEmptyListsFollowsTheMetadataLimit(t *testing.T) {
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, limit *metadataLimit) {
		require.True(t, processAll(t, w, 0, countRecord).log.Has("offset.metadata.max.bytes", "limit=512"))
		require.Contains(t, w.Committed(0).Metadata, ";room=")

		limit.bytes.Store(4096)
		require.False(t, processAll(t, w, 0, countRecord).log.Has("offset.metadata.max.bytes"))
		require.NotContains(t, w.Committed(0).Metadata, ";room=")
		require.Less(t, len(w.Committed(0).Metadata), 300, "the padding is not committed")
	})
}

func TestTheMetadataLimitIsMeasuredDespiteAnError(t *testing.T) {
	for _, failure := range []*kerr.Error{kerr.IllegalGeneration, kerr.InvalidProducerEpoch, kerr.RequestTimedOut, kerr.InvalidCommitOffsetSize} {
		t.Run(failure.Message, func(t *testing.T) {
			limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, limit *metadataLimit) {
				limit.nextError.Store(failure)
				produceKeys(w, 0, "a")
				require.True(t, processAll(t, w, 1, countRecord).log.Has("limit=512"))
				require.Contains(t, w.Committed(0).Metadata, ";room=")
			})
		})
	}
}

// A rebuild makes no claim, so its first transaction is the one that deletes snapshots.
func TestARebuildMeasuresTheMetadataLimit(t *testing.T) {
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceKeys(w, 0, "a a")
		processAll(t, w, 2, countRecord)
		w.DeleteGroup()

		p := startAtomic(w, countRecord, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild))
		w.Eventually("the input is processed again", func() bool { return w.Committed(0).Offset == 2 || p.hasEnded() })
		require.NoError(t, p.stop(t))
		require.True(t, p.log.Has("deleted all snapshots"))
		require.Contains(t, w.Committed(0).Metadata, ";room=")
		require.Equal(t, map[string]string{"a": "2"}, w.Values(0))
	})
}

func TestAnAddedInputDoesNotCutAnInheritedList(t *testing.T) {
	tier.Long(t)
	const pairs = 2000
	limitedProcessTest(t, 1536, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceLongestList(w, pairs)
		failAtFirstRecord(t, w, countExceptSlow)

		addSecondInput(w)
		failAtFirstRecord(t, w, countExceptSlow)
		finished := len(w.Values(0))
		require.Less(t, finished, pairs, "the list is full")

		var calls callLog
		processAll(t, w, 2*pairs, calls.around(countExceptSlow))
		require.Equal(t, 2*pairs-finished, len(calls.began()))
	})
}

func TestAListThatExceedsALoweredLimitIsRefusedWithAWorkingRemedy(t *testing.T) {
	const pairs = 700
	limitedProcessTest(t, 4096, func(t *testing.T, w *kit.Env, limit *metadataLimit) {
		produceLongestList(w, pairs)
		failAtFirstRecord(t, w, countExceptSlow)

		limit.bytes.Store(512)
		require.ErrorContains(t, startAtomic(w, countExceptSlow).result(t), "undo that change")

		limit.bytes.Store(4096)
		processAll(t, w, 2*pairs, countExceptSlow)

		limit.bytes.Store(512)
		produceLongestList(w, pairs)
		processAll(t, w, 4*pairs, countExceptSlow)
		require.Equal(t, "2", w.Values(0)["count/k0"])
	})
}

// The address leaves only the smallest room, in which the function gets one record at a time.
func TestAProgressListLeavesRoomForALongAddress(t *testing.T) {
	const pairs = 300
	limitedProcessTest(t, 512, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
		produceLongestList(w, pairs)
		runAtomically(t, w, 2*pairs, delayFirst(countExceptSlow), persistence.Address(strings.Repeat("a", 245)+":80"))
		require.Len(t, w.Values(0), pairs)
	})
}
