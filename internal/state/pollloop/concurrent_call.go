package pollloop

import (
	"bytes"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/pollloop/parked"
	"github.com/kafkafence/persistence/internal/state/pollloop/perkey"
	"github.com/kafkafence/persistence/internal/state/table"
)

// This file has what a Call needs only under ProcessAtomically, where it may run before its turn.
//
// The invariant: a call takes effect only when all earlier records have, and only if it has read what they left. Its result is
// therefore that of ProcessSequentially. Any other call is dropped, with its error, and its record is called again.

// concurrentCall is the part of a Call that only a dispatcher needs. It serves all calls of a record that is repeated.
type concurrentCall struct {
	dispatcher  *dispatcher
	task        perkey.Task      // its Value is the Call
	outstanding *consumer.Polled // the context that the record was polled with
	record      *kgo.Record      // for the next call; nil while a call is running or parked

	// dispatcher.mu guards these fields. They change only while the function is not running, except for hasReadTheLog.
	isEarly       bool // the call has started before its turn
	hasReadTheLog bool // it may have called Partition.Recover before its turn
}

func (c *Call) id() parked.CallID {
	const maxCalls = perkey.MaxEarlyStarts + 1
	return parked.CallID(maxCalls*c.task.Number() + int64(c.task.Starts()))
}

// runConcurrently calls the program's function.
func (c *Call) runConcurrently() {
	a := &c.atomic
	record := c.record
	c.record = nil
	if c.isEarly { // the function may change its record, and a repeat must not see that
		a.copyRecord(record)
	}

	if previous := c.dispatcher.inheritedCalls[string(c.key)]; previous != nil {
		if a.result = c.awaitReturnOf(previous); a.result != nil {
			return
		}
	}
	if isRepeat := c.polled != c.outstanding; isRepeat {
		_, offset := c.polled.Position()
		c.processor.OnRepeat(c.topic(), c.tracker.ownership.ID, offset)
	}

	c.attach()
	a.collect(record)
}

// copyRecord sets w.polledRecord.
func (w *workspace) copyRecord(r *kgo.Record) {
	w.polledRecord = *r
	w.polledRecord.Key = w.copyBytes(nil, r.Key)
	w.polledRecord.Value = w.copyBytes(nil, r.Value)
	w.polledRecord.Headers = wire.CloneHeaders(r.Headers)
}

// prepareRepeatLocked drops the call's result. The repeat gets another context, so that a goroutine which this call
// has left behind cannot write into it.
func (c *Call) prepareRepeatLocked() {
	c.polled = c.polled.Again()
	c.hasReadTheLog = false

	record := c.atomic.polledRecord
	record.Key = bytes.Clone(record.Key)
	record.Value = bytes.Clone(record.Value)
	record.Context = c.polled
	c.record = &record
	c.releaseLocked(false)
}

// readParked copies the newest write of a state by an earlier call that has not taken effect yet, and reports whether there is one.
func (c *Call) readParked(state *usedState, to *table.Copy) (found bool) {
	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	version := d.parked.Read(&state.use, state.key, c.id())
	if version != nil {
		to.Fill(state.key, version)
	}
	return version != nil
}

// noteReadOfLog makes the caller of Partition.Recover repeat unless it is in its turn, because the log lacks the writes of the earlier
// calls. If the caller is not known, it may be any running call.
func (d *dispatcher) noteReadOfLog(caller *Call) (isCalling bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for task := range d.queue.Running() {
		call := task.Value.(*Call)
		if mayBeCaller := caller == nil || call == caller; mayBeCaller && !d.queue.IsOldest(task) {
			call.hasReadTheLog = true
		}
	}
	return d.queue.CountRunning() > 0
}

// parkLocked keeps the result of a call until its turn, and shows its writes to the later calls.
func (c *Call) parkLocked() {
	if c.task.IsOutdated() {
		c.prepareRepeatLocked()
		c.dispatcher.queue.Park(&c.task, 0, false)
		return
	}

	a := &c.atomic
	if a.result == nil && !a.isReplay {
		for i := range a.states {
			if state := &a.states[i]; state.isWritten() {
				state.use.Park(c.id(), &a.batch.Writes[state.write].Version)
			}
		}
	}

	hasFailed := a.result != nil && !a.isReplay
	c.dispatcher.queue.Park(&c.task, a.memory()+len(a.states)*sharedStateMemory, hasFailed)
}

// sharedStateMemory estimates what package parked needs for one use of a state.
const sharedStateMemory = 128

// mustRepeatLocked reports whether the result of a parked call may differ from that of a call that starts now.
func (c *Call) mustRepeatLocked() bool {
	if !c.isEarly {
		return false
	}
	if c.hasReadTheLog {
		return true
	}

	for i := range c.atomic.states {
		// If the function has only overwritten a state, the previous version matters only if it is unsettled.
		state := &c.atomic.states[i]
		if isDependency := state.wasRead || !state.before.IsSettled; isDependency && !state.use.IsCurrent(c.id()) {
			return true
		}
	}
	return false
}

// releaseLocked drops the call's reads and writes.
func (c *Call) releaseLocked(hasTakenEffect bool) {
	a := &c.atomic
	for i := range a.states {
		c.dispatcher.parked.Leave(&a.states[i].use, c.id(), hasTakenEffect)
	}

	a.polledRecord = kgo.Record{}
	a.reset(maxPooledMemory)
	workspaces.Put(a.workspace)
	a.workspace = nil
}
