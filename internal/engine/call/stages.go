package call

import (
	"cmp"

	"github.com/kafkafence/persistence/internal/base/failing"
)

// A fold can divide its work into stages, of which each may drop the event. Each stage counts toward
// persistence.DeadLetterLimit by itself, so dropped events do not hide that a later stage fails for all others. Stage 0 is
// the whole call. The events of one input must pass the same stages in the same order.

// stages is how far an attempt has come.
type stages struct {
	current  int
	declined bool // the current stage has not tried to process the event
}

// count passes the outcome of each stage to a tracker, and returns its first error. callErr is nil if the call has succeeded.
func (s stages) count(tracker *failing.Tracker, subject failing.Subject, at failing.Position, callErr error) (err error) {
	last := s.current
	if s.declined && callErr == nil {
		last--
	}

	for stage := 0; stage <= last; stage++ {
		// A failure belongs to the stage that was running, and to the whole call. The stages in between have succeeded.
		var cause error
		if stage == 0 || stage == s.current {
			cause = callErr
		}
		subject.Stage = stage
		err = cmp.Or(err, tracker.Count(subject, at, cause))
	}
	return err
}
