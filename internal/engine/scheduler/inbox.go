package scheduler

import (
	"container/heap"
	"slices"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
)

// inbox holds the events whose calls have not begun. New events are in one queue, in the order of their positions. An event that
// was passed over or rolled back moves to a queue of its key, and goes before the new ones with later positions once that key is free.
type inbox struct {
	offers  [][]call.Task // the new events, as they were offered
	head    int           // the number of events taken from offers[0]
	recycle func([]call.Task)

	byKey    map[string]*keyQueue // the events that were passed over or rolled back; no queue is empty
	unparked keyQueues            // a heap of queues in byKey

	clock       int64             // the time up to which timers are due after the last event
	lastOffered keystate.Position // the last record that was offered; its offset is -1 before the first

	queued     int     // the number of events in offers and byKey
	unfinished int     // the events that are queued or in a call, and those without a key until their dead letters commit
	bytes      int     // the size of the unfinished events
	finished   int64   // the number of finished events; a replayed one counts again
	taken      []int64 // per input, the number of new events taken

	// queued and unfinished count a key batch as one event.
	batchedEvents     int     // the further events of the unfinished key batches
	lastBatched       int64   // the highest position of a call.BatchedEvent that has left offers; -1 if there is none
	lastBatchedFolded []int64 // per input, the highest position of a call.BatchedEvent whose call has succeeded; 0 if there is none
	failedKeyBatches  int     // since an offer was last used up
}

// keyQueue has the requeued events of one key, in order.
type keyQueue struct {
	key    string
	events []call.Task
	index  int // in inbox.unparked; -1 while the queue is parked
}

func newInbox(inputs int, recycle func([]call.Task)) inbox {
	return inbox{
		recycle:     recycle,
		byKey:       make(map[string]*keyQueue),
		lastOffered: keystate.Position{Offset: -1},
		taken:       make([]int64, inputs),

		lastBatched:       -1,
		lastBatchedFolded: make([]int64, inputs),
	}
}

func (in *inbox) put(events []call.Task, clock int64, last keystate.Position) {
	if len(events) > 0 {
		in.offers = append(in.offers, events)
		in.count(events)
	}
	in.clock = clock
	in.lastOffered = last
}

// count adds events that were just queued to the totals.
func (in *inbox) count(events []call.Task) {
	in.queued += len(events)
	in.unfinished += len(events)
	for i := range events {
		in.bytes += events[i].Bytes
		in.batchedEvents += len(events[i].KeyBatch)
	}
}

// lastPosition returns a position that is not before any event so far.
func (in *inbox) lastPosition() int64 { return max(in.lastOffered.Offset, 0) }

// peek returns the earliest event that is not parked, or nil. It is valid until the inbox changes.
func (in *inbox) peek() *call.Task {
	switch {
	case in.nextIsRequeued():
		return &in.unparked[0].events[0]
	case len(in.offers) > 0:
		return &in.offers[0][in.head]
	}
	return nil
}

// nextIsRequeued reports whether peek returns an event from a key's queue. Only an event that was in a key batch can be after a new
// event.
func (in *inbox) nextIsRequeued() bool {
	if len(in.unparked) == 0 {
		return false
	}
	return len(in.offers) == 0 || in.unparked[0].events[0].Position.Offset < in.offers[0][in.head].Position.Offset
}

// firstOffer returns the next new events that were offered together. There must be one.
func (in *inbox) firstOffer() []call.Task { return in.offers[0][in.head:] }

// pop removes the event that peek returns, either from the new events or from its key's queue of requeued events. The event counts
// as unfinished until finish is called.
func (in *inbox) pop() {
	in.queued--
	if !in.nextIsRequeued() {
		in.popNew()
		return
	}

	q := in.unparked[0]
	q.events[0] = call.Task{} // so that the slice does not keep the record alive
	q.events = q.events[1:]
	if len(q.events) > 0 {
		heap.Fix(&in.unparked, 0)
		return
	}

	heap.Pop(&in.unparked)
	delete(in.byKey, q.key)
}

// popNew removes the first new event, and recycles its offer if that is used up.
func (in *inbox) popNew() {
	offer := in.offers[0]
	t := &offer[in.head]
	in.taken[t.Source.Input]++
	if len(t.KeyBatch) > 0 {
		in.countTakenKeyBatch(t)
	}
	*t = call.Task{}
	in.head++

	if in.head == len(offer) {
		in.recycle(offer)
		in.offers[0] = nil
		in.offers = in.offers[1:]
		in.head = 0
		in.failedKeyBatches = 0
	}
}

