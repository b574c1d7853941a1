// Package perkey decides when the records of one partition are processed: those of one key in order and one at a time, and
// different keys at once. It does no I/O and starts no goroutines.
package perkey

import (
	"container/heap"
	"iter"
	"math"
)

// Queue stores the tasks from the oldest unfinished one on. The zero value is ready for use. It is not safe for concurrent use.
//
// A task is ready once the previous task of its key is finished. The oldest ready task starts first, because it holds the
// committed offset back, and because a hot key's next record must not wait behind all other keys.
type Queue struct {
	// MaxResultBytes limits the bytes of AddResult and Retain. Above it, only the oldest task starts, because the results wait for that one.
	MaxResultBytes int
	// StartsOnlyOldest keeps all tasks but the oldest from starting.
	StartsOnlyOldest bool

	tasks  []*Task          // in the order of Add; the first is not finished
	newest map[string]*Task // the last unfinished task of each key

	// Most tasks are ready when their turn comes, so they are started by a scan of tasks. Only the others need a heap.
	lastScanned    int64 // the number of the last task that the scan has started or passed over
	readyAfterScan byAge // the tasks that have become ready after the scan has passed over them

	bytes       int // total of tasks
	resultBytes int // total of AddResult for the unfinished tasks, and of Retain for all tasks

	lastAdded      int64 // the number of the newest task
	highestStarted int64 // the highest number of a task that has started
	running        int
	isLimited      bool
	lastToStart    int64 // if isLimited, no task with a higher number starts
}

// Task is one record in a Queue.
type Task struct {
	Value any // the caller's; not a type parameter, which would compile the queue again in each user's package

	key           string
	number        int64
	bytes         int
	resultBytes   int
	retainedBytes int
	state         state
	isBlocked     bool  // the previous task of its key is unfinished
	next          *Task // of the same key
}

// IsAfter reports whether t was added after other.
func (t *Task) IsAfter(other *Task) bool { return t.number > other.number }

type state uint8

const (
	waiting state = iota
	running
	deferred
	finished
)

// Add appends a task, which becomes ready once the previous task with the same key is finished. A task with an
// empty key is ready immediately.
func (q *Queue) Add(task *Task, key string, bytes int) {
	q.lastAdded++
	task.number = q.lastAdded
	task.key = key
	task.bytes = bytes
	q.tasks = append(q.tasks, task)
	q.bytes += bytes

	if previous := q.newest[key]; previous != nil {
		previous.next = task
		task.isBlocked = true
	}

	if key == "" {
		return
	}
	if q.newest == nil {
		q.newest = make(map[string]*Task)
	}
	q.newest[key] = task
}

// AddResult counts memory that a task keeps until it is finished.
func (q *Queue) AddResult(task *Task, bytes int) {
	task.resultBytes += bytes
	q.resultBytes += bytes
}

// Retain counts memory that a task keeps until it and all earlier tasks are finished.
func (q *Queue) Retain(task *Task, bytes int) {
	task.retainedBytes += bytes
	q.resultBytes += bytes
}

// Bytes returns the size of all tasks from the oldest unfinished one on.
func (q *Queue) Bytes() int { return q.bytes + q.resultBytes }

func (q *Queue) oldestReady() *Task {
	if len(q.readyAfterScan) > 0 {
		return q.readyAfterScan[0]
	}

	for ; q.lastScanned < q.lastAdded; q.lastScanned++ {
		unscanned := int(q.lastAdded - q.lastScanned)
		if task := q.tasks[len(q.tasks)-unscanned]; !task.isBlocked {
			return task
		}
	}
	return nil
}

func (q *Queue) CanStart() bool {
	next := q.oldestReady()
	if next == nil {
		return false
	}

	// The oldest task may start despite these limits, because the others are waiting for it.
	isAtLimit := q.resultBytes > q.MaxResultBytes || q.StartsOnlyOldest
	if isAtLimit && !q.IsOldest(next) {
		return false
	}

	// Drain and Stop limit which tasks may still start.
	return !q.isLimited || next.number <= q.lastToStart
}

