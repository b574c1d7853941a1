package persistencetest

import (
	"fmt"
	"strings"
	"time"
)

// This file holds the explanations that accompany a difference between two outcomes. A remedy is given only for an API under which it works.

// api is the way in which a service processes its events.
type api int32

const (
	ownLoopAPI api = iota // a handler or a loop around Module.Poll, and any service that shows no sign of another API
	processAPI
	atomicAPI
	flowAPI // a job, or a flow that has stored a state
)

// apiOfMethod has the methods of persistence.Module that call a function for each record.
var apiOfMethod = map[string]api{"Process": processAPI, "ProcessAtomically": atomicAPI, "ProcessSequentially": atomicAPI}

// hints name the likely cause of differences, in place of the general explanations.
type hints struct {
	extraOutput string // an output is duplicated or unexpected
	lostEvent   string // a state is wrong or an output is missing
	external    string // a value of Service.External is wrong
}

func failedWriteHints(service api) hints {
	const cause = "an event's offset was committed although its write failed. "
	switch service {
	case ownLoopAPI:
		return hints{lostEvent: cause + "Call Advance or Done only after the write has returned nil, or use Batch.Through"}
	case processAPI:
		return hints{lostEvent: cause + "Return the error of the write from your function"}
	}
	return hints{} // the library commits the offset together with the writes
}

// duplicateHints explains the differences after an offset reset, when only a state can show that an event has taken effect.
func duplicateHints(service api) hints {
	const (
		cause     = "its event was redelivered and not deduplicated. "
		skip      = "skip this scenario with Service.Skip"
		writeBack = "If the event changes no state, write the state of its key back with state.Update(event, state.Value), or " + skip
	)

	var remedy string
	switch service {
	case flowAPI:
		return hints{extraOutput: cause + "That is expected for outputs emitted with Key.Unchanged, " +
			"and for dead-letter records of events without a key; in those cases, " + skip}
	case atomicAPI:
		remedy = "Under ProcessAtomically, keep all state in snapshots. " + writeBack
	default:
		remedy = "If the event changes a state, use ProcessAtomically, or ask Snapshot.Contains of every state of the key that it reads. " + writeBack
	}
	return hints{extraOutput: cause + remedy, lostEvent: "an event was folded twice. " + remedy}
}

func redeliveryHints(service api) hints {
	const cause = "a record was redelivered, and changed the result. "
	if service == atomicAPI {
		const rule = cause + "Under ProcessAtomically, keep all state in snapshots, and write all outputs through the module"
		return hints{lostEvent: rule, extraOutput: rule}
	}

	const rule = cause + "Use ProcessAtomically and keep all state in snapshots, or ask Snapshot.Contains of a state that the first delivery wrote. " +
		"In particular, a function that finds a state through a pointer which it also moves must ask Contains of the pointer too"
	return hints{
		lostEvent:   rule,
		extraOutput: rule + ". Put outputs into the batch that writes the state, or pass them to Submit",
		external:    "a side effect is not idempotent, or " + rule,
	}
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
