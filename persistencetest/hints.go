package persistencetest

import (
	"cmp"
	"fmt"
	"slices"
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

	atomicRule     = "keep all state in snapshots, and write all outputs through the module"
	sequentialRule = "Under ProcessSequentially, " + atomicRule

	tickHint = "the result depends on more than the events and their timestamps. " + sequentialRule + ". " +
		"A total that a tick reports must be in a state, not in a variable. A tick can be repeated, so its side effects must be idempotent. " +
		"Use the Timestamp of the record or tick instead of time.Now. With several inputs, list Service.Events in the order of their timestamps"

	// ifStatesAreShared comes first under ProcessAtomically, because the library does not notice every shared state.
	ifStatesAreShared = "If different record keys share a state, use ProcessSequentially. "
)

// generalHints explains the differences for which a scenario has no hint of its own.
func generalHints(service api) hints {
	const cause = "the result depends on more than the events. "
	switch service {
	case sequentialAPI:
		const rule = cause + sequentialRule + ". With several inputs, list Service.Events in the order of their timestamps, " +
			"and events with equal timestamps in the order of persistence.MergeTieOrder"
		return hints{lostEvent: rule, extraOutput: rule}
	case atomicAPI:
		const rule = cause + ifStatesAreShared + "Under ProcessAtomically, " + atomicRule
		return hints{lostEvent: rule, extraOutput: rule}
	}
	return hints{}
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
	case sequentialAPI:
		const rule = changed + sequentialRule + ". Do not override the default for OffsetBehind with OnMismatch. " +
			"If a call writes only to one of the service's own inputs, let it write a state too"
		return hints{extraOutput: rule, lostEvent: rule}
	case atomicAPI:
		const remedy = "If different record keys share a state, or an event writes only outputs, use ProcessSequentially. " +
			"Under ProcessAtomically, keep all state in snapshots. " + writeBack
		return hints{extraOutput: cause + remedy, lostEvent: changed + remedy}
	}
	return hints{extraOutput: cause + askAll + writeBack, lostEvent: "an event was folded twice. " + askAll + writeBack}
}

// redeliveryHints explains the differences after a crash during a call.
func redeliveryHints(service api) hints {
	rule := sequentialRule
	if service == atomicAPI {
		rule = ifStatesAreShared + "Under ProcessAtomically, " + atomicRule
	}

	hint := "a record was redelivered, and changed the result. " + rule
	return hints{lostEvent: hint, extraOutput: hint}
}

// forRuns returns the hints for the differences between two runs. A report of a shared state replaces all other explanations.
// It never fails a service by itself, because many programs accept any recent version of a state that they only read.
func (h hints) forRuns(want, got outcome) hints {
	if want.hasTicks {
		return hints{lostEvent: tickHint, extraOutput: tickHint, external: tickHint}
	}

	sharedKeys := slices.Concat(want.sharedStateKeys, got.sharedStateKeys)
	if want.api != atomicAPI || len(sharedKeys) == 0 {
		return h.or(generalHints(want.api))
	}

	hint := fmt.Sprintf("probably because different record keys share the state key %q, and their calls run in no fixed order. "+
		"Use ProcessSequentially, or keep a separate state per record key", sharedKeys[0])
	return hints{extraOutput: hint, lostEvent: hint, external: hint}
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
