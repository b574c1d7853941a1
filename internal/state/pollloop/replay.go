package pollloop

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// This file handles the records that an earlier owner has already processed, in full or in part. A loop leaves no such record, because
// it commits states and offsets together. It meets them after an offset reset, a lost commit, a handler or a flow, or after concurrent
// calls that have committed out of order.
//
// The invariant: a record has one batch, so any one state that is known to contain the record proves that all of that has
// committed. Only a handler and Process have committed records in parts; see checkNotHalfDone.

const (
	askContains = "let the function ask Snapshot.Contains as the earlier program did, until all members run this loop: " +
		"skip the record if that program wrote it in one batch, and otherwise ask Snapshot.Contains for each state, and skip only the complete writes"

	warnTookEffect = "skipped a redelivered record, because a state shows that it has already taken effect; " +
		"this is expected after an offset reset, or after a member that did not use ProcessAtomically or ProcessSequentially"
	warnWasBegun = "an earlier owner had begun the record under Process; if that function wrote several batches for it, " +
		"the later ones are lost unless this function has written them, so check the record's states and outputs"

	warnOvertaken     = "a record updates a shared state" + afterLaterRecord
	warnOvertakenRead = "a record reads a shared state" + afterLaterRecord
	afterLaterRecord  = " after a later record, which an earlier owner had committed out of order; " +
		"if the results depend on the order of these records, rebuild the partition; see docs/operate/runbooks.md#rebuild-a-partition"
)

// lookUpOwnStateIfUnlisted adds the state of the record's key to the evidence of hasTakenEffect, if no progress list says
// whether the record is finished. That state also covers the key's earlier records that have left no other trace.
func (a *AtomicCall) lookUpOwnStateIfUnlisted() error {
	c := a.call
	t := c.tracker
	if !c.isUnlisted() || len(c.key) == 0 || t.ownership.Stateless {
		return nil
	}

	c.BeginWait()
	defer c.EndWait()
	if err := t.awaitLookups(c.polled); err != nil {
		return err
	}
	index := a.useState(c.key)
	return a.lookUpIfNeededLocked(&a.states[index]) // the function has returned, so no lock is needed
}

// findsReplay reports whether the writes of a call that has returned must be dropped. So must its error: a replay meets states that
// already count its record, and the function may fail for that reason alone.
//
// If the earlier owner committed in the middle of its records, the states do not show what is missing. A function that asks Contains
// then decides that itself, as it did under that owner.
func (a *AtomicCall) findsReplay() bool {
	functionDecides := a.askedContains && a.call.mayBeHalfDone()
	return a.hasTakenEffect() && !functionDecides
}

// hasTakenEffect reports whether a state shows that an earlier owner has committed the record.
func (a *AtomicCall) hasTakenEffect() bool {
	return slices.ContainsFunc(a.states, func(state usedState) bool {
		if state.presence == inCompletedPrefix {
			// If the state names no writers, a later record of any key raises its completed prefix. A state that the record
			// only looks up may belong to such a key.
			return state.isWritten() || state.wasDiscarded || a.call.isOwnKey(state.key)
		}
		return state.presence != absent
	})
}

// checkUnsettled logs what the unsettled states of a call show, in the call's turn. It returns an error if dropping a replay could
// lose a part of its record.
func (a *AtomicCall) checkUnsettled() error {
	c := a.call
	if c.wasBegun && a.hasTakenEffect() { // name every such record; there is at most one for each call that was interrupted
		c.processor.Log.Warn(warnWasBegun, "call", c.String())
	}

	if !a.isReplay {
		if a.result == nil {
			a.warnIfOvertaken()
		}
		return nil
	}

	if err := a.checkNotHalfDone(); err != nil {
		return err
	}
	if hasResult := a.result != nil || !a.isEmpty(); hasResult && !c.wasBegun {
		c.warnOnce(warnTookEffect)
	}
	return nil
}

// isUnlisted reports whether an earlier owner may have processed the call's record without a progress list.
func (c *Call) isUnlisted() bool {
	input, offset := c.polled.Position()
	return offset < c.tracker.inheritedProgress[input].UnlistedEnd
}

// mayBeHalfDone reports whether an owner that committed in the middle of its records may have had the call's record. That is Process up
// to release 0.12, or a handler. A handler leaves its records unlisted, but so does an offset reset or another mismatch.
func (c *Call) mayBeHalfDone() bool {
	input, offset := c.polled.Position()
	followsHandler := c.isUnlisted() && offset >= c.tracker.resetEnds[input]
	return c.wasBegun || followsHandler
}

// checkNotHalfDone returns an error if dropping the writes of a replay could lose a part of a record.
func (a *AtomicCall) checkNotHalfDone() error {
	c := a.call
	if !c.mayBeHalfDone() {
		return nil
	}
	if c.wasBegun && a.result != nil { // the function may not have reached the missing write
		return fmt.Errorf("%w; the record may be half done after Process, so if a restart fails too, %s", a.result, askContains)
	}

	for i := range a.states {
		if state := &a.states[i]; state.isWritten() && state.presence == absent {
			return fmt.Errorf("the record may be half done by an earlier owner: a state contains it, but state key %.64q does not; %s", state.key, askContains)
		}
	}
	return nil
}

// warnIfOvertaken reports the use of a state that contains a later record of the same input, but not the call's record.
func (a *AtomicCall) warnIfOvertaken() {
	c := a.call
	input, offset := c.polled.Position()
	for i := range a.states {
		state := &a.states[i]
		if !state.wasLookedUp || state.before.IsSettled || state.presence != absent {
			continue
		}

		switch newest := c.tracker.provenanceOf(&state.before).sourceOf(c.tracker.storedNames[input]); {
		case newest < offset:
		case state.isWritten():
			c.warnOnce(warnOvertaken, "state_key", loggedKey(state.key))
		case state.wasRead:
			c.warnOnce(warnOvertakenRead, "state_key", loggedKey(state.key))
		}
	}
}

// begunFirst merges the inputs of polled records again, so that a record that an earlier owner has begun precedes its key's
// records of the other inputs. It must find the states as it left them. Each input keeps its order.
//
// For example, the order a1 (ann), b1 (bob), b2 (ann, begun) becomes b1, b2, a1.
func (t *Tracker) begunFirst(records []*kgo.Record) []*kgo.Record {
	begun := make(map[string]*kgo.Record)
	left := make([][]*kgo.Record, len(t.inheritedProgress)) // for each input, the records that are not in merged yet
	for _, r := range records {
		polled := consumer.PolledFrom(r.Context)
		input, _ := polled.Position()
		left[input] = append(left[input], r)
		if t.inheritedStatus(polled) == format.RecordBegun && len(r.Key) > 0 && begun[string(r.Key)] == nil {
			begun[string(r.Key)] = r
		}
	}

	merged := make([]*kgo.Record, 0, len(records))
	var takeThrough func(last *kgo.Record)
	takeThrough = func(last *kgo.Record) {
		input, _ := consumer.PolledFrom(last.Context).Position()
		for len(left[input]) > 0 && left[input][0].Offset <= last.Offset {
			next := left[input][0]
			isFinished := t.inheritedStatus(consumer.PolledFrom(next.Context)) == format.RecordFinished
			if first := begun[string(next.Key)]; first != nil && !isFinished {
				delete(begun, string(next.Key))
				takeThrough(first)
				continue
			}
			merged = append(merged, next)
			left[input] = left[input][1:]
		}
	}

	for _, r := range records {
		takeThrough(r)
	}
	return merged
}
