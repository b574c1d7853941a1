package pollloop

import (
	"errors"
	"fmt"
)

// This file protects a function against the one replay that remains under Process: a record is redelivered if its batch has
// committed, but its call is not known to have returned. A function that asks Snapshot.Contains decides for itself what to repeat.
// For any other function, a repeated batch is left out, and a batch that may or may not be repeated is refused or reported.

// replayFacts is what a call has learned about its record, and written for it.
type replayFacts struct {
	askedContains     bool
	knowsOfReplay     bool // Snapshot.Contains has returned true
	hasUnknownOutcome bool // a write of this call has returned ErrUnknownOutcome

	// containingKey names a state that contained the record before the call wrote anything to it, and that the function has read or that
	// has the record's key. It is empty if there is no such state.
	containingKey    string
	ownStateContains bool // the state with the record's key is such a state

	// A snapshot that contains the record has committed during this call, or may have:
	wroteOwnState bool // for the state with the record's key
	updatedState  bool // for a state that the function has read
}

// batchFacts is what one batch does.
type batchFacts struct {
	isKnownNew        bool // no earlier delivery can have committed it
	isSingleWrite     bool // it has one snapshot and no outputs
	hasSnapshots      bool
	hasOutputs        bool
	hasUpdate         bool   // it writes a state that the function has read
	updatesAgain      bool   // the call has already named its record in one of those states
	repeatsOwnWrite   bool   // it is the call's first write of the record's own state, which the record has written before
	repeatsBlindWrite bool   // likewise for a blind write of any state, if repeating that write would do harm
	unknownWriterKey  string // an updated state of which only the completed prefix says that it contains the record
	addsRecordLate    bool   // it names the record in its own state, which the call has written before without naming the record
	writesOwnOnly     bool   // it has no snapshot of another key than the record's
	maybeRepeatedKey  string // an updated state of another key that the record has written before, so the update may be a repetition
	undoesLaterWrite  bool   // it repeats a blind write of a state that another record key has written since
}

// atomicRemedy begins the remedies of the errors and warnings about replays, which arise only under Process.
const atomicRemedy = "use ProcessSequentially (use ProcessAtomically if the function waits for another service), or "

// repairAdvice completes the errors that refuse a record's later batch.
const repairAdvice = "; the record's earlier effects remain, so a restart may skip the record: check whether this batch is then missing"

var (
	errOutputsAfterState = errors.New("the key's state already contains the record because of an earlier batch, " +
		"so a crash could lose these outputs; " + atomicRemedy + "put them into the batch that has the snapshot" + repairAdvice)
	errSecondWrite = errors.New("the key's state already contains the record because of an earlier batch, " +
		"so a crash could lose this batch; " + atomicRemedy + "write all effects in one batch, or ask Snapshot.Contains and, " +
		"if it returns true, complete the writes that are still missing" + repairAdvice)
)

// uncheckedError refuses a batch that may repeat a committed write, from a function that has not called
// Snapshot.Contains. key is the state that may contain the record.
func uncheckedError(key string) error {
	return fmt.Errorf("the state of key %.64q may already contain the record, so this batch could count a redelivered record twice; "+
		atomicRemedy+"ask Snapshot.Contains before writing and, if it returns true, skip the writes that the state shows to be complete", key)
}

// isRepeated decides what to do with a batch, given what its call has seen and written so far. It returns false
// if the batch must be written, and true if it must be left out because an earlier owner has committed it. It
// returns an error if a crash could lose the batch, or a replay could apply it twice.
func (call replayFacts) isRepeated(batch batchFacts) (bool, error) {
	switch {
	case call.wroteOwnState && !batch.hasSnapshots:
		// After a crash before this batch, the state would show the record as processed, without its outputs.
		return false, errOutputsAfterState
	case call.askedContains:
		return false, nil // the function handles replays itself
	case call.wroteOwnState:
		// A replay would find the record in the state, and could not tell whether this second batch had
		// committed.
		return false, errSecondWrite
	case batch.unknownWriterKey != "":
		// The state does not say whether this particular record has written it.
		return false, uncheckedError(batch.unknownWriterKey)
	case call.ownStateContains && (batch.repeatsOwnWrite || batch.writesOwnOnly):
		return true, nil // no batch may follow the write of the own state, so all batches of the record have committed
	case batch.maybeRepeatedKey != "":
		// The update either repeats the earlier write or is the record's next step. Writing a repetition would
		// count the record twice, and leaving a step out would lose the step.
		return false, uncheckedError(batch.maybeRepeatedKey)
	case call.ownStateContains:
		// The batch may have been computed from a state that already counts the record.
		return false, uncheckedError(call.containingKey)
	case batch.isKnownNew || !batch.repeatsBlindWrite:
		return false, nil // checkReplay still warns in a replay, because the first delivery may have chosen other states
	case call.containingKey != "" && !batch.isSingleWrite:
		// The function has read one of its earlier writes, so it may have skipped to its next step.
		return false, uncheckedError(call.containingKey)
	}

	// Either no state has shown the function that this is a replay, or another key has since replaced the only write.
	return true, nil
}

