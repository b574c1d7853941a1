package flow

import (
	"fmt"
	"slices"

	"github.com/kafkafence/persistence"
)

// rejections remembers which steps produced records that the brokers rejected, so that those steps fail
// when the key is replayed after the rollback. If the step cannot be identified, the key is isolated:
// each of its steps is committed separately. It is guarded by worker.mu.
type rejections[S any] struct {
	steps    map[stepID]rejectedStep // steps that fail when they are replayed
	isolated map[string]int          // per isolated key, the number of steps still to commit separately
}

func newRejections[S any]() rejections[S] {
	return rejections[S]{steps: make(map[stepID]rejectedStep), isolated: make(map[string]int)}
}

// stepID names what brokers have refused: an event or a timer.
type stepID struct {
	offset     int64
	key, timer string
}

// rejectedStep is about one call of a timer, which is the same if it is due at the same time, or after the same events: an
// event that sets it may be folded again, and others may come before it.
type rejectedStep struct {
	*deadLetterCause
	due, sourceSum int64
}

func (r *rejections[S]) hasIsolatedKeys() bool { return len(r.isolated) > 0 }

// isIsolated reports whether each step of a key must be committed separately.
func (r *rejections[S]) isIsolated(key string) bool {
	return r.hasIsolatedKeys() && r.isolated[key] > 0
}

// countStep counts a step of a key that is committed after each. One that was judged before is no new one.
func (r *rejections[S]) countStep(c *call[S]) {
	if n := r.isolated[c.key]; n > 1 && c.cause == nil {
		r.isolated[c.key] = n - 1
	} else if n == 1 && c.cause == nil {
		delete(r.isolated, c.key)
	}
}

func (r *rejections[S]) setCause(key string, s *step, v *deadLetterCause) {
	r.steps[s.id(key)] = rejectedStep{v, s.due, s.sourceSum}
}

// takeCause gives the verdict on an event or a timer that is done again, for this one time.
func (r *rejections[S]) takeCause(s stepID, due, seen int64) *deadLetterCause {
	j := r.steps[s]
	delete(r.steps, s)
	if due != j.due && seen != j.sourceSum {
		return nil
	}
	return j.deadLetterCause
}

// markFailedStep finds the step of a change that is at fault, for when it is done again.
func (r *rejections[S]) markFailedStep(ch *change[S], rejected []rejectedRecord) error {
	first, rejection := len(ch.steps), rejectedRecord{}
	for _, f := range rejected {
		if ch.base == nil {
			return f.reason()
		}
		i := ch.findFailedStep(f)
		if i < first {
			first, rejection = i, f
		}
		if i >= 0 && f.output >= 0 && f.Limit > 0 && ch.steps[i].cause == nil {
			r.setCause(ch.key, &ch.steps[i], &deadLetterCause{err: f.reason(), attempts: 1, provisional: true, output: ch.outputs[f.output]})
		}
	}
	if first > 0 && first < len(ch.steps) && ch.steps[first].task == nil &&
		slices.ContainsFunc(ch.steps[:first], func(s step) bool { return s.task == nil && s.timer == ch.steps[first].timer }) {
		first = -1 // an earlier call of that timer would be taken for it
	}
	for _, s := range ch.steps[:max(first, 0)] {
		if s.cause != nil { // which holds: nothing changes before it
			r.setCause(ch.key, &s, s.cause)
		}
	}
	switch {
	case first < 0: // nobody can tell which it is, until each is committed alone
		r.isolated[ch.key] = len(ch.steps)
	case first < len(ch.steps):
		s := ch.steps[first]
		v := &deadLetterCause{err: rejection.reason(), attempts: 1}
		switch {
		case s.cause == nil:
		case rejection.output < 0 && s.task != nil && len(ch.key) > safeSnapshotSize && !ch.base.exists():
			// Not even that there is no state can be written: it is the key, and so all of its events.
			for _, s := range ch.steps {
				if s.task != nil {
					r.setCause(ch.key, &s, s.standaloneCause(rejection.reason()))
				}
			}
			return nil
		default:
			if v = s.cause.smaller(rejection.RefusedRecord); v == nil {
				return deadLetterRejected(rejection.RefusedRecord).err
			}
		}
		r.setCause(ch.key, &s, v)
	}
	return nil
}

// pruneTimers forgets the rejections of timers that are no longer set.
func (r *rejections[S]) pruneTimers(store *stateStore[S]) {
	for id := range r.steps {
		if e := store.get(id.key); id.key != "" && (e == nil || !slices.ContainsFunc(e.timers(), func(t timer) bool { return t.name == id.timer })) {
			delete(r.steps, id)
		}
	}
}

// rejectedRecord is a record of a change that a broker refuses.
type rejectedRecord struct {
	persistence.RefusedRecord
	output int // of the change; -1: it is the snapshot
}

func (f rejectedRecord) reason() error {
	size := ""
	if f.Size > 0 && f.Limit == 0 { // else the reason says it
		size = fmt.Sprintf(" of %d bytes", f.Size)
	}
	if f.output < 0 {
		return unwritableError{fmt.Errorf("state%s cannot be written: %w", size, f.Err)}
	}
	return unwritableError{fmt.Errorf("output%s for topic %q cannot be written: %w", size, f.Topic, f.Err)}
}

// unwritableError is an error about what brokers will never take.
type unwritableError struct{ error }

func (e unwritableError) Unwrap() error { return e.error }
