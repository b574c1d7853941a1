package plainloop

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// This file checks a history with named states. The plain loop repeats the committed calls in the order of their outputs, and checks
// each key's order against the documentation of State.OnExpiry. With right clocks and deadlines in the future, only one order passes.
// For example, a value is due at 10:30, and the key's next record is:
//
//	stamped   written   the expiry
//	10:20     10:20     must follow the record
//	10:30     10:30     must precede it
//	10:40     10:20     may precede it once the wall clock is at 10:39:59
//	10:20     10:40     may precede it once the wall clock is at 10:30

// maxTimestampLead is how far a timestamp can be in the future, and still expire its key's values.
const maxTimestampLead = time.Second

// valueJournal is the plain loop over the committed calls of all keys.
type valueJournal struct {
	seed    uint64
	note    func(situation)
	records []*script // in the order of their IDs

	values     map[slot]storedValue
	lastExpiry map[string]int64 // by key, the deadline of the last call if that was an expiry
	isDone     map[*script]bool
	covered    [][]int64 // by partition and input, the offset after the last record with a committed call
}

func newValueJournal(h History, records []*script, note func(situation)) *valueJournal {
	j := &valueJournal{
		seed:       h.seed,
		note:       note,
		records:    records,
		values:     make(map[slot]storedValue),
		lastExpiry: make(map[string]int64),
		isDone:     make(map[*script]bool),
	}
	for range h.partitions {
		j.covered = append(j.covered, make([]int64, h.inputs))
	}
	return j
}

// add takes the next committed call, with its outputs.
func (j *valueJournal) add(c call, committed []output) error {
	s := c.script
	e := newValueEffect(s, j.values)

	addCall := j.addRecord
	if c.expired != nil {
		addCall = j.addExpiry
		_ = e.remove(c.expired.slot) // the methods of valueEffect cannot fail
	}
	if err := addCall(c); err != nil {
		return err
	}

	_ = callWithValues(j.seed, c, e)
	for changed, v := range e.after {
		if v.isDueBy(j.values[changed].deadline - 1) {
			j.note(earlierDeadline)
		}
	}

	j.values = e.after
	return compareOutputs(committed, e.outputs)
}

func (j *valueJournal) addRecord(c call) error {
	s := c.script
	if j.isDone[s] {
		return errors.New("the record commits twice")
	}
	if earlier := j.firstBefore(s); earlier != nil {
		return fmt.Errorf("the record has overtaken record %d", earlier.id)
	}

	// A timestamp in the future counts only as far as the wall clock, which has passed the sending and the member's start.
	if c.expires && s.skew <= maxTimestampLead {
		if err := j.checkNoneDue(s.key, min(s.timestamp, max(s.sentAt(), c.memberStart))); err != nil {
			return err
		}
	}

	if c.expires && j.checkNoneDue(s.key, c.began) != nil && j.checkNoneDue(s.key, s.writtenAt) == nil {
		j.note(recordInTime)
	}
	if j.lastExpiry[s.key] == s.timestamp {
		j.note(expiryAtRecord)
	}

	delete(j.lastExpiry, s.key)
	j.isDone[s] = true
	j.covered[s.partition][s.input] = s.offset + 1
	return nil
}

func (j *valueJournal) addExpiry(c call) error {
	key := c.script.key
	deadline := c.script.timestamp
	if got, want := (storedValue{c.expired.value, deadline}), j.values[c.expired.slot]; got != want {
		return fmt.Errorf("%v expires, but the plain loop has %v", got, want)
	}
	if err := j.checkNoneDue(key, deadline-1); err != nil {
		return err
	}

	j.lastExpiry[key] = deadline
	if c.expired.value.Renewals > 0 {
		j.note(renewedValue)
	}

	trigger := j.findTrigger(c)
	overtaken := j.findRecord(func(s *script) bool { return s.key == key && !j.isDone[s] && s.writtenAt < deadline })
	switch {
	case trigger == nil && c.began < deadline:
		return errors.New("neither the wall clock nor a record of the key has reached the deadline")
	case trigger == nil && overtaken != nil:
		return fmt.Errorf("the expiry has overtaken record %d", overtaken.id)
	}
	return nil
}

// checkNoneDue requires that a key's values have expired up to t.
func (j *valueJournal) checkNoneDue(key string, t int64) error {
	for _, s := range slotsOf(key) {
		if v := j.values[s]; v.isDueBy(t) {
			return fmt.Errorf("the call has overtaken the expiry of %s, which is %v", s, v)
		}
	}
	return nil
}

// findTrigger returns a record that can be the next one of an expiry's key, and has reached the deadline. It returns nil if there is none.
func (j *valueJournal) findTrigger(c call) *script {
	return j.findRecord(func(s *script) bool {
		isWaiting := s.key == c.script.key && s.sentAt() <= c.began && !j.isDone[s]
		isValid := s.timestamp <= c.began+maxTimestampLead.Milliseconds()
		return isWaiting && isValid && s.timestamp >= c.script.timestamp && j.firstBefore(s) == nil
	})
}

// firstBefore returns a record of the same key that must precede s and is not done, or nil.
func (j *valueJournal) firstBefore(s *script) *script {
	return j.findRecord(func(earlier *script) bool {
		return earlier.key == s.key && earlier.id < s.id && !j.isDone[earlier] && !j.mayBeMergedBefore(s, earlier)
	})
}

// mayBeMergedBefore reports whether s can overtake a record that was written earlier. The inputs are merged by timestamp and each keeps its
// order, so that needs a wrong clock. This is the only way in which another key's clock can matter.
func (j *valueJournal) mayBeMergedBefore(s, earlier *script) bool {
	holdsUpEarlier := func(other *script) bool {
		isAhead := other.partition == earlier.partition && other.input == earlier.input && other.id <= earlier.id
		return isAhead && other.timestamp >= s.timestamp && !j.isDone[other]
	}
	return s.input != earlier.input && j.findRecord(holdsUpEarlier) != nil
}

// findRecord returns the first record that matches, or nil.
func (j *valueJournal) findRecord(matches func(*script) bool) *script {
	if i := slices.IndexFunc(j.records, matches); i >= 0 {
		return j.records[i]
	}
	return nil
}

// finish compares the journal with the group's offsets and the stored values.
func (j *valueJournal) finish(isCommitted func(*script) bool, stored map[slot]storedValue) error {
	if missing := j.findRecord(func(s *script) bool { return isCommitted(s) && !j.isDone[s] }); missing != nil {
		return fmt.Errorf("the offset of record %d has committed without its writes", missing.id)
	}
	if !maps.Equal(stored, j.values) {
		return fmt.Errorf("the values are %v instead of %v", stored, j.values)
	}
	return nil
}
