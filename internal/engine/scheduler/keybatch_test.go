package scheduler

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// foldingKeyBatch returns a step of rows that was offered one key batch. The batch has an event for each value, which is also the
// event's order. The machine's clock stands still, so no call runs out of time.
func foldingKeyBatch(t *testing.T, fold func(k *call.Key, value string), values ...string) fixture {
	spec := call.Spec{
		Time: timing.Rows(false), Links: []string{"link"},
		UntimedInputs: []string{"in"}, UntimedLinks: []string{"link"},
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			fold(k, string(e.Value))
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, name string) error {
			fold(k, name)
			return nil
		},

		HasLedger: true,
	}
	c := newFixture(t, spec)
	c.Env.Clock.Simulated = new(time.Now())

	batch := tasks("k")[0]
	batch.FromLink = true
	batch.Untimed = true
	batch.AnyOrder = true
	batch.InputTime = call.NoTime
	batch.OrderTime = call.NoTime
	for i, value := range values {
		event := pack.Event{Order: link.Order(value), Key: batch.Key, Value: []byte(value)}
		frame, _ := event.AppendFrame(nil)
		if i == 0 {
			batch.Frame = frame
			continue
		}
		batch.KeyBatch = append(batch.KeyBatch, call.BatchedEvent{Frame: frame, Pack: batch.Event, InputTime: call.NoTime, PositionDelta: int32(i)})
	}
	c.offer([]call.Task{batch}, call.NoTime, int64(len(values)-1))
	return c
}

func TestAKeyBatchEndsBeforeTheNextPageOfARow(t *testing.T) {
	var folded []string
	c := foldingKeyBatch(t, func(k *call.Key, value string) {
		folded = append(folded, value)
		switch value {
		case "paged":
			k.SetTimer("page", k.Now())
		case "marked":
			k.SetTimer("mark", time.UnixMilli(1000))
		}
	}, "marked", "paged", "third", "fourth")

	first := c.begin()
	require.Equal(t, 1, first.BatchedEvents, "a timer that is not due does not end the batch")
	c.finish(first)
	c.work()
	require.Equal(t, []string{"marked", "paged", "page", "third", "fourth"}, folded)
}

func TestAKeyBatchEndsOnceItsOutputsAreLarge(t *testing.T) {
	half := make([]byte, limits.BurstOutputBytes/2)
	c := foldingKeyBatch(t, func(k *call.Key, value string) { k.Send("link", value, half) }, "a", "b", "c", "d", "e")

	for _, outputs := range []int{2, 2, 1} {
		s := c.begin()
		require.Len(t, s.Outputs, outputs)
		c.finish(s)
	}
}

func TestEachEventOfAKeyBatchSendsUnderItsOwnOrder(t *testing.T) {
	values := []string{"first", "second"}
	c := foldingKeyBatch(t, func(k *call.Key, value string) { k.Send("link", value, []byte(value)) }, values...)

	outputs := c.begin().Outputs
	require.Len(t, outputs, len(values))
	for i, output := range outputs {
		require.True(t, pack.IsUnrouted(output), "the event needs no record of its own")
		for _, frame := range pack.Pack(output.Value).Frames() {
			require.Contains(t, string(frame.Order()), values[i])
		}
	}
}
