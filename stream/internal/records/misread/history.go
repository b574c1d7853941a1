package misread

import "time"

// This file decides when the evidence of several records amounts to a misread.

// verdict is what one record says about a field, a type or the time. Within a record, the highest counts.
type verdict int

const (
	absent   verdict = iota // a required field is missing, which is a misread only if no record has it
	suspect                 // a misread, or else another kind of event
	fits                    // read as meant
	wrong                   // a misread, whatever other records have
	intended                // what looks like a misread here is none, also in other records
)

type observation struct {
	verdict verdict
	problem string // if the verdict is absent, suspect or wrong
}

const (
	// suspicionDelay is how long a suspicion waits for a record that fits.
	suspicionDelay = 5 * time.Second
	// wrongRecordRetention is how long a wrong record outweighs those that fit, which may come from other producers.
	wrongRecordRetention = 5 * time.Minute
	// streakFactor is how many times longer than all earlier streaks of suspects a streak must be to show a change.
	streakFactor = 8
	// manySamples is how many records must lack a field that no record has had.
	manySamples = 100
)

// history summarizes the observations of one subject.
type history struct {
	problem    string
	isIntended bool
	lastWrong  time.Time // zero unless it still counts

	suspectStreak   int // suspects since the last record that fits
	streakStart     time.Time
	toleratedStreak int // the longest streak that a mix of events explains

	absences  int // the records without the field; 0 once a record has fitted
	hasFitted bool
}

// add updates the history with one record's verdict. It counts consecutive suspect records as a streak, which a
// record that fits ends. isMisread draws the conclusion.
func (h *history) add(s observation, now time.Time) {
	switch s.verdict {
	case intended:
		h.isIntended = true
	case wrong:
		h.problem = s.problem
		h.lastWrong = now
	case suspect:
		if h.lastWrong.IsZero() { // a certain problem is not replaced by a suspicion
			h.problem = s.problem
		}
		if h.suspectStreak == 0 {
			h.streakStart = now
		}
		h.suspectStreak++
	case absent:
		if h.lastWrong.IsZero() && h.suspectStreak == 0 { // any other problem has a more exact remedy
			h.problem = s.problem
		}
		if !h.hasFitted {
			h.absences++
		}
	case fits:
		h.hasFitted = true
		h.absences = 0

		// A record that fits shows that the suspects before it were another kind of event.
		h.toleratedStreak = max(h.toleratedStreak, streakFactor*(h.suspectStreak+1))
		h.suspectStreak = 0
		if now.Sub(h.lastWrong) >= wrongRecordRetention {
			h.lastWrong = time.Time{}
		}
	}
}

// isMisread reports whether the subject counts as misread at a time, unless more records come before.
func (h *history) isMisread(at time.Time) bool {
	hasLongStreak := h.suspectStreak > h.toleratedStreak && at.Sub(h.streakStart) >= suspicionDelay
	return !h.isIntended && (hasLongStreak || h.absences >= manySamples || !h.lastWrong.IsZero())
}
