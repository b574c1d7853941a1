package flow

import "github.com/kafkafence/persistence/internal/wait"

// undoLog allows a change to be rolled back if the brokers reject it. It is kept only if a Poison policy
// continues after failures, and starts at the first step that could be rejected.
type undoLog[S any] struct {
	base  *checkpoint[S] // the key before the first logged step; nil if nothing is logged
	steps []step         // the steps applied since base, in order
}

// tasks returns the events of the logged steps.
func (u *undoLog[S]) tasks() (tasks []task) {
	for _, s := range u.steps {
		if s.task != nil {
			tasks = append(tasks, *s.task)
		}
	}
	return tasks
}

// findFailedStep finds the step that is at fault; -1: it is not known which.
func (u *undoLog[S]) findFailedStep(f rejectedRecord) int {
	n := len(u.steps)
	if n == 1 {
		return 0
	}
	overhead := f.Size - u.steps[n-1].size // what all snapshots have
	for i, s := range u.steps {
		if f.output >= 0 && s.outputs > f.output || f.output < 0 && f.Limit > 0 && s.size+overhead > f.Limit {
			return i
		}
	}
	return -1
}

// safeSnapshotSize is a size of a snapshot that every topic takes.
const safeSnapshotSize = 4 << 10

// checkpoint is a key as it was before a step.
type checkpoint[S any] struct {
	source       int64
	secondary    sourceOffsets
	newerVersion int           // see worker.newer
	state        *S            // of a state that is a copy by itself
	encoded      *encodedState // of any other
	timers       []timer
}

func (s *checkpoint[S]) exists() bool { return s.state != nil || s.encoded != nil }

// step is one thing that was done to a key.
type step struct {
	task      *task // nil: a timer
	timer     string
	due       int64            // when the timer was
	sourceSum int64            // by the key, before it: see worker.seen
	outputs   int              // of the change, after it
	size      int              // of the key's snapshot, after it
	cause     *deadLetterCause // not nil: it became a dead letter
}

// step is what a call has done to its key.
func (c *call[S]) step() step {
	s := step{timer: c.timer, due: c.clock, sourceSum: c.sourceSum, cause: c.cause}
	if c.task != nil {
		event := *c.task
		s.task = &event
	}
	return s
}

func (s *step) id(key string) stepID {
	if s.task != nil {
		return stepID{offset: s.task.position.offset}
	}
	return stepID{key: key, timer: s.timer}
}

// standaloneCause is the verdict on an event whose key cannot be written.
func (s *step) standaloneCause(err error) *deadLetterCause {
	if s.cause != nil {
		return &deadLetterCause{err: s.cause.err, attempts: s.cause.attempts, standalone: true}
	}
	return &deadLetterCause{err: err, attempts: 1, standalone: true, provisional: true} // it may write nothing
}

// onRejected takes a change back that was not committed, since brokers will never take it. All that was
// done to its key since is done again, save the first step that is at fault: the later ones may do well
// without it. It returns the first event of that, which is not persisted any more.
func (w *worker[S]) onRejected(ch *change[S], rejected []rejectedRecord) (firstReplayed position, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.rejections.markFailedStep(ch, rejected); err != nil {
		return noPosition, w.changeError(ch, err)
	}
	w.buffer.onRejected(ch)
	firstReplayed = ch.firstReplayed()
	if c := w.exec.callFor(ch.entry); c != nil {
		c.rejected = ch // it is taken back after the step
	} else {
		w.revert(ch)
	}
	return firstReplayed, nil
}

// revert makes a key what it was before the steps of a change, and has their events folded again.
func (w *worker[S]) revert(ch *change[S]) {
	e, base, events := ch.entry, ch.base, ch.tasks()
	w.store.restore(e, base)
	w.timers.update(ch.key, e, base.timers)
	ch.outputs, ch.traceContexts, ch.encoded, ch.base, ch.steps, ch.readOnly = nil, nil, nil, nil, nil, false
	w.buffer.releaseBytes(ch)
	if ch.basePersisted {
		w.buffer.remove(ch)
		if w.store.isBlank(e) {
			w.store.delete(ch.key)
		}
	} else {
		w.buffer.requestFlush(ch)
	}
	w.inbox.replay(events)
	wait.Notify(w.wake)
}
