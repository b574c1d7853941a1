package blackbox

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file follows the remedies in the errors of the README's loop.

// newRejectingEnv returns an environment with one input record, whose broker rejects the next Produce request.
func newRejectingEnv(t *testing.T, code *kerr.Error) *kit.Env {
	backend, brokers := kit.VirtualBrokers(t, 1)
	w := newProcessEnv(t, backend, 1)
	produceKeys(w, 0, "a")

	brokers.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		topic := r.(*kmsg.ProduceRequest).Topics[0]
		refusal := []kmsg.ProduceResponseTopicPartition{{ErrorCode: code.Code}}
		response := r.ResponseKind().(*kmsg.ProduceResponse)
		response.Topics = []kmsg.ProduceResponseTopic{{Topic: topic.Topic, TopicID: topic.TopicID, Partitions: refusal}}
		return response, nil, true
	})
	return w
}

func TestAnAtomicCallThatTheBrokersRejectIsSkippedAsAdvised(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		w := newRejectingEnv(t, kerr.MessageTooLarge)
		err := startAtomic(w, countRecord).result(t)
		require.ErrorContains(t, err, "pass it to Module.DeadLetter")
		require.NotContains(t, err.Error(), "Module.Apply")

		var rejected *persistence.SubmitError
		require.ErrorAs(t, err, &rejected)
		produceKeys(w, 0, "b")
		runAtomically(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == rejected.Offset {
				return m.DeadLetter(r, "out", rejected)
			}
			return countRecord(m, r)
		})
		require.Equal(t, map[string]string{"b": "1"}, w.Values(0))
		require.Equal(t, []string{"a"}, outputValues(w))
	})
}

func TestARecordIsNotSkippedForAWrongClock(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		w := newRejectingEnv(t, kerr.InvalidTimestamp)
		err := startAtomic(w, countRecord).result(t)
		require.ErrorContains(t, err, "correct the clock")
		require.NotContains(t, err.Error(), "skip the record")

		runAtomically(t, w, 1, countRecord)
		require.Equal(t, map[string]string{"a": "1"}, w.Values(0))
	})
}

func TestADeletedSnapshotTopicIsNotMistakenForAMissingOutput(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := startAtomic(w, countRecord)
		w.Eventually("the record is committed", func() bool { return w.Committed(0).Offset == 1 })
		deleteTopicOf(w, w.State)
		produceKeys(w, 0, "a")
		require.ErrorContains(t, p.result(t), "the snapshot topic "+w.State+" was deleted")

		create := persistence.CreateSnapshotTopic(-1, nil)
		require.ErrorContains(t, startAtomic(w, countRecord, create).result(t), "OnMismatch(SnapshotsTruncated, Resume)")
		runAtomically(t, w, 2, countRecord, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Resume))
		require.Equal(t, map[string]string{"a": "2"}, w.Values(0))
	})
}

func TestADeletedInputIsTheFirstCauseInItsError(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := startAtomic(w, countRecord)
		w.Eventually("the record is committed", func() bool { return w.Committed(0).Offset == 1 })
		deleteTopicOf(w, w.Input)

		<-p.ended
		require.ErrorIs(t, p.err, persistence.ErrInput)
		require.ErrorContains(t, p.err, w.Input+": the topic was deleted or recreated")
	})
}

func TestASnapshotTopicWithAddedPartitionsIsRestoredAsAdvised(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b")
		runAtomically(t, w, 2, countRecord)
		w.Grow(w.State, 1)
		produceKeys(w, 0, "a")
		require.ErrorContains(t, startAtomic(w, countRecord).result(t), "runbooks.md#restore-snapshots-from-a-backup")

		backup := w.Read(w.State, 0)
		deleteTopicOf(w, w.State)
		w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact"})
		for _, r := range backup {
			restored := &kgo.Record{Topic: w.State, Key: r.Key, Value: r.Value, Headers: r.Headers}
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, restored).FirstErr())
		}
		w.SetOffset(0, 0)

		runAtomically(t, w, 3, countRecord, persistence.OnMismatch(persistence.OffsetBehind, persistence.Resume))
		require.Equal(t, map[string]string{"a": "2", "b": "1"}, w.Values(0))
	})
}

func deleteTopicOf(w *kit.Env, topic string) {
	_, err := kadm.NewClient(w.Admin).DeleteTopic(w.Ctx, topic)
	require.NoError(w, err)
}
