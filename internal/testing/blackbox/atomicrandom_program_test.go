package blackbox

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file generates and executes the programs of atomicrandom_test.go.

// stateLayout says which states the records of a key use.
type stateLayout string

const (
	ownState      stateLayout = "own"      // one state, under the record's key
	prefixedState stateLayout = "prefixed" // one state, under a prefix
	severalStates stateLayout = "several"  // the own state and prefixed states
	sharedStates  stateLayout = "shared"   // also a total, and the own states of other keys
)

var scriptKeys = []string{"k0", "k1", "k2", "k3"}

func (l stateLayout) statesOf(key string) []string {
	switch l {
	case sharedStates:
		return append([]string{"a/" + key, "total"}, scriptKeys...)
	case severalStates:
		return []string{key, "a/" + key, "b/" + key, "c/" + key}
	case prefixedState:
		return []string{"a/" + key}
	}
	return []string{key}
}

// programTraits are the choices that hold for all records of a program.
type programTraits struct {
	layout         stateLayout
	distinctValues uint32
	hasReports     bool
	hasBlindWrites bool
	hasDeadLetters bool
}

// recordScript is what the program does for one record.
type recordScript struct {
	id     int
	key    string // empty for a record without a key
	input  int
	offset int64

	reads    []string           // states that the record does not write
	branches [2][]scriptedBatch // the values of reads choose the branch
	reports  bool               // a branch without batches emits an output
	givesUp  bool               // the record becomes a dead letter after its batches
	pauses   [pausePoints]time.Duration
}

type pausePoint int

const (
	beforeReads pausePoint = iota
	beforeBatch
	afterBatch
	pausePoints
)

type batchMethod string

const (
	byWrite          batchMethod = "Write"
	byApply          batchMethod = "Apply"
	byEmit           batchMethod = "Emit"
	byWriteThenApply batchMethod = "Write, then Apply" // the outputs follow the states
	byDeadLetter     batchMethod = "DeadLetter"
)

type scriptedBatch struct {
	method  batchMethod
	updates []string // states that are read and then written
	blind   string   // a state that is written unread, if any
	mayPass bool     // some values of a state are left as they are

	isLiteral      bool // the snapshots are struct literals
	editsState     bool // the snapshots are modified results of Recover
	usesHandle     bool // Write and Apply are those of Module.Partition
	usesGoroutines bool // each state is written by a goroutine of its own
}

// isObservable reports whether a batch's effects can be read from the topics. A transaction keeps only the last snapshot of a
// state, so a batch without outputs shows only in the values that later records find.
func (b scriptedBatch) isObservable() bool { return b.method != byWrite }

// scriptEffect describes one write or report. It commits with its batch, as an output.
type scriptEffect struct {
	Record   int
	Call     int // an index into the callHistory
	Method   batchMethod
	Seen     string // the values of recordScript.reads
	State    string // empty for a report
	Old, New string // empty for an absent state
	IsBlind  bool
}

func (p programTraits) randomScript(r *rand.Rand, id int) *recordScript {
	s := &recordScript{id: id, reports: p.hasReports && r.IntN(2) == 0}
	s.givesUp = p.hasDeadLetters && r.IntN(5) == 0
	for i := range s.pauses {
		s.pauses[i] = faketest.Pick[time.Duration](r, 0, 0, 0, 1, 5, 20, 150) * time.Millisecond
	}
	if r.IntN(10) > 0 {
		s.key = faketest.Pick(r, scriptKeys...)
	}
	if s.key == "" && p.layout != sharedStates {
		return s
	}

	states := shuffledStates(r, p.layout.statesOf(s.key))
	reads := min(faketest.Pick(r, 0, 1, 1, 2), len(states)-1)
	if r.IntN(6) == 0 {
		reads = len(states)
	}
	s.reads = states[:reads]

	for i := range s.branches {
		s.branches[i] = p.randomBatches(r, states[reads:])
	}
	return s
}

func shuffledStates(r *rand.Rand, states []string) []string {
	states = slices.Clone(states)
	r.Shuffle(len(states), func(i, j int) { states[i], states[j] = states[j], states[i] })
	return states
}

