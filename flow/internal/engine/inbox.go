package engine

import (
	"cmp"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/lateness"
)

// task is an event that was dispatched to a worker.
type task struct {
	event        *kgo.Record // may be modified by the fold, unless rollback is enabled
	position     position
	source       inputOffset
	key          []byte
	streamTime   int64 // the partition's stream time or watermark, including this event
	inputTime    int64 // the result of Key.Now for event time
	eventTime    int64
	behind       int64            // by how much a step of a job has moved eventTime forward
	movedBy      *lateness.Record // the event that has moved its input to inputTime, if this one may be late
	bytes        int              // size of the event when it was polled
	err          error            // why the event cannot be folded: its key or its time is invalid
	forwarded    *kgo.Record      // the output that replaces the fold; see Rekey
	rekeyed      bool             // the event was forwarded by a Rekey
	reportedLate bool             // it was counted as late, which a replay after a rollback must not repeat
	inTurn       bool             // with Spec.InOrder: no event that arrives later is to be folded before this one
	late         bool             // see dispatcher.judgeLateness
}

// ownTime returns the time that the event came with.
func (t *task) ownTime() int64 { return t.eventTime - t.behind }

// inbox holds the events that were dispatched to a worker and are not folded yet. It is guarded by
// worker.mu, except for the atomic counters, which the dispatcher reads for backpressure.
type inbox struct {
	events         taskQueue
	replayQueue    []task   // rolled-back or parked events, sorted by position; taken before events
	streamTime     int64    // the partition's stream time or watermark after the last dispatched event
	lastDispatched int64    // position of the last event dispatched to any worker of the partition
	firstAbandoned position // first event left to the next owner, or noPosition
	stopped        bool     // set when a revocation interrupted retries; nothing is folded afterwards
	taken          []int64  // per input, the number of events taken, without replays; nil without WatermarkClock

	done  atomic.Int64 // number of finished or abandoned events
	bytes atomic.Int64 // total size of the unfinished events
}

// addBytes adds the size of tasks to the unfinished bytes. It does not need the lock.
func (in *inbox) addBytes(tasks []task) {
	bytes := 0
	for i := range tasks {
		bytes += tasks[i].bytes
	}
	in.bytes.Add(int64(bytes))
}

// put queues new tasks, which addBytes has counted, and records the partition's progress.
func (in *inbox) put(tasks []task, streamTime, lastDispatched int64) {
	in.events.put(tasks)
	in.streamTime, in.lastDispatched = streamTime, lastDispatched
}

func (in *inbox) len() int { return in.events.len + len(in.replayQueue) }

// replaying reports whether the next task comes from the replay queue.
func (in *inbox) replaying() bool { return len(in.replayQueue) > 0 }

// peek returns the next task without removing it, or nil if the inbox is empty.
func (in *inbox) peek() *task {
	switch {
	case in.replaying():
		return &in.replayQueue[0]
	case in.events.len > 0:
		return in.events.first()
	}
	return nil
}

// take removes and returns the next task. The inbox must not be empty.
func (in *inbox) take() (t *task) {
	if len(in.replayQueue) > 0 {
		t, in.replayQueue = &in.replayQueue[0], in.replayQueue[1:]
	} else if t = in.events.take(); in.taken != nil {
		in.taken[t.source.input]++
	}
	return t
}

// finish counts an event of the given size as finished. It does not need the lock.
func (in *inbox) finish(bytes int) {
	in.done.Add(1)
	in.bytes.Add(-int64(bytes))
}

// requeue adds tasks to the replay queue, ahead of all new events.
func (in *inbox) requeue(tasks []task) {
	in.replayQueue = append(in.replayQueue, tasks...)
	slices.SortStableFunc(in.replayQueue, func(a, b task) int { return cmp.Compare(a.position.offset, b.position.offset) })
}

// replay requeues finished tasks whose effects were rolled back, and counts them as unfinished again.
func (in *inbox) replay(tasks []task) {
	in.addBytes(tasks)
	in.done.Add(-int64(len(tasks)))
	in.requeue(tasks)
}

// stopAt stops folding and leaves the event at a position, if it is not noPosition, to the next owner.
func (in *inbox) stopAt(at position) {
	in.firstAbandoned.lower(at)
	in.stopped = true
}

// abandonAll drops the queued events, leaving them to the next owner.
func (in *inbox) abandonAll() {
	for _, t := range in.replayQueue {
		in.firstAbandoned.lower(t.position)
	}
	if in.events.len > 0 {
		in.firstAbandoned.lower(in.events.first().position)
	}
	in.done.Add(int64(in.len()))
	in.replayQueue, in.events = nil, taskQueue{pool: in.events.pool}
}

// first returns the position of the first queued or abandoned event, or noPosition.
func (in *inbox) first() position {
	first := in.firstAbandoned
	if in.replaying() {
		first.lower(in.replayQueue[0].position)
	}
	if in.events.len > 0 {
		first.lower(in.events.first().position)
	}
	return first
}

// taskQueue is a FIFO queue that keeps tasks in their original batches, to avoid copying them.
type taskQueue struct {
	batches [][]task         // no batch is empty
	len     int              // total number of tasks
	pool    *slicePool[task] // receives the batches whose tasks are finished; may be nil
	whole   []task           // the first batch including its taken tasks; nil until one is taken
	spent   []task           // the last batch of which all tasks were taken, until it is recycled
}

// put appends a batch and takes ownership of it.
func (q *taskQueue) put(batch []task) {
	if len(batch) > 0 {
		q.batches, q.len = append(q.batches, batch), q.len+len(batch)
	}
}

func (q *taskQueue) first() *task { return &q.batches[0][0] }

// take removes the first event. The pointer stays valid until recycle is called.
func (q *taskQueue) take() *task {
	t := q.first()
	if q.whole == nil {
		q.whole = q.batches[0]
	}
	if q.batches[0] = q.batches[0][1:]; len(q.batches[0]) == 0 {
		q.batches[0], q.whole, q.spent = nil, nil, q.whole
		q.batches = q.batches[1:]
	}
	q.len--
	return t
}

// recycle frees the memory of the taken tasks, which must be zero and no longer in use.
func (q *taskQueue) recycle() {
	if q.spent != nil && q.pool != nil {
		q.pool.put(q.spent)
	}
	q.spent = nil
}