// park sets the result of peek aside until unpark is called for its key. The caller parks the key's later events in turn.
func (in *inbox) park() {
	if in.nextIsRequeued() { // the event is in its key's queue already
		heap.Pop(&in.unparked)
		return
	}

	t := in.peek()
	q := in.byKey[string(t.Key)]
	if q == nil {
		q = in.addQueue(string(t.Key))
	}
	t.Detach() // it may stay parked while the rest of its batch and many more are folded
	q.events = append(q.events, *t)
	in.popNew()
}

func (in *inbox) hasParked() bool { return len(in.byKey) > len(in.unparked) }

// isParked reports whether a key has parked events. Its later ones must not pass them, even if the reason for parking is gone.
func (in *inbox) isParked(key []byte) bool {
	if !in.hasParked() {
		return false
	}
	q := in.byKey[string(key)]
	return q != nil && q.index < 0
}

// addQueue gives a key a parked queue, to which the caller must add an event.
func (in *inbox) addQueue(key string) *keyQueue {
	q := &keyQueue{key: key, index: -1}
	in.byKey[key] = q
	return q
}

// unpark lets peek return the requeued events of a key, if it has any.
func (in *inbox) unpark(key string) {
	q := in.byKey[key]
	if q == nil {
		return
	}

	if q.index < 0 {
		heap.Push(&in.unparked, q)
	} else {
		heap.Fix(&in.unparked, q.index) // replay may have put earlier events in front
	}
}

// replay queues finished events of a key again, and unparks it.
func (in *inbox) replay(key string, events []call.Task) {
	if len(events) > 0 {
		q := in.byKey[key]
		if q == nil {
			q = in.addQueue(key)
		}
		q.events = slices.Concat(events, q.events)
		in.count(events)
	}
	in.unpark(key)
}

// finish counts an event of the given size as finished.
func (in *inbox) finish(bytes int) {
	in.unfinished--
	in.bytes -= bytes
	in.finished++
}

// firstPosition returns the position of the first event, parked or not, or keystate.NoPosition.
func (in *inbox) firstPosition() keystate.Position {
	first := keystate.NoPosition
	if t := in.peek(); t != nil {
		first = t.Position
	}
	if in.hasParked() {
		for _, q := range in.byKey {
			first.LowerTo(q.events[0].Position)
		}
	}
	return first
}

// upcoming iterates over the new events in order.
func (in *inbox) upcoming(yield func(*call.Task) bool) {
	from := in.head
	for _, offer := range in.offers {
		for i := from; i < len(offer); i++ {
			if !yield(&offer[i]) {
				return
			}
		}
		from = 0
	}
}

// keyQueues implements heap.Interface, ordered by each queue's first event.
type keyQueues []*keyQueue

func (h keyQueues) Len() int { return len(h) }

func (h keyQueues) Less(i, j int) bool {
	return h[i].events[0].Position.Offset < h[j].events[0].Position.Offset
}

func (h keyQueues) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index = i
	h[j].index = j
}

func (h *keyQueues) Push(x any) {
	q := x.(*keyQueue)
	q.index = len(*h)
	*h = append(*h, q)
}

func (h *keyQueues) Pop() any {
	last := len(*h) - 1
	q := (*h)[last]
	q.index = -1
	(*h)[last] = nil
	*h = (*h)[:last]
	return q
}

// takeEventBatch removes the joined events from the inbox, and returns one call for them. Its event has the position of the first, the
// source offset of the last with outputs, and the size of all. With mayRollBack, it also keeps the events for a replay.
func (in *inbox) takeEventBatch(s *ScheduledCall, mayRollBack bool) *ScheduledCall {
	batch := s.EventBatch
	merged := &ScheduledCall{schedule: s.schedule}
	s.EndEventBatch(&merged.Call)
	merged.Task = &merged.event
	if batch.Emitters > 0 {
		merged.event.Source = batch.LastEmitter
	}

	others := in.firstOffer()[:batch.Joined-1]
	if mayRollBack {
		merged.joined = append([]call.Task{s.event}, others...)
	}
	for range len(others) {
		merged.event.Bytes += in.peek().Bytes
		in.finish(0) // Scheduler.applyOutcome subtracts the size
		in.pop()
	}
	return merged
}
