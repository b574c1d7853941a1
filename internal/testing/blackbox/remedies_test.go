package blackbox

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/state/reconcile"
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
		return rejectProduce(r, code), nil, true
	})
	return w
}

func rejectProduce(r kmsg.Request, code *kerr.Error) kmsg.Response {
	topic := r.(*kmsg.ProduceRequest).Topics[0]
	refusal := []kmsg.ProduceResponseTopicPartition{{ErrorCode: code.Code}}
	response := r.ResponseKind().(*kmsg.ProduceResponse)
	response.Topics = []kmsg.ProduceResponseTopic{{Topic: topic.Topic, TopicID: topic.TopicID, Partitions: refusal}}
	return response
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

// The takeover of a job's step writes a record, so its offsets are pending while the brokers keep rejecting that.
func TestATakeoverWithAWrongClockReportsNoHangingTransaction(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, brokers := kit.VirtualBrokers(t, 1)
		w := newProcessEnv(t, backend, 1)
		produceKeys(w, 0, "a")

		var isCorrected atomic.Bool
		brokers.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			brokers.KeepControl()
			return rejectProduce(r, kerr.InvalidTimestamp), nil, !isCorrected.Load()
		})

		step := partitionapi.Option(extension.Settings{Positions: new(reconcile.PositionRules)})
		p := startWith(w, func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
			return m.Run(ctx, func(_ context.Context, owner *persistence.Partition) error {
				<-owner.Revoked()
				return nil
			})
		}, nil, step)
		time.Sleep(70 * time.Second)
		require.Contains(t, p.log.String(), "correct the clock")
		require.NotContains(t, p.log.String(), "fencectl resolve")

		isCorrected.Store(true)
		w.Eventually("the partition is taken over", func() bool { return w.Committed(0).Offset == 0 })
		require.NoError(t, p.stop(t))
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

func TestAnOffsetBeyondTheInputHasOnlyRemediesThatWork(t *testing.T) {
	const repair = "To repair it, stop all members and set the group's offset to 2."
	for name, follow := range map[string]func(*kit.Env) []persistence.Option{
		"the repair": func(w *kit.Env) []persistence.Option {
			w.SetOffset(0, 2)
			return nil
		},
		"a choice for each mismatch": func(*kit.Env) []persistence.Option {
			return []persistence.Option{
				persistence.OnMismatch(persistence.OffsetAhead, persistence.Rebuild),
				persistence.OnMismatch(persistence.OffsetAboveInput, persistence.Rebuild),
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a b")
				runAtomically(t, w, 2, countRecord)
				produceKeys(w, 0, "a")
				w.SetOffset(0, 50)

				err := startAtomic(w, countRecord).result(t)
				require.ErrorIs(t, err, persistence.OffsetAhead)
				require.ErrorIs(t, err, persistence.OffsetAboveInput)
				require.Equal(t, 2, strings.Count(err.Error(), repair), err)
				require.ErrorContains(t, err, "set one for each mismatch")
				require.NotContains(t, err.Error(), "Accept")

				runAtomically(t, w, 3, countRecord, follow(w)...)
				require.Equal(t, map[string]string{"a": "2", "b": "1"}, w.Values(0))
			})
		})
	}
}

func TestAMistakeInAnAtomicCallIsCorrectedAsAdvised(t *testing.T) {
	for advice, mistake := range map[string]func(*kit.Env, *persistence.Module, *kgo.Record) error{
		"pass the Context of the record": func(w *kit.Env, m *persistence.Module, r *kgo.Record) error {
			_, _, err := m.Recover(w.Ctx, r.Key)
			return err
		},
		"another topic for any other record": func(w *kit.Env, m *persistence.Module, r *kgo.Record) error {
			return m.DeadLetter(r, w.State, errors.New("invalid"))
		},
		"Remove that poll": func(w *kit.Env, m *persistence.Module, r *kgo.Record) error {
			sealed.Open(m).Client().PollFetches(r.Context)
			return r.Context.Err()
		},
	} {
		t.Run(advice, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a")
				p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error { return mistake(w, m, r) })
				require.ErrorContains(t, p.result(t), advice)

				runAtomically(t, w, 1, countRecord)
				require.Equal(t, map[string]string{"a": "1"}, w.Values(0))
			})
		})
	}
}

func TestASnapshotOfASecondaryRecordIsBuiltAsAdvised(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("second", 1, nil)
		inputs := persistence.Kafka(kgo.ConsumeTopics(w.Input, "second"))
		produceKeys(w, 0, "a")
		runAtomically(t, w, 1, countRecord)
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: "second", Key: []byte("a")}).FirstErr())

		overwrite := func(m *persistence.Module, r *kgo.Record) error {
			return m.Write(r.Context, persistence.NewSnapshot(r, r.Key, []byte("2")))
		}
		require.ErrorContains(t, startHandlers(w, overwrite, inputs).result(t), "Recover and Snapshot.Update")

		p := startHandlers(w, countRecord, inputs)
		w.Eventually("the record is counted", func() bool { return w.Values(0)["a"] == "2" })
		require.NoError(t, p.stop(t))
	})
}

func TestAServiceWithSeveralInputsIsNotToldToMoveItsState(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("second", 2, nil)
		w.Grow(w.Input, 1)
		err := startAtomic(w, countRecord, persistence.Kafka(kgo.ConsumeTopics(w.Input, "second"))).result(t)
		require.ErrorIs(t, err, persistence.ErrPartitionMismatch)
		require.ErrorContains(t, err, "cannot move the state of a service with several inputs")
	})
}

func TestAWriteThatARestartCannotRepeatIsReportedAsSuch(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a")
		p := startAtomic(w, func(m *persistence.Module, r *kgo.Record) error {
			time.AfterFunc(time.Second, func() { _ = countRecord(m, r) })
			return nil
		})
		w.Eventually("the loss is logged", func() bool { return strings.Contains(p.log.String(), "the write is lost") })
		require.NoError(t, p.stop(t))
	})
}

func deleteTopicOf(w *kit.Env, topic string) {
	_, err := kadm.NewClient(w.Admin).DeleteTopic(w.Ctx, topic)
	require.NoError(w, err)
}