// Start returns the oldest ready task, or nil. The caller must pass it to Finish, Defer or Abort.
func (q *Queue) Start() *Task {
	if !q.CanStart() {
		return nil
	}

	task := q.oldestReady()
	if task.number > q.lastScanned {
		q.lastScanned = task.number
	} else {
		heap.Pop(&q.readyAfterScan)
	}
	task.state = running
	q.running++
	q.highestStarted = max(q.highestStarted, task.number)
	return task
}

// Finish ends a running or deferred task, and makes the next one of its key ready.
func (q *Queue) Finish(task *Task) {
	if task.state == running {
		q.running--
	}
	task.state = finished
	q.resultBytes -= task.resultBytes

	if task.next != nil {
		q.unblock(task.next)
		task.next = nil
	} else {
		delete(q.newest, task.key)
	}

	for len(q.tasks) > 0 && q.tasks[0].state == finished {
		q.bytes -= q.tasks[0].bytes
		q.resultBytes -= q.tasks[0].retainedBytes
		q.tasks[0] = nil
		q.tasks = q.tasks[1:]
	}
	if len(q.tasks) == 0 { // neither a map nor a slice releases its memory by itself
		q.tasks = nil
		q.newest = nil
		q.readyAfterScan = nil
	}
}

func (q *Queue) unblock(task *Task) {
	task.isBlocked = false
	if task.number <= q.lastScanned {
		heap.Push(&q.readyAfterScan, task)
	}
}

// Defer notes that a task no longer runs, but must be finished after all earlier ones. Its key waits until then.
func (q *Queue) Defer(task *Task) {
	task.state = deferred
	q.running--
}

func (q *Queue) Oldest() *Task {
	if len(q.tasks) == 0 {
		return nil
	}
	return q.tasks[0]
}

// IsOldest reports whether all tasks before an unfinished one are finished.
func (q *Queue) IsOldest(task *Task) bool { return q.Oldest() == task }

// DueDeferred returns the oldest unfinished task if that is deferred, and otherwise nil.
func (q *Queue) DueDeferred() *Task {
	if len(q.tasks) == 0 || q.tasks[0].state != deferred {
		return nil
	}
	return q.tasks[0]
}

// Abort ends a running task without finishing it, and stops the queue.
func (q *Queue) Abort(task *Task) {
	task.state = waiting
	q.running--
	q.Stop()
}

// Drain lets only those tasks start that are older than one that has started. Once they are finished, no finished task
// follows an unfinished one, so even an owner without a progress list repeats nothing.
func (q *Queue) Drain() { q.limitTo(q.highestStarted) }

// Stop lets no more tasks start.
func (q *Queue) Stop() { q.limitTo(math.MinInt64) }

func (q *Queue) limitTo(number int64) {
	if !q.isLimited || number < q.lastToStart {
		q.lastToStart = number
	}
	q.isLimited = true
}

func (q *Queue) CountRunning() int { return q.running }

// IsIdle reports whether no task is running, and none can start.
func (q *Queue) IsIdle() bool { return q.running == 0 && !q.CanStart() }

func (q *Queue) Running() iter.Seq[*Task] {
	return func(yield func(*Task) bool) {
		for _, task := range q.tasks {
			if task.state == running && !yield(task) {
				return
			}
		}
	}
}

// Unfinished returns the waiting, running and deferred tasks in the order of Add.
func (q *Queue) Unfinished() iter.Seq[*Task] {
	return func(yield func(*Task) bool) {
		for _, task := range q.tasks {
			if task.state != finished && !yield(task) {
				return
			}
		}
	}
}

// byAge is a heap with the oldest task on top.
type byAge []*Task

func (h byAge) Len() int           { return len(h) }
func (h byAge) Less(i, j int) bool { return h[i].number < h[j].number }
func (h byAge) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *byAge) Push(task any)     { *h = append(*h, task.(*Task)) }

func (h *byAge) Pop() any {
	last := len(*h) - 1
	task := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return task
}
