package blackbox

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests Module.DeadLetter under Run, where it queues the letter and finishes the record.

// deadLetterTest runs test with a handler that has polled a record for each of the keys.
func deadLetterTest(t *testing.T, keys string, test func(t *testing.T, h pollingHandler, records []*kgo.Record)) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, keys)
		h := pollingHandler{w: w, network: w.NewNetwork()}
		h.member = w.Start(false, persistence.Kafka(h.network.Opt()), persistence.CommitInterval(time.Hour))
		h.owner = h.member.Own()
		test(t, h, h.owner.Events(t, len(strings.Fields(keys))))
	})
}

type pollingHandler struct {
	w       *kit.Env
	network *kit.Network
	member  *kit.Member
	owner   *kit.Owner
}

func (h pollingHandler) deadLetter(r *kgo.Record, topic string) error {
	return h.member.Module.DeadLetter(r, topic, errInjected)
}

func TestADeadLetterOfAHandlerDoesNotWaitAndCommitsWithItsOffset(t *testing.T) {
	deadLetterTest(t, "a b", func(t *testing.T, h pollingHandler, r []*kgo.Record) {
		end := h.network.Next(kmsg.EndTxn, kit.Hold)
		began := time.Now()
		require.NoError(t, h.deadLetter(r[0], "out"))
		end.Await()
		require.NoError(t, h.deadLetter(r[1], "out"))
		require.Less(t, time.Since(began), time.Second)

		end.Release()
		h.w.Eventually("both records are committed", func() bool { return h.w.Committed(0).Offset == 2 })
		require.Equal(t, []string{"a", "b"}, outputValues(h.w))
	})
}

func TestAWriteCommitsAfterAnEarlierDeadLetter(t *testing.T) {
	deadLetterTest(t, "bad good", func(t *testing.T, h pollingHandler, r []*kgo.Record) {
		require.NoError(t, h.deadLetter(r[0], "out"))
		require.NoError(t, h.member.Module.Apply(r[1].Context, outputTo("out", r[1].Value)))
		require.Equal(t, []string{"bad", "good"}, outputValues(h.w))
		require.EqualValues(t, 1, h.w.Committed(0).Offset, "the written record is not finished")
	})
}

func TestNoOffsetCommitsAfterADeadLetterHasFailed(t *testing.T) {
	for name, finish := range map[string]func(*kit.Owner, *kgo.Record) error{"Done": (*kit.Owner).Done, "Advance": (*kit.Owner).Advance} {
		t.Run(name, func(t *testing.T) {
			deadLetterTest(t, "first bad later", func(t *testing.T, h pollingHandler, r []*kgo.Record) {
				end := h.network.Next(kmsg.EndTxn, kit.Hold)
				require.NoError(t, h.deadLetter(r[0], "out"))
				end.Await()
				require.NoError(t, h.deadLetter(r[1], "missing"))
				require.NoError(t, finish(h.owner, r[2]))
				end.Release()

				err := h.member.Wait()
				requireSubmitError(t, err, r[1])
				require.ErrorContains(t, err, "missing")
				require.NotErrorIs(t, err, persistence.ErrNotOwned)
				require.EqualValues(t, 1, h.w.Committed(0).Offset)
			})
		})
	}
}

func TestADeadLetterThatFailsDuringTheShutdownIsReturned(t *testing.T) {
	deadLetterTest(t, "k", func(t *testing.T, h pollingHandler, r []*kgo.Record) {
		require.NoError(t, h.deadLetter(r[0], "missing"))
		requireSubmitError(t, h.member.Module.Close(h.w.Ctx), r[0])
		requireSubmitError(t, h.member.Wait(), r[0])
	})
}

func TestDeadLetterRefusesARecordThatItCannotFinish(t *testing.T) {
	deadLetterTest(t, "finished unfinished", func(t *testing.T, h pollingHandler, r []*kgo.Record) {
		require.ErrorContains(t, h.deadLetter(nil, "out"), "a record")
		require.ErrorContains(t, h.deadLetter(&kgo.Record{}, "out"), "no ownership")

		require.NoError(t, h.owner.Done(r[0]))
		err := h.deadLetter(r[0], "out")
		requireSubmitError(t, err, r[0])
		require.ErrorContains(t, err, "already finished")

		require.NoError(t, h.member.Stop())
		require.ErrorIs(t, h.deadLetter(r[1], "out"), persistence.ErrNotOwned)
		require.Empty(t, outputValues(h.w))
	})
}

func TestDeadLetterDoesNotFinishAnOvertakenRecord(t *testing.T) {
	deadLetterTest(t, "k k", func(t *testing.T, h pollingHandler, r []*kgo.Record) {
		require.NoError(t, countRecord(h.member.Module, r[1]))
		require.NoError(t, countRecord(h.member.Module, r[0])) // the state seems to contain the record
		require.ErrorIs(t, h.deadLetter(r[0], "out"), persistence.ErrKeyOrder)
	})
}

func TestDeadLetterFailsInsideAFlow(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "k")
		m, err := persistence.New(w.Options(nil)...)
		require.NoError(t, err)
		defer m.Close(w.Ctx)

		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(ctx context.Context, _ *flow.Key[int], r *kgo.Record) error {
			return m.DeadLetter(&kgo.Record{Topic: r.Topic, Context: ctx}, "out", errInjected)
		}})
		require.NoError(t, err)
		require.ErrorContains(t, f.Run(w.Ctx, m), "called from inside a flow")
	})
}
