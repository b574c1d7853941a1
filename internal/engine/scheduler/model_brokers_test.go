package scheduler_test

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/format"
)

// brokers stands for Kafka. It applies each committed effect to a model of its key, and fails if a sequential run could not
// have had that effect next.
type brokers struct {
	*world
	snapshots []persistence.Snapshot
	ledger    ledger.Stored
	offset    int // of the first record that is not committed

	models     map[string]*keyModel
	done       []bool // by offset: the event's effect or dead letter is committed
	stored     []bool // by offset, with a ledger: the event was committed as a waiting one
	applied    map[int]bool
	deadTimers map[string]bool
	announced  int64 // links were told that no call before this time follows

	outputTime             int64
	disorder               string // the first output that was out of order
	lostOrder, hadSlowCall bool
}

type keyModel struct {
	state     int
	events    []*inputEvent // those that may still take effect, in order
	timers    map[string]modelTimer
	badTimers []string // those set since the key was last deleted
	time      int64    // of the last call
}

type modelTimer struct {
	due    int64
	inPast bool // it was due when it was set
}

func newBrokers(w *world) *brokers {
	b := &brokers{world: w, models: map[string]*keyModel{}, done: make([]bool, len(w.input)), applied: map[int]bool{}, deadTimers: map[string]bool{}}
	b.stored = make([]bool, len(w.input))
	byTime := func(x, y *inputEvent) int { return cmp.Compare(b.timeOf(x), b.timeOf(y)) }
	for _, e := range slices.SortedStableFunc(slices.Values(w.input), byTime) {
		if e.does.hasEffect() && !e.does.mustFail() {
			k := b.key(e.key)
			k.events = append(k.events, e)
		}
	}
	return b
}

func (b *brokers) timeOf(e *inputEvent) int64 {
	if b.inOrder {
		return e.time
	}
	return e.streamTime
}

func (b *brokers) key(key string) *keyModel {
	if b.models[key] == nil {
		b.models[key] = &keyModel{timers: map[string]modelTimer{}}
	}
	return b.models[key]
}

// refusal returns the records that the brokers reject, or nil.
func (b *brokers) refusal(batch persistence.Batch) *persistence.RefusedError {
	var records []persistence.RefusedRecord
	for i, s := range batch.Snapshots {
		if len(s.Value) > recordLimit {
			r := persistence.RefusedRecord{Snapshot: i, Output: -1, Key: s.Key, Size: len(s.Value), Err: errors.New("too large")}
			if b.knownLimit {
				r.Limit = recordLimit
			}
			records = append(records, r)
		}
	}
	for i, r := range batch.Outputs {
		if r.Topic == "bad" {
			records = append(records, persistence.RefusedRecord{Snapshot: -1, Output: i, Key: r.Key, Topic: r.Topic, Err: errors.New("no such topic")})
		}
	}
	if records == nil {
		return nil
	}
	records = records[b.rand.IntN(len(records)):] // the brokers need not report all
	for _, r := range records {
		b.log("reject snapshot %d, output %d", r.Snapshot, r.Output) // the key of an entry has a random part
	}
	return &persistence.RefusedError{Records: records}
}

func (b *brokers) commit(batch persistence.Batch, offset int) {
	b.log("commit offset %d", offset)
	for _, r := range batch.Outputs {
		if r.Topic != "out" {
			b.addDeadLetter(r)
		}
	}
	for _, r := range batch.Outputs {
		if r.Topic == "out" {
			b.apply(effectIn(string(r.Value)))
		}
	}
	for i, s := range batch.Snapshots {
		hasSameKey := func(later persistence.Snapshot) bool { return bytes.Equal(later.Key, s.Key) }
		isReplaced := b.rows != "" && slices.ContainsFunc(batch.Snapshots[i+1:], hasSameKey) // it is from the tail
		if format.KindOf(s.Headers) == format.KindSnapshot && !isReplaced {
			b.reach(string(s.Key), effectIn(string(s.Value)))
		}
	}
	b.snapshots = append(b.snapshots, batch.Snapshots...)
	if offset < b.offset {
		violated("the offset goes back from %d to %d", b.offset, offset)
	}
	b.offset = offset
	if !b.inOrder { // with InOrder, an event's offset can commit before its fold
		b.checkOffset()
	}
}

func (b *brokers) checkOffset() {
	for _, e := range b.input[:min(b.offset, len(b.input))] {
		if e.does.hasEffect() && !b.done[e.offset] {
			violated("offset %d has passed event %d, which is not committed", b.offset, e.offset)
		}
		b.checkSkip(e)
	}
}

// checkSkip takes an event that no owner will fold again. If it was skipped, the state that has decided that must have committed.
func (b *brokers) checkSkip(e *inputEvent) {
	if e.skippedAt != 0 && !b.applied[e.skippedAt] {
		violated("the skip of event %d has committed before state %d of %s, which it has seen", e.offset, e.skippedAt, e.key)
	}
}

