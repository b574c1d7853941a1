package engine

import (
	"slices"

	"github.com/kafkafence/persistence/flow/internal/timeorder"
)

// emission is the outputs of one step, under an event-time clock.
type emission struct {
	at  timeorder.Stamp // never before that of the change's previous emission
	end int             // number of outputs in the change after the step
}

// lastEmission returns the stamp of the last output. The change must have emissions.
func (ch *change) lastEmission() timeorder.Stamp { return ch.emissions[len(ch.emissions)-1].at }

// emitters lists a worker's pending changes that have emissions, except those that wait for a stuck call.
type emitters struct {
	changes  []*change
	from, to timeorder.Stamp // their first and last emission
	stale    bool            // some of the changes no longer belong in the list
}

// add records that the step with the given stamp has added outputs to a pending change.
func (e *emitters) add(ch *change, at timeorder.Stamp) {
	if e.count() == 0 {
		e.from, e.to = timeorder.Last, timeorder.First
	}
	if len(ch.emissions) == 0 {
		e.changes, ch.collectAfterCall = append(e.changes, ch), false // it now waits for a cut instead
	} else {
		at = timeorder.Max(at, ch.lastEmission())
	}
	if ch.emissions = append(ch.emissions, emission{at, len(ch.outputs)}); !ch.collectAfterCall {
		e.from, e.to = timeorder.Min(e.from, at), timeorder.Max(e.to, at)
	}
}

// count brings the list up to date, and returns its length.
func (e *emitters) count() int {
	if e.stale {
		e.changes = slices.DeleteFunc(e.changes, func(ch *change) bool { return ch.list == nil || len(ch.emissions) == 0 || ch.collectAfterCall })
		e.from, e.to, e.stale = timeorder.Last, timeorder.First, false
		for _, ch := range e.changes {
			e.from, e.to = timeorder.Min(e.from, ch.emissions[0].at), timeorder.Max(e.to, ch.lastEmission())
		}
	}
	return len(e.changes)
}

// keepCauses makes the dead-lettered steps of an undo log fail in the same way when they are replayed. A timer that has
// fired earlier in the log is called again instead, because that call would be mistaken for the failed one.
func (r *rejections) keepCauses(key string, steps []step) {
	var fired []stepID
	for i := range steps {
		s := &steps[i]
		if s.task == nil && slices.Contains(fired, s.id(key)) {
			continue
		}
		if s.task == nil {
			fired = append(fired, s.id(key))
		}
		if cause := s.replayCause(); cause != nil {
			r.setCause(key, s, cause)
		}
	}
}
