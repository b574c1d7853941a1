package pollloop

import (
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// This file warns a program that finishes polled records out of order about three ways in which a replay can change its results:
//
//   - A newer state: a redelivered record reads a state that already contains it, does not ask Contains, and writes another state.
//   - An ignored record: a finished record has left a state unchanged, and a record of another input then writes that state.
//     The state does not contain the ignored record, which a replay would therefore apply after its successor.
//   - A shared state: redelivered records find themselves in one state, and do so out of order. A later record may therefore
//     have overtaken an earlier record under the previous owner too, and the state then only seems to contain the earlier record.
//
// None is refused or corrected, because correct programs make the same calls. For example, a write-behind loop finishes
// records that it has only buffered. Raising a state's source offsets to cover those records would lose them in a crash.

// maxHazards limits hazards.suspects and hazards.ignored. Forgetting an entry can delay a warning, but never causes one.
const maxHazards = 1024

// maxSkippedStates limits hazards.lastSkipped. It covers a replay of the default MaxOutstandingRecords with three states each.
const maxSkippedStates = 1 << 14

// hazardWarnings limits each warning to one per module.
type hazardWarnings struct{ newerState, ignoredRecord, sharedState atomic.Bool }

// hazards contains an ownership's candidates for the warnings. It is safe for concurrent use.
type hazards struct {
	tracker     *Tracker
	checker     *keyorder.Checker
	hasSuspects atomic.Bool // saves the lock until the first suspect

	mu          sync.Mutex                   // guards the remaining fields
	suspects    map[recordID]suspectWrite    // by the record that would confirm the suspicion
	ignored     map[stateInput]ignoredRecord // the newest finished record that has left the state unchanged
	lastSkipped map[stateInput]int64         // the offset of the last redelivered record that has found itself in the state
	cursors     []consumer.UnfinishedCursor  // for each input
}

type recordID struct {
	input  int
	offset int64
	key    keyorder.KeyHash
}

// suspectWrite is a write for the record at offset, which has read a state that seemed to contain it.
type suspectWrite struct {
	offset              int64
	readKey, writtenKey string
}

type stateInput struct {
	key   string
	input int
}

type ignoredRecord struct {
	key    string
	offset int64
}

// watchWrite checks an accepted batch for the first two hazards described at the top of this file. It only logs
// warnings. The batch's source offsets must be final.
func (h *hazards) watchWrite(changes []keyorder.Change, through Through, get func(int) Snapshot) {
	for i := range changes {
		change := &changes[i]
		for _, read := range change.UncheckedReads {
			h.suspectNewerState(change, read)
		}
		if change.Event != nil && h.watchesIgnored() {
			s := get(i)
			h.warnIfIgnored(&s, change.Event, through)
		}
	}
}

// watchFinish is called when the program finishes a record. It checks whether the record confirms a suspected
// replay, and remembers the states that the record has left unchanged.
func (h *hazards) watchFinish(record *keyorder.Record, key []byte) {
	if h.hasSuspects.Load() && len(key) > 0 { // records without a key have no order
		h.confirmNewerState(record)
	}
	if h.watchesIgnored() {
		h.noteIgnored(record, key)
	}
}

// suspectNewerState handles a write whose event has read a state that seemed to contain the event already.
//
// This proves a replay only if a record with the same key wrote the state; otherwise the read may be an
// ordinary lookup. The state's source offset identifies the record that wrote it, but that record's key is
// unknown until it is redelivered too. The suspicion is therefore stored for confirmNewerState.
func (h *hazards) suspectNewerState(change *keyorder.Change, read *keyorder.Read) {
	event := change.Event
	writer := recordID{input: event.Input, offset: sourceInRead(read, event), key: event.Key}

	suspect := suspectWrite{offset: event.Offset, readKey: read.Key(), writtenKey: string(change.Key)}
	if writer.offset == event.Offset { // the event itself wrote the state, so this is certainly a replay
		h.warnOfNewerState(event.Topic, suspect)
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	// Start over when the map is full. Forgetting a suspect can only delay the warning.
	if h.suspects == nil || len(h.suspects) >= maxHazards {
		h.suspects = make(map[recordID]suspectWrite)
	}
	h.suspects[writer] = suspect
	h.hasSuspects.Store(true)
}

// confirmNewerState logs the warning about a newer state if suspectNewerState was waiting for a record with the
// position and key of writer.
func (h *hazards) confirmNewerState(writer *keyorder.Record) {
	h.mu.Lock()
	suspect, found := h.suspects[recordID{writer.Input, writer.Offset, writer.Key}]
	h.mu.Unlock()

	if found {
		h.warnOfNewerState(writer.Topic, suspect)
	}
}

// warnOfNewerState logs, once per module, that a redelivered record may have taken effect twice.
func (h *hazards) warnOfNewerState(topic string, suspect suspectWrite) {
	if warned := h.tracker.loop.warned.newerState.Swap(true); !warned {
		h.tracker.ownership.Log.Warn("a redelivered record has read a newer state and then written another key, so it may have taken effect twice; "+
			"call Snapshot.Contains on each state that the record reads and that belongs to the record's key, "+
			"and skip the record if any result is true",
			"input", topic, "offset", suspect.offset, "read_key", loggedKey(suspect.readKey), "written_key", loggedKey(suspect.writtenKey))
	}
}

// warnIfSkippedOutOfOrder is called when Contains is true because of an earlier owner's write. It warns if a later record has asked
// the same state first, which cannot happen in a program that keeps the records of each state in order.
func (h *hazards) warnIfSkippedOutOfOrder(record *keyorder.Record, stateKey []byte) {
	state := stateInput{string(stateKey), record.Input}

	h.mu.Lock()
	isOvertaken := h.lastSkipped[state] > record.Offset
	if h.lastSkipped == nil || len(h.lastSkipped) >= maxSkippedStates {
		h.lastSkipped = make(map[stateInput]int64)
	}
	h.lastSkipped[state] = record.Offset
	h.mu.Unlock()

	if !isOvertaken {
		return
	}
	if warned := h.tracker.loop.warned.sharedState.Swap(true); !warned {
		h.tracker.ownership.Log.Warn("a shared state seems to contain redelivered records that reach it out of order; "+
			"if the previous owner processed them out of order too, the state lacks a record that is now skipped; "+
			"pass all records that update the state to the same goroutine",
			"input", record.Topic, "offset", record.Offset, "state_key", loggedKey(string(stateKey)))
	}
}

// watchesIgnored reports whether to track records that leave a state unchanged. They are a hazard only with
// several inputs, and tracking stops once the warning has been logged.
func (h *hazards) watchesIgnored() bool {
	return len(h.tracker.ownership.Inputs.All) > 1 && !h.tracker.loop.warned.ignoredRecord.Load()
}

// noteIgnored remembers the states that a record has left unchanged, if the record finishes out of order.
func (h *hazards) noteIgnored(record *keyorder.Record, key []byte) {
	var few [2]string // saves an allocation
	states := h.checker.AppendIgnored(few[:0], record)
	if len(states) == 0 {
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.isHeldBackLocked(record.Input, record.Offset) {
		return // the record's offset commits with the next write, so it cannot be replayed after that write
	}

	// Start over when the map is full. Forgetting a record can only delay the warning.
	if h.ignored == nil || len(h.ignored) >= maxHazards {
		h.ignored = make(map[stateInput]ignoredRecord)
	}
	for _, state := range states {
		h.ignored[stateInput{state, record.Input}] = ignoredRecord{string(key), record.Offset}
	}
}

// warnIfIgnored warns if a takeover could apply a finished record to the newer state s. This can happen if the
// record left the key's previous state unchanged, belongs to another input than writer, and has an offset that
// does not commit together with s.
func (h *hazards) warnIfIgnored(s *Snapshot, writer *keyorder.Record, through Through) {
	for input, in := range h.tracker.ownership.Inputs.All {
		ignored, isHeldBack := h.takeIgnored(s.Key, input)
		if !isHeldBack || input == writer.Input {
			continue
		}

		record := keyorder.Record{Input: input, Topic: in.Topic.Name, Offset: ignored.offset}
		isContained := record.Offset <= s.sourceOf(record.Topic, input == primaryInput)
		if isContained || through.completes(&record) {
			continue // a replay would be recognized, or this batch commits the record's offset
		}

		if warned := h.tracker.loop.warned.ignoredRecord.Swap(true); !warned {
			h.tracker.ownership.Log.Warn("a finished record could take effect after a takeover, "+
				"because it left a state unchanged that a record of another input has written since, "+
				"and a replay would apply it to the newer state; write state.Update(record, "+
				"state.Value) even for a record that leaves the state unchanged",
				"input", record.Topic, "offset", record.Offset, "record_key", loggedKey(ignored.key), "state_key", loggedKey(string(s.Key)))
		}
	}
}

// takeIgnored removes and returns an input's newest record that has left the state of key unchanged. isHeldBack
// is true if there is such a record and an earlier, unfinished record still keeps its offset from committing.
func (h *hazards) takeIgnored(key []byte, input int) (_ ignoredRecord, isHeldBack bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	ignored, found := h.ignored[stateInput{string(key), input}]
	if !found {
		return ignoredRecord{}, false
	}

	delete(h.ignored, stateInput{string(key), input})
	return ignored, h.isHeldBackLocked(input, ignored.offset)
}

// isHeldBackLocked reports whether an earlier record keeps the offset of a finished record from committing with the next write.
func (h *hazards) isHeldBackLocked(input int, offset int64) bool {
	if h.cursors == nil {
		h.cursors = make([]consumer.UnfinishedCursor, len(h.tracker.ownership.Inputs.All))
	}
	return h.tracker.Outstanding.HasUnfinishedBefore(input, offset, &h.cursors[input])
}