func (b *brokers) addDeadLetter(r *kgo.Record) {
	header := func(suffix string) []byte {
		return r.Headers[slices.IndexFunc(r.Headers, func(h kgo.RecordHeader) bool { return strings.HasSuffix(h.Key, suffix) })].Value
	}
	if r.Topic == "dead timers" {
		name := string(header("timer"))
		if b.deadTimers[name] || !strings.HasPrefix(name, "bad") {
			violated("timer %q has a dead letter too many", name)
		}
		b.deadTimers[name] = true
		return
	}
	e := b.input[binary.BigEndian.Uint64(header("offset"))]
	b.log("  dead letter of event %d", e.offset)
	if b.done[e.offset] || !e.does.mayFail() {
		violated("event %d (%s) has a dead letter too many", e.offset, e.does)
	}
	b.done[e.offset] = true
	k := b.key(e.key)
	k.events = slices.DeleteFunc(k.events, func(other *inputEvent) bool { return other == e })
}

// reach applies the effects without outputs that lead to a state.
func (b *brokers) reach(key string, state int) {
	if b.key(key).state == state {
		return
	}
	if state == 0 || b.effects[state].emitted {
		violated("state %d of %s does not follow from state %d and the outputs", state, key, b.key(key).state)
	}
	b.apply(state)
}

func (b *brokers) apply(id int) {
	e := b.effects[id]
	if b.applied[id] {
		violated("effect %d of %s is committed twice", id, e.key)
	}
	b.applied[id] = true
	b.reach(e.key, e.previous)
	b.log("  effect %d of %s: %v %s", id, e.key, e.event, e.fired)
	k := b.key(e.key)
	k.state = id
	switch {
	case e.event != nil:
		b.applyEvent(k, e)
	case e.fired != "":
		b.applyTimer(k, e)
	}
	if strings.HasPrefix(e.sets, "bad") {
		k.badTimers = append(k.badTimers, e.sets)
	} else if e.sets != "" {
		k.timers[e.sets] = modelTimer{e.due, e.due <= k.time}
	}
}

func (b *brokers) applyEvent(k *keyModel, e effect) {
	if len(k.events) == 0 || k.events[0] != e.event {
		violated("event %d is not the next of %s", e.event.offset, e.key)
	}
	k.events = k.events[1:]
	k.time = b.timeOf(e.event)
	b.done[e.event.offset] = true
	if b.clock == timing.WatermarkClock && k.hasTimerBefore(k.time+1) {
		violated("event %d has passed a timer of %s", e.event.offset, e.key)
	}
	b.checkTime(e, k.time)
	switch e.event.does {
	case reads:
		k.state = e.previous
	case deletes:
		k.state = 0
		k.badTimers = nil
		clear(k.timers)
	}
}

func (b *brokers) applyTimer(k *keyModel, e effect) {
	t, ok := k.timers[e.fired]
	if !ok || k.hasTimerBefore(t.due) || t.due > b.now.UnixMilli() {
		violated("timer %q is not the next of %s", e.fired, e.key)
	}
	if b.clock == timing.WatermarkClock && len(k.events) > 0 && b.timeOf(k.events[0]) < t.due {
		violated("timer %q has passed event %d of %s", e.fired, k.events[0].offset, e.key)
	}
	delete(k.timers, e.fired)
	k.time = max(k.time, t.due)
	// A timer in the past follows the call that has set it. That place is not stored, so only an undisturbed run keeps it.
	if !t.inPast || !b.takeovers && !b.failures && !b.ticks {
		b.checkTime(e, k.time)
	}
}

func (k *keyModel) hasTimerBefore(at int64) bool {
	for _, t := range k.timers {
		if t.due < at {
			return true
		}
	}
	return false
}

func (b *brokers) checkTime(e effect, at int64) {
	if at < b.announced {
		violated("a call of %s at %d follows the announcement of %d", e.key, at, b.announced)
	}
	if !e.emitted || b.clock == timing.WallClock {
		return
	}
	if at < b.outputTime && b.disorder == "" {
		b.disorder = fmt.Sprintf("an output of %s at %d follows one at %d", e.key, at, b.outputTime)
		b.log("%s", b.disorder)
	}
	b.outputTime = at
}

// reportLostOrder checks a cause from Scheduler.Review. replayedPastTimer says that a timer which was set in the past has emitted
// after a rollback, and since the last review. A rollback forgets which call has set such a timer, so its replay looks late.
func (b *brokers) reportLostOrder(cause string, replayedPastTimer bool) {
	b.log("lost order: %s", cause)

	mayReplayPastTimer := replayedPastTimer && strings.Contains(cause, "replay")
	if !b.hadSlowCall && !b.heavy && !mayReplayPastTimer {
		violated("the order is given up without a reason: %s", cause)
	}
	b.lostOrder = true
}

func (b *brokers) checkEnd() {
	b.checkOffset()
	b.checkToggles()
	for _, e := range b.input {
		k := b.key(e.key)
		if len(k.timers) > 0 || slices.ContainsFunc(k.badTimers, func(name string) bool { return !b.deadTimers[name] }) {
			violated("a timer of %s has not fired", e.key)
		}
	}
	if b.disorder != "" && !b.lostOrder {
		violated("%s, and the scheduler has not reported that", b.disorder)
	}
}
