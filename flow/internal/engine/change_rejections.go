package engine

import (
	"fmt"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/format"
)

// rejections remembers which steps produced records that the brokers rejected, so that those steps fail
// when the key is replayed after the rollback. If the step cannot be identified, the key is isolated:
// each of its steps is committed separately. It is guarded by worker.mu.
type rejections struct {
	steps    map[stepID]rejectedStep // steps that fail when they are replayed
	isolated map[string]int          // per isolated key, the number of steps still to commit separately
}

func newRejections() rejections {
	return rejections{steps: make(map[stepID]rejectedStep), isolated: make(map[string]int)}
}

// stepID identifies an event by its position, or a timer by its key and stored name. See also waitingStepID.
type stepID struct {
	offset     int64
	input      int32
	key, timer string
}

// rejectedStep is the cause with which a replayed step fails. A timer call counts as the same step
// if either its due time or the key's sourceSum is the same. One of them may differ, because a
// replayed event may set the timer again and other events may be folded before it. Both are ignored
// for events.
type rejectedStep struct {
	*deadLetterCause
	due, sourceSum int64
}

func (r *rejections) hasIsolatedKeys() bool { return len(r.isolated) > 0 }

// isIsolated reports whether each step of a key must be committed separately.
func (r *rejections) isIsolated(key string) bool {
	return r.hasIsolatedKeys() && r.isolated[key] > 0
}

// concerns reports whether a key is isolated, or has a timer that must fail when it fires again.
func (r *rejections) concerns(key string) bool {
	for id := range r.steps {
		if id.key == key {
			return true
		}
	}
	return r.isIsolated(key)
}

// countStep counts a step of an isolated key, and ends the isolation after the last one.
// Dead-lettered steps do not count, nor do steps with rejected parts.
func (r *rejections) countStep(c *call) {
	if c.partPolicy.rejected != nil {
		return
	}
	if n := r.isolated[c.key]; n > 1 && c.cause == nil {
		r.isolated[c.key] = n - 1
	} else if n == 1 && c.cause == nil {
		delete(r.isolated, c.key)
	}
}

// setCause makes a step fail with the given cause when it is replayed.
func (r *rejections) setCause(key string, s *step, cause *deadLetterCause) {
	r.steps[s.id(key)] = rejectedStep{cause, s.due, s.sourceSum}
}

// takeCause returns and forgets the cause recorded for a step, or returns nil.
func (r *rejections) takeCause(id stepID, due, sourceSum int64) *deadLetterCause {
	if len(r.steps) == 0 {
		return nil
	}
	rejected := r.steps[id]
	delete(r.steps, id)
	if due != rejected.due && sourceSum != rejected.sourceSum {
		return nil
	}
	return rejected.deadLetterCause
}

// markFailedStep finds the first step of a change that caused a rejection, and marks it to fail on
// replay. It returns an error if the change has no undo log, or if even the smallest dead letter was
// rejected.
func (r *rejections) markFailedStep(ch *change, rejected []rejectedRecord) error {
	first, rejection := len(ch.steps), rejectedRecord{}
	for _, record := range rejected {
		if record.output == rejectedSnapshot && ch.manyTimers {
			record.Err = fmt.Errorf("%w; the key has many timers, which count as part of its state unless you add flow.TimerRecords() to the Collections", record.Err)
		}
		if ch.base == nil {
			return record.reason()
		}
		i := ch.findFailedStep(record)
		if i < first {
			first, rejection = i, record
		}
		if i >= 0 && record.output >= 0 && record.Limit > 0 && ch.steps[i].cause == nil && ch.steps[i].partOf(ch.outputs[record.output]) < 0 {
			r.setCause(ch.key, &ch.steps[i], &deadLetterCause{err: record.reason(), attempts: 1, provisional: true, output: ch.outputs[record.output]})
		}
	}
	if first > 0 && first < len(ch.steps) && ch.steps[first].task == nil &&
		slices.ContainsFunc(ch.steps[:first], func(s step) bool { return s.task == nil && s.timer == ch.steps[first].timer }) {
		first = -1 // on replay, an earlier call of the same timer would be mistaken for this one
	}
	r.keepCauses(ch.key, ch.steps[:max(first, 0)]) // earlier dead letters stay valid, because the steps before them do not change
	switch {
	case first < 0: // the step is unknown, so commit the steps separately to find it
		r.isolated[ch.key] = len(ch.steps)
	case first < len(ch.steps):
		s := ch.steps[first]
		cause := &deadLetterCause{err: rejection.reason(), attempts: 1}
		switch {
		case rejection.output >= 0 && s.partOf(ch.outputs[rejection.output]) >= 0:
			var err error
			if cause, err = s.failRejectedParts(ch.outputs, rejected); err != nil {
				return err
			}
		case s.cause == nil:
		case rejection.output == rejectedSnapshot && s.task != nil && s.timer == "" && len(ch.key) > safeSnapshotSize && !ch.base.exists():
			// Even a tombstone was rejected, so the key itself is too large. That affects all its events.
			for _, s := range ch.steps {
				if s.task != nil && s.timer == "" {
					r.setCause(ch.key, &s, s.standaloneCause(rejection.reason()))
				}
			}
			return nil
		default:
			if cause = s.cause.smaller(rejection.RefusedRecord); cause == nil {
				return deadLetterRejected(rejection.RefusedRecord).err
			}
		}
		r.setCause(ch.key, &s, cause)
	}
	return nil
}

// pruneTimers forgets the rejections of timers that are no longer set.
func (r *rejections) pruneTimers(store *stateStore) {
	for id := range r.steps {
		if e := store.get(id.key); id.key != "" && (e == nil || timer.DueAt(e.timers(), id.timer) == 0 && !timer.Overflows(store.collectionsOf(e))) {
			delete(r.steps, id)
		}
	}
}

// rejectedRecord is a snapshot or output of a change that the brokers will never accept.
type rejectedRecord struct {
	persistence.RefusedRecord
	output int // index in the change's outputs, or rejectedSnapshot or rejectedEntry
}

const (
	rejectedSnapshot = -1
	rejectedEntry    = -2 // a record of one of the key's collections
)

func (r rejectedRecord) reason() error {
	size := ""
	if r.Size > 0 && r.Limit == 0 { // if the limit is known, Err already includes the size
		size = fmt.Sprintf(" of %d bytes", r.Size)
	}
	if r.output == rejectedEntry {
		id, subkey, _ := format.ParseKey(format.KindEntry, r.Key)
		return unwritableError{fmt.Errorf("collection %q: entry %.64q%s cannot be written: %w", id.Name, subkey, size, r.Err), ""}
	}
	if r.output < 0 {
		return unwritableError{fmt.Errorf("state%s cannot be written: %w", size, r.Err), ""}
	}
	return unwritableError{fmt.Errorf("output%s for topic %q cannot be written: %w", size, r.Topic, r.Err), r.Topic}
}

// unwritableError marks the error of a rejected record, so that Stats can count it by cause.
type unwritableError struct {
	error
	topic string // empty for a state
}

func (e unwritableError) Unwrap() error { return e.error }
