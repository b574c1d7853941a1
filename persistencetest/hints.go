package persistencetest

import (
	"cmp"
	"fmt"
	"strings"
	"time"
)

// This file holds the explanations that accompany a difference between two outcomes. A remedy is given only for an API under which it works.

// api is the way in which a service processes its events.
type api int32

const (
	handlerAPI api = iota // a handler under Module.Run, and any service that shows no sign of another API
	atomicAPI
	sequentialAPI
	flowAPI // a job, or a flow that has stored a state
)

// apiOfMethod has the methods of persistence.Module that call a function for each record.
var apiOfMethod = map[string]api{"ProcessAtomically": atomicAPI, "ProcessSequentially": sequentialAPI}

// hasCalls reports whether the module calls a function of the service for each record.
func (a api) hasCalls() bool { return a == atomicAPI || a == sequentialAPI }

// hints name the likely cause of differences, in place of the general explanations.
type hints struct {
	extraOutput string // an output is duplicated or unexpected
	lostEvent   string // a state is wrong or an output is missing
	external    string // a value of Service.External is wrong
}

// or fills the hints that h lacks.
func (h hints) or(fallback hints) hints {
	return hints{
		extraOutput: cmp.Or(h.extraOutput, fallback.extraOutput),
		lostEvent:   cmp.Or(h.lostEvent, fallback.lostEvent),
		external:    cmp.Or(h.external, fallback.external),
	}
}

const (
	wrongStateCause = "an event was folded twice, was skipped, or saw uncommitted state"
	duplicateCause  = "it was produced outside its event's transaction"

	loopRule = "Keep all state in snapshots, and write all outputs through the module"

	tickHint = "the result depends on more than the events and their timestamps. " + loopRule + ". " +
		"A total that a tick reports must be in a state, not in a variable. A tick can be repeated, so its side effects must be idempotent. " +
		"Use the Timestamp of the record or tick instead of time.Now. With several inputs, list Service.Events in the order of their timestamps"

	repeatHint = "ProcessAtomically can repeat a call, even without a crash, and the first attempt may have read an outdated state. " +
		"Make the call's effects outside Kafka idempotent, or emit a record for a second loop that performs them"
)

// generalHints explains the differences for which a scenario has no hint of its own.
func generalHints(service api) (h hints) {
	if service.hasCalls() {
		const rule = "the result depends on more than the events. " + loopRule + ". With several inputs, list Service.Events in the " +
			"order of their timestamps, and events with equal timestamps in the order of persistence.MergeTieOrder"
		h = hints{lostEvent: rule, extraOutput: rule}
	}
	if service == atomicAPI {
		h.external = repeatHint
	}
	return h
}

func failedWriteHints(service api) hints {
	if service != handlerAPI {
		return hints{} // the library commits the offset together with the writes
	}
	return hints{lostEvent: "an event's offset was committed although its write failed. " +
		"Call Advance or Done only after the write has returned nil, or use Batch.Through"}
}

// duplicateHints explains the differences after an offset reset, when only a state can show that an event has taken effect.
func duplicateHints(service api) hints {
	const (
		cause     = "its event was redelivered and not deduplicated. "
		changed   = "the offset reset has changed the result. "
		skip      = "skip this scenario with Service.Skip"
		writeBack = "If the event changes no state, write the state of its key back with state.Update(event, state.Value), or " + skip
		askAll    = "If the event changes a state, use ProcessSequentially, or ask Snapshot.Contains of every state of the key that it reads. "
	)

	switch service {
	case flowAPI:
		return hints{extraOutput: cause + "That is expected for outputs emitted with Key.Unchanged, " +
			"and for dead-letter records of events without a key; in those cases, " + skip}
	case sequentialAPI, atomicAPI:
		const rule = changed + loopRule + ". Do not override the default for OffsetBehind with OnMismatch. " +
			"If a call writes only to one of the service's own inputs, let it write a state too"
		return hints{extraOutput: rule, lostEvent: rule}
	}
	return hints{extraOutput: cause + askAll + writeBack, lostEvent: "an event was folded twice. " + askAll + writeBack}
}

// redeliveryHints explains the differences after a crash during a call.
func redeliveryHints(api) hints {
	const hint = "a record was redelivered, and changed the result. " + loopRule
	return hints{lostEvent: hint, extraOutput: hint}
}

// forService completes a scenario's hints for a service whose run without faults has the outcome want.
func (h hints) forService(want outcome) hints {
	if want.hasTicks {
		return hints{lostEvent: tickHint, extraOutput: tickHint, external: tickHint}
	}
	return h.or(generalHints(want.api))
}

// lateEventMessage is the engine's warning about a late event. Health cannot replace it, because it reports only many late events.
const lateEventMessage = "an event came too late to be used"

// explainLateEvent describes an event that is late only in a scenario. warning is the service's log line, and
// producedWithin is the time from the start of the scenario to its last event.
func explainLateEvent(warning string, producedWithin time.Duration) string {
	if !strings.Contains(warning, `cause="idle timeout"`) {
		return fmt.Sprintf("%s, although none is late in a run without faults; the scenario pauses between events, and the service logged: %s",
			lateEventMessage, strings.TrimSpace(warning))
	}

	pauseLimit := producedWithin.Truncate(time.Second) + time.Second
	return fmt.Sprintf("%s, because an IdleTimeout expired while the scenario paused between events; "+
		"in this test, set the IdleTimeout above %v, and raise Service.Rest by the same amount", lateEventMessage, pauseLimit)
}

// afterLateEvent returns the hints for the differences that follow the message of explainLateEvent.
func (h hints) afterLateEvent() hints {
	const cause = "probably because an event was late"
	h.lostEvent = cause
	h.external = cause
	return h
}
