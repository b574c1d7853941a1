package scheduler_test

import (
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// suitKeyBatches makes an event keep call.FoldPromises.FoldsInKeyBatches: it sets no timer, and its output needs no order among
// other keys.
func (e *inputEvent) suitKeyBatches() {
	e.time = 1000
	e.streamTime = e.time
	e.timer = ""
	if e.does == reads || e.does == badTimer { // the fold of the first changes the state that it calls unchanged
		e.does = emits
	}
}

// batchByKey lets most events join the last task of their key. Each is in a pack of its own.
func (w *world) batchByKey(tasks []call.Task) (batched []call.Task) {
	if !w.keyBatches {
		return tasks
	}

	open := make(map[string]int)
	for _, t := range tasks {
		event := pack.Event{
			Order: link.Order("order"), Key: t.Key, Value: t.Event.Value,
			EventTime: t.OrderTime,
		}
		t.Frame, _ = event.AppendFrame(nil) // an event without a key gets none

		i, isOpen := open[string(t.Key)]
		if !isOpen || t.Frame == nil || w.oneIn(8) {
			open[string(t.Key)] = len(batched)
			batched = append(batched, t)
			continue
		}

		first := &batched[i]
		m := call.BatchedEvent{Frame: t.Frame, Pack: t.Event, InputTime: t.InputTime, PositionDelta: int32(t.Position.Offset - first.Position.Offset)}
		first.KeyBatch = append(first.KeyBatch, m)
		first.Bytes += m.Bytes()
	}
	return batched
}