// checkReplay reports whether the batch must be left out because an earlier owner has committed it, or returns
// an error if the batch is unsafe. replayFacts.isRepeated makes the decision. checkReplay also warns about
// patterns that are risky, but that a correct function may use.
func (b *CallBatch) checkReplay() (isRepeated bool, err error) {
	c := b.call
	if c == nil {
		return false, nil // outside a call, the program handles replays itself
	}

	c.mu.Lock()
	call := c.states.replayFacts
	batch := b.factsLocked()
	isRepeated, err = call.isRepeated(batch)
	if isRepeated {
		b.noteLeftOutLocked()
	}
	c.mu.Unlock()

	isReplay := c.wasBegun || call.containingKey != ""
	switch {
	case err != nil:
		return false, err
	case isRepeated:
		c.warnOnce(warnLeftOut)
	case batch.undoesLaterWrite:
		c.warnOnce(warnRepeatedOverwrite)
	case batch.addsRecordLate && call.askedContains:
		c.warnOnce(warnIntermediateState)
	case call.updatedState && batch.updatesAgain && !call.askedContains:
		// This is right if the function asks Contains whenever it finds the state, so it cannot be refused.
		c.warnOnce(warnSecondUpdate)
	case call.updatedState && !batch.hasSnapshots:
		// This is right if the function still sends the outputs when Contains is true, so it cannot be refused.
		c.warnOnce(warnOutputsAfterState)
	case isReplay && !call.knowsOfReplay && (batch.hasUpdate || batch.hasOutputs):
		c.warnOnce(warnUnnoticedReplay)
	}
	return isRepeated, nil
}

// factsLocked summarizes what the batch writes, and whether those states already contain the call's record, for
// replayFacts.isRepeated. The caller holds b.call.mu.
func (b *CallBatch) factsLocked() batchFacts {
	facts := batchFacts{hasSnapshots: len(b.Changes) > 0, hasOutputs: b.HasOutputs, writesOwnOnly: true}
	facts.isSingleWrite = len(b.Changes) == 1 && !b.HasOutputs
	facts.isKnownNew = b.method == ModuleSubmit && b.call.wasBegun // an earlier Submit would have finished the record
	hasOtherRecords := false

	for i := range b.Changes {
		change := &b.Changes[i]
		isOwnKey := b.call.isOwnKey(change.Key)
		facts.writesOwnOnly = facts.writesOwnOnly && isOwnKey
		isNotTrackedByCall := change.writer != b.call || change.access == nil
		if isNotTrackedByCall {
			hasOtherRecords = true
			continue
		}

		access := change.access
		isUpdate := change.basis != nil
		facts.hasUpdate = facts.hasUpdate || isUpdate
		addsRecord := isUpdate && change.cause != nil && access.presence == absent
		facts.isKnownNew = facts.isKnownNew || addsRecord

		isRedelivery := !access.wasWritten && access.presence >= lastWriter
		if isUpdate && !isOwnKey && (isRedelivery || b.isUnsafeRetryLocked(change)) {
			facts.maybeRepeatedKey = access.key
		}
		facts.repeatsOwnWrite = facts.repeatsOwnWrite || (isOwnKey && isRedelivery)

		switch {
		case access.wasWritten && access.omittedEvent:
			facts.addsRecordLate = facts.addsRecordLate || (isOwnKey && change.cause != nil)
		case access.wasWritten:
			facts.updatesAgain = facts.updatesAgain || (isUpdate && access.containsRecord)
		case access.presence == inCompletedPrefix && isUpdate && !isOwnKey:
			facts.unknownWriterKey = access.key
		case access.presence == earlierWriter:
			// Even a blind write must not be repeated here, because it would undo the later write of another
			// key.
			facts.repeatsBlindWrite = facts.repeatsBlindWrite || !isUpdate
			facts.undoesLaterWrite = facts.undoesLaterWrite || !isUpdate
		case access.presence == lastWriter:
			// A blind write without outputs may simply be applied again.
			facts.repeatsBlindWrite = facts.repeatsBlindWrite || (!isUpdate && b.HasOutputs)
		}
	}

	// Leaving the batch out would lose the snapshots of the other records.
	if hasOtherRecords {
		facts.repeatsOwnWrite = false
		facts.repeatsBlindWrite = false
	}
	return facts
}

