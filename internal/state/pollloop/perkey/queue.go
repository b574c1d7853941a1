// Package perkey decides when the calls for the records of one partition start: those of one key in order and one at a time, and
// different keys at once. It does no I/O and starts no goroutines.
package perkey

import (
	"container/heap"
	"iter"
	"math"
	"slices"
)

// Queue stores the tasks from the oldest unfinished one on. The zero value is ready for use. It is not safe for concurrent use.
//
// A task is waiting, then running, and then parked until it is the oldest. That is its turn, in which it is finished. A parked task
// whose result is wrong waits again. A task is ready to start once the previous task of its key is parked. The oldest ready task
// starts first, because all others wait for its turn, and because a hot key's next record must not wait behind all other keys.
//
// The invariant: a task starts at most MaxEarlyStarts times before its turn, and once in it. The last starts of a key's tasks are in order.
type Queue struct {
	// MaxResultBytes limits the memory of the parked tasks. Above it, only the oldest task starts.
	MaxResultBytes int

	tasks  []*Task          // in the order of Add
	newest map[string]*Task // the last task of each key

	// Most tasks are ready when they are reached, so they are started by a scan of tasks. Only the others need a heap.
	lastScanned    int64 // the number of the last task that the scan has started or passed over
	readyAfterScan byAge // the tasks that have become ready after the scan has passed over them; some may no longer be

	bytes       int // total of tasks
	resultBytes int // total of the parked tasks

	lastAdded      int64 // the number of the newest task
	highestStarted int64 // the highest number of a task that has started
	running        int
	failed         []int64 // the numbers of the parked tasks that have failed, in order; no later task starts
	isLimited      bool
	lastToStart    int64 // if isLimited, no task with a higher number starts

	// Each repeat halves how far tasks may start ahead of their turn, and tasksPerDoubling without one double that distance.
	window      int64 // the number of tasks, from the oldest on, that may start; 0 for all
	sinceRepeat int
}

const tasksPerDoubling = 32

// MaxEarlyStarts is how often a task may start before its turn. With one start, a single write of a state that all tasks read would make
// thousands repeat one at a time. Without a limit, one total that all tasks update could make the work quadratic.
const MaxEarlyStarts = 2

// Task is one record in a Queue.
type Task struct {
	Value any // the caller's; not a type parameter, which would compile the queue again in each user's package

	key         string
	number      int64
	bytes       int
	resultBytes int
	state       state
	starts      int
	isBlocked   bool  // it is waiting for another task of its key
	hasFailed   bool  // it is parked with an error
	next        *Task // of the same key

	// A repeated task may have to wait for a later task of its key, which is still running and must be repeated too. The two then
	// point to each other. Otherwise these fields are nil.
	waitsFor, holdsUp *Task
}

// Number returns the task's position in the order of Add, from 1 on.
func (t *Task) Number() int64 { return t.number }

// Starts returns how often the task has started.
func (t *Task) Starts() int { return t.starts }

// IsOutdated reports whether Park will drop the result of a running task, because an earlier task of its key is repeated.
func (t *Task) IsOutdated() bool { return t.holdsUp != nil }

func (q *Queue) isReady(t *Task) bool {
	return t.state == waiting && !t.isBlocked && (t.starts < MaxEarlyStarts || q.IsOldest(t))
}

// admitsNext reports whether the next task of the key may start.
func (t *Task) admitsNext() bool { return t.state == parked && !t.hasFailed }

type state uint8

const (
	waiting state = iota
	running
	parked
)

// Add appends a task. One with an empty key is ready immediately.
func (q *Queue) Add(task *Task, key string, bytes int) {
	q.lastAdded++
	task.number = q.lastAdded
	task.key = key
	task.bytes = bytes
	q.tasks = append(q.tasks, task)
	q.bytes += bytes

	if previous := q.newest[key]; previous != nil {
		previous.next = task
		task.isBlocked = !previous.admitsNext()
	}

	if key == "" {
		return
	}
	if q.newest == nil {
		q.newest = make(map[string]*Task)
	}
	q.newest[key] = task
}

func (q *Queue) Len() int { return len(q.tasks) }

// Bytes returns the size of all tasks and their results.
func (q *Queue) Bytes() int { return q.bytes + q.resultBytes }

func (q *Queue) oldestReady() *Task {
	for len(q.readyAfterScan) > 0 {
		if task := q.readyAfterScan[0]; q.isReady(task) {
			return task
		}
		heap.Pop(&q.readyAfterScan)
	}

	for ; q.lastScanned < q.lastAdded; q.lastScanned++ {
		unscanned := int(q.lastAdded - q.lastScanned)
		if task := q.tasks[len(q.tasks)-unscanned]; q.isReady(task) {
			return task
		}
	}
	return nil
}

func (q *Queue) CanStart() bool {
	next := q.oldestReady()
	if next == nil || (q.isLimited && next.number > q.lastToStart) {
		return false
	}

	ahead := next.number - q.tasks[0].number
	followsFailure := len(q.failed) > 0 && next.number > q.failed[0]
	isTooFarAhead := q.resultBytes > q.MaxResultBytes || (q.window > 0 && ahead >= q.window)
	return ahead == 0 || (!followsFailure && !isTooFarAhead)
}

