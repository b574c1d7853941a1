package assemble

import (
	"log/slog"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// logWarnings reports the parts of a job that are right only for some inputs or functions.
func logWarnings(j *graph.Job, log *slog.Logger) {
	j.MissedFields.LogTo(log)

	for topic, codecs := range j.OutputCodecs {
		for _, codec := range codecs {
			if codec.MessageAsJSON() != nil {
				log.Warn(graph.MessageAsJSON, "topic", topic, "type", codec.ValueType.String())
			}
		}
	}

	for _, s := range j.Steps {
		logResultDelay(s, log)

		// An AsOf sorts its rows by time, so it can keep an earlier state of a fold that emits out of time order.
		keepsLogOrder := len(s.DirectInputs) == 1 && s.Source.Grace == 0 && s.Source.Wait == 0
		if s.Kind != definition.KindFold || s.InOrder || keepsLogOrder {
			continue
		}
		for _, link := range s.Links {
			if in := s.Receivers[link]; in.IsAsOfTable {
				log.Warn("a fold with AnyOrder is the table of an AsOf, which keeps the result with the newest time rather than the result that was emitted last; "+
					"if a result depends on earlier events, as a running total does, remove AnyOrder", "step", s.Name, "as_of", in.Step.Name)
			}
		}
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