// isUnsafeRetryLocked reports whether an update may repeat an effect of its own call, which has had an unknown outcome.
// The caller holds b.call.mu.
func (b *CallBatch) isUnsafeRetryLocked(update *Change) bool {
	if !b.call.states.hasUnknownOutcome || !update.access.containsRecord {
		return false
	}

	countsAgain := update.basis.presence != absent
	resendsOutputs := b.HasOutputs && update.basis.wasUsed.Load()
	return countsAgain || resendsOutputs
}

// noteLeftOutLocked marks the states of a batch that was left out as written. Otherwise the call's next write
// of one of these states would be mistaken for the same repeated batch. The caller holds b.call.mu.
func (b *CallBatch) noteLeftOutLocked() {
	for i := range b.Changes {
		if change := &b.Changes[i]; change.writer == b.call && change.access != nil {
			change.access.wasWritten = true
			change.access.omittedEvent = change.omitsEvent()
			change.access.containsRecord = change.cause != nil || change.omitsEvent()

			// A later batch that was refused in the first delivery must be refused again, and not be left out too.
			if change.access.containsRecord && b.call.isOwnKey(change.Key) {
				b.call.states.wroteOwnState = true
			}
		}
	}
}

// The warnings about a function. Each is logged once for a member.
const (
	warnSecondBatch = "a call has written a second batch, so a crash between its batches leaves the record half done; " +
		atomicRemedy + "write all effects of a record in one batch"
	warnLeftOut = "left out the write for a replayed record, because the key's state already contains the record; " +
		atomicRemedy + "check Snapshot.Contains and skip the record if it returns true; " +
		"otherwise the function's other effects are based on a state that counts the record twice"
	warnUnprotectedOutputs = "outputs are committed without a snapshot that contains their record, so a replay can repeat them; " +
		atomicRemedy + "add the key's snapshot from Snapshot.Update to the batch that has the outputs, or pass the batch to Submit"
	warnOutputsAfterState = "outputs follow a snapshot of the same record in a separate batch; " +
		"if the function returns early when Snapshot.Contains is true, a crash between the two batches loses the outputs; " +
		atomicRemedy + "put them into the batch that has the snapshot"
	warnSecondUpdate = "a state was updated twice for one record, and the function has not asked Snapshot.Contains; " +
		"after a crash between the two writes, the state contains the record but lacks the second write; " +
		atomicRemedy + "write all effects in one batch, or ask Snapshot.Contains and, if it returns true, complete the writes that are still missing"
	warnUnnoticedReplay = "a redelivered record writes again although its earlier write may have committed, " +
		"so the record may take effect twice; " + atomicRemedy + "ask Snapshot.Contains for each state that the record writes, " +
		"and for any state that the function reads to find their keys"
	warnIntermediateState = "a state was written twice for one record, first without Snapshot.Update and then with it; " +
		"the first snapshot already contains the record, so after a crash between the two writes, " +
		"the replay can skip the second write; " + atomicRemedy + "build the intermediate snapshot with Update and a nil event"
	warnRecordOmitted = "a snapshot was built without Snapshot.Update, and its key differs from the record's key, so it does not contain the record; " +
		"a replay or a retry can therefore apply the record twice; " +
		atomicRemedy + "build the final snapshot with Update and the record, and an intermediate snapshot with Update and a nil event; " +
		"ask Snapshot.Contains before the first write"
	warnRepeatedOverwrite = "a redelivered record overwrites a state that another record key has written since the record's first delivery, " +
		"so the later write may be lost, or repeated with its outputs; " +
		atomicRemedy + "call Recover before writing the state, and skip the write if Snapshot.Contains is true"
	warnOutsideWrite = "a state was written outside any call and without Recover while a call was updating it, " +
		"so one of the two writes may be lost; send the change as an input record, " +
		"or build it with Recover and Snapshot.Update, so that a conflict fails with ErrKeyOrder"
	warnSharedState = "a batch updates a state whose key does not include the record's key; " +
		"Process handles different record keys concurrently, so if other record keys share the state, " +
		"they reach it in any order, and a conflicting update stops the service; " + sharedStateRemedy
)
