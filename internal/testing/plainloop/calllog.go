package plainloop

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file has the functions that the members pass to their loops. They record each call, whether or not it commits.

// call is one call of a member's function, for a record, a tick or an expiry.
type call struct {
	id       int // calls are numbered in the order in which they begin
	script   *script
	loop     loop
	hasTicks bool // the member has them
	expires  bool // the member has called OnExpiry
	began    int64
	isSilent bool // it has returned nil without an output

	memberStart int64
	expired     *expiry // nil unless the call is for an expiry

	tick        int   // an index in features.ticks
	tickTime    int64 // 0 for a record
	isRepeat    bool  // the partition's previous call was for the same tick and time
	ticklessEnd int   // no member without ticks has run between the call with this ID and this one
}

func (c call) isTick() bool { return c.tickTime != 0 }

func (c call) String() string {
	subject := fmt.Sprintf("record %d", c.script.id)
	if c.isTick() {
		subject = fmt.Sprintf("tick %d for %s", c.tick, formatTime(c.tickTime))
	}
	if c.expired != nil {
		subject = fmt.Sprintf("the expiry of %s for %s", c.expired.slot, formatTime(c.script.timestamp))
	}
	return fmt.Sprintf("call %d (%s in partition %d, at %s)", c.id, subject, c.script.partition, formatTime(c.began))
}

func formatTime(t int64) string { return time.UnixMilli(t).UTC().Format("15:04:05.000") }

func (r *run) callRecord(m *member, record *kgo.Record) error {
	id, err := strconv.Atoi(string(record.Value))
	if err != nil {
		return err
	}

	s, trouble := r.beginRecord(id)
	c := &moduleCall{module: m.module, record: record, call: r.addCall(m, call{script: s})}
	if r.hasNamedStates {
		err = callWithValues(r.seed, c.call, moduleValues{c, m.states})
	} else {
		err = s.call(c)
	}
	if err != nil {
		return err
	}

	if r.recordsQuery {
		r.query(c)
	}
	if err := trouble.strike(record.Context); err != nil {
		return err
	}

	r.noteReturn(c)
	return nil
}

func (r *run) callTick(m *member, index int, record *kgo.Record) error {
	k := r.ticks[index]
	at := record.Timestamp.UnixMilli()
	s := &script{id: int(mix(uint32(index), formatTime(at)) % 1e6), partition: record.Partition, steps: k.steps, isTraced: true}
	c := &moduleCall{module: m.module, record: record, call: r.addCall(m, call{script: s, tick: index, tickTime: at})}
	if at > c.call.began || k.lastAt(at) != at {
		r.env.Errorf("%v is in the future, or not for a multiple of %v", c.call, k.every)
	}

	c.skipsPauses = r.mustBePrompt.Load()
	c.afterOutput = func(count int) error { return r.takeTickTrouble(c.call, count).strike(record.Context) }
	if err := s.call(c); err != nil {
		return err
	}
	if r.failsLargeTick(c) {
		return errPlanned
	}

	r.noteReturn(c)
	return nil
}

func (r *run) callExpiry(m *member, record *kgo.Record, expired expiry) error {
	s := &script{id: int(mix(0, expired.value.Writer) % 1e6), partition: record.Partition, key: string(record.Key), timestamp: record.Timestamp.UnixMilli()}
	c := &moduleCall{module: m.module, record: record, call: r.addCall(m, call{script: s, expired: &expired})}
	c.afterOutput = func(count int) error { return r.takeTickTrouble(c.call, count).strike(record.Context) }
	return callWithValues(r.seed, c.call, moduleValues{c, m.states})
}

// beginRecord returns a record's script, and the trouble of this call or nil.
func (r *run) beginRecord(id int) (*script, *trouble) {
	r.mu.Lock()
	defer r.mu.Unlock()

	t := r.troubles[id]
	delete(r.troubles, id)
	return r.scripts[id], t
}

// noteRepeat is the members' Trace.CallRepeated.
func (r *run) noteRepeat(info persistence.RepeatInfo) {
	r.logf("repeating %+v", info)
	r.note(repeatedCall)
	if !r.sharesStates {
		r.env.Errorf("a call that uses only the states of its own key is repeated: %+v", info)
	}
}

// addCall completes and records a call that is beginning.
func (r *run) addCall(m *member, c call) call {
	r.mu.Lock()
	defer r.mu.Unlock()

	c.id = len(r.calls)
	c.loop = m.loop
	c.hasTicks = m.hasTicks
	c.expires = m.expires
	c.memberStart = m.start
	c.began = time.Now().UnixMilli()
	c.ticklessEnd = r.ticklessEnd
	if r.ticklessMembers > 0 {
		c.ticklessEnd = c.id
	}

	previous := r.lastCalls[c.script.partition]
	c.isRepeat = c.isTick() && c.tick == previous.tick && c.tickTime == previous.tickTime
	r.lastCalls[c.script.partition] = c

	r.calls = append(r.calls, c)
	r.logf("beginning %v", c)
	return c
}

func (r *run) noteReturn(c *moduleCall) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls[c.call.id].isSilent = c.outputCount == 0
}

func (r *run) copyCalls() []call {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.calls)
}

// countMember notes that a member starts (+1) or has ended (-1).
func (r *run) countMember(m *member, change int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !m.hasTicks {
		r.ticklessMembers += change
		r.ticklessEnd = len(r.calls)
	}
}
