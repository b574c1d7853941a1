package lateness

import (
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
)

// jobRemedy is Remedy for a job's step, as a text for wording.Job.FlowOrJob. Only a source has settings that prevent late events.
func (s Settings) jobRemedy(c Cause, e Event) string {
	source := s.Wording.SharedSettings()
	wait := source.Wait + source.Grace

	switch ahead := duration(e.InputTime - e.Wall); {
	case e.Behind() < e.KeptFor:
		return "the event is within the grace period, but the step had dropped one of the event's windows before that was raised; " +
			"no action is needed, because this stops as event time advances"
	case e.KeptFor > 0:
		return fmt.Sprintf("the step has already dropped a window that the event belongs to; to accept events that are this late, "+
			"give its windows a grace period above %v; windows that were already dropped are not restored", e.Behind())
	case ahead > max(wait, wording.ResetTolerance):
		return fmt.Sprintf("event time is %v in the future, so current events stay late until the clock catches up; to recover sooner, %s",
			ahead, wording.ResetAdvice)
	case len(s.Wording.Sources) == 0: // the step reads links, so the setting to change is that of an earlier step's source
		origins := s.Wording.Upstream[e.Topic]
		return "the event was replayed, or was delayed for longer than its source waits, " +
			"and the results that it would change had already closed; to wait for such events, " +
			origins.AdviseIncrease(origins.IncreaseFor(e.Behind()))
	case wait > 0 && e.Behind() <= wait:
		return fmt.Sprintf("the event is within Source.%s of {source}, but its time had closed before that was raised to %v; "+
			"no action is needed, because this stops as event time advances", source.Setting(), wait)
	case c == ClockAhead:
		return "a record of {source} had a time in the future; " + s.skewAdvice()
	case c == IdleTimeout:
		return "the time of {source} follows the wall clock while the source is idle, and no setting takes it back, " +
			"so such events stay late; to count them in their windows, run the job under a new name; for later events, " +
			"raise Source.IdleTimeout above the producers' longest delay"
	case e.Behind() <= source.DefaultWait: // in event time, the wait would have covered it
		return "the default wait had ended on the wall clock; " + source.AdviseWait(source.DefaultWait) + " or more, because an explicit wait ends only in event time"
	case c == DisorderOrClockAhead, e.MovedBy != nil && e.explainedBy(e.MovedBy.Step):
		return "if the record that moved the time of {source} had a time in the future, correct its producer's clock; otherwise " + s.waitAdvice(e)
	}
	return "the events are out of order; " + s.waitAdvice(e)
}

// waitAdvice says how a step that reads sources can wait for events like e.
func (s Settings) waitAdvice(e Event) string {
	source := s.Wording.SharedSettings()
	advice := source.AdviseWait(e.Behind()) + ", which helps only with times that have not closed yet"

	if e.Behind() >= time.Hour {
		advice += " and delays results by the same amount; to process historical data, sort it by time, " +
			"or run the job under a new name with that " + source.Setting()
		if !s.Wording.Bounded {
			advice += " and Config.Bounded"
		}
	}
	if source.Grace > 0 && s.Wording.AnyOrder { // also true for a source's step, which judges events for the steps behind it
		advice += "; or, if {source} feeds only Folds with AnyOrder and no timer function, remove Source.Grace, " +
			"so that those Folds accept events of any age"
	}
	return advice
}

// skewAdvice says how to protect a job from a fast clock, whose events move the time if they are read after their time has passed.
func (s Settings) skewAdvice() string {
	const correctClocks = "correct the producers' clocks"
	source := s.Wording.SharedSettings()
	if len(s.Wording.Sources) == 0 || !s.Wording.HasSourceTime || s.MaxClockSkew <= source.Wait+source.Grace {
		return correctClocks
	}

	missing := "Source.MaxClockSkew of {source} to at most a positive Source." + source.Setting()
	if !s.Wording.DeadLetters {
		missing = "Config.DeadLetters, and " + missing
	}
	return correctClocks + "; to reject events that are ahead of their records' timestamps, set " + missing
}