// randomBatches returns batches that may write each of the states several times.
func (p programTraits) randomBatches(r *rand.Rand, states []string) (batches []scriptedBatch) {
	if len(states) == 0 {
		return nil
	}

	for range faketest.Pick(r, 0, 1, 1, 2, 2, 3, 4) {
		size := 1 + r.IntN(min(len(states), 3))
		b := scriptedBatch{
			method:         faketest.Pick(r, byApply, byWriteThenApply, byWrite),
			updates:        shuffledStates(r, states)[:size],
			isLiteral:      r.IntN(3) == 0,
			editsState:     r.IntN(4) == 0,
			mayPass:        r.IntN(3) == 0,
			usesHandle:     r.IntN(3) == 0,
			usesGoroutines: r.IntN(3) == 0,
		}
		if p.hasBlindWrites && r.IntN(4) == 0 {
			b.blind = b.updates[0]
			b.updates = b.updates[1:]
		}
		batches = append(batches, b)
	}
	return batches
}

func (s *recordScript) hash(text string) uint32 {
	return crc32.ChecksumIEEE(fmt.Append(nil, text, s.id)) >> 4
}

func (s *recordScript) branch(seen string) []scriptedBatch { return s.branches[s.hash(seen)%2] }

// effectsOf returns what a batch does, given the values of its states.
func (p programTraits) effectsOf(s *recordScript, b scriptedBatch, seen string, values map[string]string) (effects []scriptEffect) {
	add := func(state, old string) {
		e := scriptEffect{Record: s.id, Method: b.method, Seen: seen, State: state, Old: old, IsBlind: state == b.blind}
		hash := s.hash(seen + state + old)
		if deletes := hash%5 == 0; !deletes {
			e.New = strconv.Itoa(int(hash % p.distinctValues))
		}
		effects = append(effects, e)
	}

	for _, state := range b.updates {
		old := values[state]
		if passes := b.mayPass && s.hash(old)%2 == 0; !passes {
			add(state, old)
		}
	}

	isSkipped := len(b.updates) > 0 && len(effects) == 0
	if b.blind != "" && !isSkipped {
		add(b.blind, "")
	}
	return effects
}

func (s *recordScript) report(seen string) scriptEffect {
	return scriptEffect{Record: s.id, Method: byEmit, Seen: seen}
}

func (s *recordScript) deadLetter(seen string) scriptEffect {
	return scriptEffect{Record: s.id, Method: byDeadLetter, Seen: seen}
}

// scriptCall is one call of the function of ProcessAtomically.
type scriptCall struct {
	programTraits
	script *recordScript
	number int
	module *persistence.Module
	record *kgo.Record
	pauses [pausePoints]time.Duration
	logf   func(format string, args ...any)
}

func (c *scriptCall) run() error {
	if err := c.sleep(c.pauses[beforeReads]); err != nil {
		return err
	}

	seen := ""
	for _, key := range c.script.reads {
		state, _, err := c.module.Recover(c.record.Context, []byte(key))
		if err != nil {
			return err
		}
		seen += string(state.Value) + ","
	}

	batches := c.script.branch(seen)
	if len(batches) == 0 && c.script.reports && !c.script.givesUp {
		return c.module.Emit(c.record.Context, &kgo.Record{Topic: "out", Value: c.encode(c.script.report(seen))})
	}

	for _, b := range batches {
		if err := c.step(b, seen); err != nil {
			return err
		}
	}

	if c.script.givesUp {
		return c.giveUp(seen)
	}
	return nil
}

func (c *scriptCall) step(b scriptedBatch, seen string) error {
	batch, err := c.prepare(b, seen)
	if err != nil {
		return err
	}
	if err := c.sleep(c.pauses[beforeBatch]); err != nil {
		return err
	}

	if len(batch.Snapshots) > 0 {
		err := c.send(b, batch)
		c.logf("%s of %v, blind %q: %v", b.method, b.updates, b.blind, err)
		if err != nil {
			return err
		}
	}
	return c.sleep(c.pauses[afterBatch])
}

