package assemble

import (
	"log/slog"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// logWarnings reports the delays that a job's definition causes.
func logWarnings(j *graph.Job, log *slog.Logger) {
	for _, s := range j.Steps {
		logResultDelay(s, log)
	}
}

// longDelay is the wait from which a job could be taken for stuck.
const longDelay = time.Minute

// logResultDelay reports a long wait that is needed, but that the settings of the waiting steps do not show.
func logResultDelay(s *graph.Step, log *slog.Logger) {
	if s.ResultDelay < longDelay {
		return
	}
	var later []string
	for _, link := range s.Links {
		later = append(later, s.Receivers[link].Step.Name)
	}

	log = log.With("step", s.Name, "wait", s.ResultDelay)
	switch {
	case s.Kind == definition.KindJoin && later == nil:
		log.Info("events without a partner are emitted only after a wait for the range of their join")
	case s.Kind == definition.KindJoin:
		log.Info("later steps wait for the range of a join, because events without a partner are emitted only after the range has passed; "+
			"if the downstream steps need only matched pairs, use Join", "later_steps", later)
	case later != nil:
		log.Info("later steps wait for the gap of the sessions, because a session is emitted only after its gap has passed", "later_steps", later)
	}
}
