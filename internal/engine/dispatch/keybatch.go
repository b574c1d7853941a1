package dispatch

import (
	"sync"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/limits"
)

// This file lets the events of one key in an offer share a task, with call.FoldPromises.FoldsInKeyBatches; see call.BatchedEvent.

const (
	// An offer is complete with this many events, or this many tasks.
	maxOfferEvents = 64 << 10
	maxOfferTasks  = 8 << 10

	// maxBatchedEvents limits the events that one failure makes the scheduler fold again.
	maxBatchedEvents = limits.BurstCalls - 1
)

// keyBatches collects, for each task of the next offer, the later events of its key that share its call.
type keyBatches struct {
	joinableTasks map[uint64]int32    // by the hash of a key, the index of the task that its next event may join
	counts        []int32             // the number of each task's batched events
	events        []call.BatchedEvent // in the order of their positions
	tasks         []int32             // the index of each event's task
	bytes         int                 // of the events
}

// keyBatchesPool keeps the memory of a backlog's offers only while there is one.
var keyBatchesPool = sync.Pool{New: func() any { return &keyBatches{joinableTasks: make(map[uint64]int32)} }}

// noteTask registers the next task. If the task begins no batch, the key's earlier batch ends, because later events must not pass the task.
func (batches *keyBatches) noteTask(keyHash uint64, beginsBatch bool) {
	if beginsBatch {
		batches.joinableTasks[keyHash] = int32(len(batches.counts))
	} else {
		delete(batches.joinableTasks, keyHash)
	}
	batches.counts = append(batches.counts, 0)
}

func (batches *keyBatches) add(task int32, event call.BatchedEvent) {
	batches.counts[task]++
	batches.events = append(batches.events, event)
	batches.tasks = append(batches.tasks, task)
	batches.bytes += event.Bytes()
}

// assign sets the KeyBatch of each task to the later events of its key that have joined it, with one allocation
// for all batches. It then returns batches to its pool, so batches must not be used afterwards.
func (batches *keyBatches) assign(tasks []call.Task) {
	if len(batches.events) > 0 {
		all := make([]call.BatchedEvent, len(batches.events))
		for i := range tasks {
			t, count := &tasks[i], batches.counts[i]
			t.KeyBatch = all[:0:count]
			all = all[count:]

			// A batched event that returns to the scheduler's inbox has the clocks of its task, and must not turn those of other tasks back.
			t.StreamTime = tasks[0].StreamTime
			t.Position.StreamTime = tasks[0].Position.StreamTime
		}

		for i := range batches.events {
			t := &tasks[batches.tasks[i]]
			t.KeyBatch = append(t.KeyBatch, batches.events[i])
			t.Bytes += batches.events[i].Bytes()
		}
	}

	clear(batches.joinableTasks)
	clear(batches.events)
	*batches = keyBatches{joinableTasks: batches.joinableTasks, counts: batches.counts[:0], events: batches.events[:0], tasks: batches.tasks[:0]}
	keyBatchesPool.Put(batches)
}