// Start returns the oldest ready task, or nil. The caller must pass it to Park.
func (q *Queue) Start() *Task {
	if !q.CanStart() {
		return nil
	}

	task := q.oldestReady()
	task.state = running
	task.starts++
	q.running++
	q.lastScanned = max(q.lastScanned, task.number)
	q.highestStarted = max(q.highestStarted, task.number)
	return task
}

// Park notes that a task has returned, with a result that takes the given memory until its turn. An outdated task waits instead.
func (q *Queue) Park(task *Task, resultBytes int, hasFailed bool) {
	q.running--
	if earlier := task.holdsUp; earlier != nil {
		task.holdsUp, earlier.waitsFor = nil, nil
		task.state = waiting
		task.isBlocked = true
		q.unblock(earlier)
		return
	}

	q.resultBytes += resultBytes
	task.state = parked
	task.resultBytes = resultBytes

	task.hasFailed = hasFailed
	if hasFailed {
		position, _ := slices.BinarySearch(q.failed, task.number)
		q.failed = slices.Insert(q.failed, position, task.number)
	}

	if task.admitsNext() && task.next != nil {
		q.unblock(task.next)
	}
}

func (q *Queue) unblock(task *Task) {
	task.isBlocked = false
	if task.number <= q.lastScanned {
		heap.Push(&q.readyAfterScan, task)
	}
}

// Due returns the oldest task if that is parked, and otherwise nil. The caller must then call Finish, Repeat or Abort.
func (q *Queue) Due() *Task {
	if len(q.tasks) == 0 || q.tasks[0].state != parked {
		return nil
	}
	return q.tasks[0]
}

// IsOldest reports whether all tasks before an unfinished one are finished.
func (q *Queue) IsOldest(task *Task) bool { return len(q.tasks) > 0 && q.tasks[0] == task }

// Finish removes the due task, which must not have failed.
func (q *Queue) Finish() {
	task := q.tasks[0]
	q.bytes -= task.bytes
	q.resultBytes -= task.resultBytes
	if task.next == nil {
		delete(q.newest, task.key)
	}
	task.next = nil

	q.tasks[0] = nil
	q.tasks = q.tasks[1:]
	if len(q.tasks) == 0 { // neither a map nor a slice releases its memory by itself
		q.tasks = nil
		q.newest = nil
		q.readyAfterScan = nil
	} else if oldest := q.tasks[0]; oldest.starts == MaxEarlyStarts && q.isReady(oldest) { // it has waited for its turn
		q.unblock(oldest)
	}

	q.sinceRepeat++
	if q.sinceRepeat%tasksPerDoubling == 0 {
		q.window = min(2*q.window, math.MaxInt32)
	}
}

// Repeat makes a parked task wait for another start, and with it the later tasks of its key that have started. It passes each task whose
// parked result is thus dropped to dropped.
func (q *Queue) Repeat(task *Task, dropped func(*Task)) {
	later := task
	for ; later != nil && later.state == parked; later = later.next {
		dropped(later)
		q.unpark(later)
	}

	var runningTask *Task
	switch {
	case later == nil:
	case later.state == running:
		runningTask = later
	default:
		later.isBlocked = true
		runningTask, later.waitsFor = later.waitsFor, nil
	}

	if runningTask == nil {
		q.unblock(task)
	} else {
		task.waitsFor, runningTask.holdsUp = runningTask, task
	}
	q.halveWindow()
}

func (q *Queue) halveWindow() {
	inUse := q.highestStarted - q.tasks[0].number + 1
	if q.window == 0 || q.window > inUse {
		q.window = inUse
	}
	q.window = max(q.window/2, 1)
	q.sinceRepeat = 0
}

// Abort leaves the due task unfinished, and stops the queue.
func (q *Queue) Abort() {
	q.unpark(q.tasks[0])
	q.Stop()
}

// unpark drops the result of a parked task, which then counts as blocked.
func (q *Queue) unpark(task *Task) {
	if position, hasFailed := slices.BinarySearch(q.failed, task.number); hasFailed {
		q.failed = slices.Delete(q.failed, position, position+1)
	}
	q.resultBytes -= task.resultBytes

	task.state = waiting
	task.isBlocked = true
	task.resultBytes = 0
	task.hasFailed = false
}

// Drain lets only the tasks up to the newest started one start. Once they are finished, no call's result is thrown away.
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

// IsIdle reports whether no task is running or due, and none can start.
func (q *Queue) IsIdle() bool { return q.running == 0 && q.Due() == nil && !q.CanStart() }

func (q *Queue) Running() iter.Seq[*Task] { return q.inState(running) }

// Parked returns the parked tasks, oldest first. The loop's body may call Repeat.
func (q *Queue) Parked() iter.Seq[*Task] { return q.inState(parked) }

func (q *Queue) inState(s state) iter.Seq[*Task] {
	return func(yield func(*Task) bool) {
		for _, task := range q.tasks {
			if task.number > q.highestStarted || (task.state == s && !yield(task)) {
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
