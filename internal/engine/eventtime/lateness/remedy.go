package lateness

import (
	"cmp"
	"fmt"
)

// Remedy says what to do about a late event with the given cause. It recommends nothing that is already set.
func (s Settings) Remedy(c Cause, e Event) string {
	if e.Time == 0 { // whatever has moved the input's time, no wait would cover this event
		return "the event's time is 0, the start of 1970, as when a numeric field is missing; correct its producer, or the way in which " +
			s.Wording.FlowOrJob("Spec.Timestamp", "Source.Time") + " reads the time"
	}
	if s.Wording != nil {
		return s.Wording.FlowOrJob("", s.jobRemedy(c, e))
	}

	remedy := s.preventionAdvice(c, e)
	if ahead := duration(e.InputTime - e.Wall); c == ClockAhead && ahead > s.Grace {
		remedy += fmt.Sprintf("; the input's time is %v in the future, so current events stay late until the clock catches up; "+
			"to recover sooner, reset the stream time (see docs/operate/runbooks.md#reset-event-time)", ahead)
	}
	if e.FromLink && e.MovedBy != nil {
		remedy += fmt.Sprintf("; the named record is not the original, but was forwarded from %s, so look there for its event time", cmp.Or(e.Source, "an earlier step"))
	}
	return remedy
}

// preventionAdvice says how a flow can avoid further late events with the given cause.
func (s Settings) preventionAdvice(c Cause, e Event) string {
	grace := s.graceAdvice(e)
	switch {
	case c == ClockAhead && e.MovedBy == nil:
		return "correct the producers' clocks"
	case c == ClockAhead:
		return fmt.Sprintf("the record that moved the input's time was %v ahead; correct its producer's clock%s",
			duration(max(e.MovedBy.ahead(), e.InputTime-e.Wall)), s.skewLimitAdvice(e))
	case c == DisorderOrClockAhead:
		return "the record that moved the input's time was read too late to tell whether its time was in the future; if it was, " +
			"correct its producer's clock; if the events are out of order, " + grace
	case c == EarlierStep:
		return "the input is written in transactions; if a flow or transform writes it, list the topic in that step's Spec.Links or Transform.Links; otherwise " + grace
	case c == IdleTimeout:
		remedy := "the input's time follows the wall clock while the input is idle; " +
			"raise Spec.IdleTimeout above the producers' longest delay"
		if e.FromLink {
			remedy += fmt.Sprintf("; if %s was not quiet, %s", e.Source, grace)
		}
		return remedy
	case c == AddedInput:
		return "an input that is added to a service starts at the service's current watermark; to process the input's older events, " +
			"rebuild the state; if the input is not new, " + grace
	case e.FromLink:
		return "the events were out of order in the input of the earlier step, or that step's Spec.IdleTimeout had expired; " + grace
	case e.MovedBy != nil && e.explainedBy(e.MovedBy.Step):
		return fmt.Sprintf("one record moved the input's time by %v; if its time is wrong, correct its producer's clock; otherwise %s", duration(e.MovedBy.Step), grace)
	}
	return "the events are out of order; " + grace
}

// graceAdvice names the grace period that would have accepted e. With InOrder it is a setting, and otherwise part of the operation.
func (s Settings) graceAdvice(e Event) string {
	remedy := fmt.Sprintf("raise the grace period to %v (a window, join or deduplication needs a new service for this change, "+
		"because the grace period is part of its definition)", e.Behind())
	if s.InOrder {
		remedy = fmt.Sprintf("raise Spec.Grace to %v, which needs only a restart", e.Behind())
	}
	if !s.LateTopic {
		remedy += ", or set Spec.LateTopic to keep such events"
	}
	return remedy
}

// skewLimitAdvice returns a clause that says how to reject a record like e.MovedBy, or "" if no setting would.
func (s Settings) skewLimitAdvice(e Event) string {
	switch r := e.MovedBy; {
	case e.FromLink: // the settings that count may be those of another flow
		return ", and check the limit on clock skew in the step that first reads the record"
	case duration(r.ahead()) <= s.MaxClockSkew && s.MaxClockSkew > s.Grace:
		limit := "the grace period"
		if s.Grace == 0 { // a MaxClockSkew of 0 selects the default
			limit = "a small positive value"
		}
		return ", and lower Spec.MaxClockSkew to " + limit + "; such a record then stops the flow, unless Spec.Poison makes it a dead letter"
	case duration(r.ahead()) <= s.MaxClockSkew: // the limit is already within the grace period
		return ""
	case r.BrokerStamped:
		return ", and check the broker's clock"
	case s.SkewFromClock && duration(r.AheadOfTimestamp) > s.MaxClockSkew:
		return ", and set Spec.SkewFromRecord"
	}
	return ", and set message.timestamp.type=LogAppendTime on the input, because the record's timestamp was ahead too"
}
