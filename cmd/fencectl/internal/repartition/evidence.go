package repartition

import "math"

// This file decides whether a state whose record is gone counts as having the key of its records.

// maxChance is the highest probability with which the states may all be in their keys' partitions by accident.
const maxChance = 1e-6

// placedState is a state that is in its key's partition, and that no record has confirmed.
type placedState struct {
	hasRecordOffset    bool
	sharesRecordOffset bool
	impliesOwnKey      bool
}

// impliesOwnKey reports whether a snapshot itself says that a record with its key has written it. A loop whose commits have
// a progress list, such as ProcessAtomically, names any other writer in format.WritersHeader.
func (in *inputPartition) impliesOwnKey(state stateFacts) bool {
	return in.progress != nil && state.isFromLoop && state.hasRecordOffset && state.writer == unknownWriter
}

// keyEvidence counts the states that are in their keys' partitions.
type keyEvidence struct {
	traced int // a record with the state's key has written the state

	// The states without the offset of a record are counted apart, because other code than that of the usual states may have written them.
	withRecordOffset, withoutRecordOffset int
}

func (e *keyEvidence) add(state stateFacts) {
	if state.writer == ownKey {
		e.traced++
	}
	if state.hasRecordOffset {
		e.withRecordOffset++
	} else {
		e.withoutRecordOffset++
	}
}

// accepts reports whether a state counts as having the key of its records. No state may have shown another key.
// partitions is the partition count before the expansion.
func (e *keyEvidence) accepts(state placedState, partitions int) bool {
	if state.sharesRecordOffset {
		return false
	}

	// Without any traced state, all snapshots may have been stored without their writers.
	if state.impliesOwnKey && e.traced > 0 {
		return true
	}

	// A state with a custom key is in that key's partition with a probability of 1/partitions, so many such states are unlikely.
	alike := e.withoutRecordOffset
	if state.hasRecordOffset {
		alike = e.withRecordOffset
	}
	return math.Pow(float64(partitions), -float64(alike)) <= maxChance
}