func (c *scriptCall) prepare(b scriptedBatch, seen string) (batch persistence.Batch, err error) {
	states := make(map[string]persistence.Snapshot)
	values := make(map[string]string)
	for _, key := range b.updates {
		state, _, err := c.module.Recover(c.record.Context, []byte(key))
		if err != nil {
			return batch, err
		}

		c.logf("reads %s=%s", key, state.Value)
		states[key] = state
		values[key] = string(state.Value)
	}

	for _, e := range c.effectsOf(c.script, b, seen, values) {
		var value []byte
		if e.New != "" {
			value = []byte(e.New)
		}

		var next persistence.Snapshot
		switch {
		case !e.IsBlind:
			next = c.update(b, states[e.State], value)
		case b.isLiteral:
			next = persistence.Snapshot{Key: []byte(e.State), Value: value}
		case c.script.input == 0: // NewSnapshot accepts only records of the primary input
			next = persistence.NewSnapshot(c.record, []byte(e.State), value)
		default:
			next = persistence.NewSnapshot(nil, []byte(e.State), nil).Update(c.record, value)
		}

		if b.isObservable() {
			batch.Outputs = append(batch.Outputs, &kgo.Record{Topic: "out", Value: c.encode(e)})
		}
		batch.Snapshots = append(batch.Snapshots, next)
	}
	return batch, nil
}

// update returns the next snapshot of a state that the call has read.
func (c *scriptCall) update(b scriptedBatch, state persistence.Snapshot, value []byte) persistence.Snapshot {
	switch {
	case b.isLiteral:
		return persistence.Snapshot{Key: state.Key, Value: value}
	case b.editsState:
		state.Value = value
		return state
	}
	return state.Update(c.record, value)
}

// send writes a batch in several parts, and then overwrites its values.
func (c *scriptCall) send(b scriptedBatch, batch persistence.Batch) error {
	defer overwriteValues(batch)
	if !b.usesGoroutines {
		return c.sendPart(b, batch)
	}

	var goroutines sync.WaitGroup
	errs := make([]error, len(batch.Snapshots))
	for i := range batch.Snapshots {
		part := persistence.Batch{Snapshots: batch.Snapshots[i : i+1]}
		if len(batch.Outputs) > 0 {
			part.Outputs = batch.Outputs[i : i+1]
		}
		goroutines.Go(func() { errs[i] = c.sendPart(b, part) })
	}
	goroutines.Wait()
	return errors.Join(errs...)
}

func overwriteValues(batch persistence.Batch) {
	for _, snapshot := range batch.Snapshots {
		clear(snapshot.Value)
	}
	for _, output := range batch.Outputs {
		clear(output.Value)
	}
}

func (c *scriptCall) sendPart(b scriptedBatch, part persistence.Batch) error {
	ctx := c.record.Context
	write, apply := c.module.Write, c.module.Apply
	if b.usesHandle {
		handle, err := c.module.Partition(c.record.Partition)
		if err != nil {
			return err
		}
		write, apply = handle.Write, handle.Apply
	}

	switch b.method {
	case byWrite:
		return write(ctx, part.Snapshots...)
	case byApply:
		return apply(ctx, part)
	}

	if err := write(ctx, part.Snapshots...); err != nil {
		return err
	}
	if err := c.sleep(c.script.pauses[afterBatch]); err != nil {
		return err
	}
	return apply(ctx, persistence.Batch{Outputs: part.Outputs})
}

// giveUp replaces the call's writes with a dead letter, whose cause is its effect.
func (c *scriptCall) giveUp(seen string) error {
	cause := errors.New(string(c.encode(c.script.deadLetter(seen))))
	return c.module.DeadLetter(c.record, "out", cause)
}

func (c *scriptCall) encode(e scriptEffect) []byte {
	e.Call = c.number
	encoded, _ := json.Marshal(e) // strings and numbers cannot fail
	return encoded
}

func (c *scriptCall) sleep(d time.Duration) error {
	select {
	case <-time.After(d):
	case <-c.record.Context.Done():
	}
	return c.record.Context.Err()
}
