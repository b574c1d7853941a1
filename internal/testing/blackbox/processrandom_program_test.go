package blackbox

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file generates and executes the programs of processrandom_test.go.

// stateLayout says which states the records of a key use.
type stateLayout string

const (
	ownState      stateLayout = "own"      // one state, under the record's key
	prefixedState stateLayout = "prefixed" // one state, under a prefix
	severalStates stateLayout = "several"  // the own state and prefixed states
	sharedStates  stateLayout = "shared"   // also a total, and the own states of other keys
	crowdedTotal  stateLayout = "crowded"  // only a total, with more writers than its header names
)

func (l stateLayout) isShared() bool { return l == sharedStates || l == crowdedTotal }

var scriptKeys = []string{"k0", "k1", "k2", "k3"}

func (l stateLayout) statesOf(key string) []string {
	switch l {
	case sharedStates:
		return append([]string{"a/" + key, "total"}, scriptKeys...)
	case crowdedTotal:
		return []string{"total"}
	case severalStates:
		return []string{key, "a/" + key, "b/" + key, "c/" + key}
	case prefixedState:
		return []string{"a/" + key}
	}
	return []string{key}
}

// programTraits are the choices that hold for all records of a program.
type programTraits struct {
	layout           stateLayout
	distinctValues   uint32
	asksContains     bool // if false, each record under Process has one batch with fixed states
	addedContains    bool // the function asks Contains since Process has refused a replay, but keeps its scripts
	hasReports       bool
	hasBlindWrites   bool
	hasSharedBatches bool // a batch may consist of shared states only, which Process may refuse
	retriesConflicts bool

	isAtomic       bool // the program uses ProcessAtomically; only then can the remaining fields be set
	isSerial       bool // all members have MaxConcurrentCalls(1)
	hasDeadLetters bool
	hasFixedStates bool // the values that a record reads do not choose the states that it writes
}

// hasSerialOrder reports whether a serial run must explain all that the records read and write.
func (p programTraits) hasSerialOrder() bool { return p.isSerial || !p.layout.isShared() }

// mayWaitForTurn reports whether a record's commit may wait for all earlier records. Its key then waits with it.
func (p programTraits) mayWaitForTurn(s *recordScript) bool {
	isBlind := func(b scriptedBatch) bool { return b.blind != "" }
	hasBlindWrite := slices.ContainsFunc(slices.Concat(s.branches[:]...), isBlind)
	return s.reports || s.givesUp || (p.isAtomic && hasBlindWrite)
}

// recordScript is what the program does for one record.
type recordScript struct {
	id     int
	key    string // empty for a record without a key
	input  int
	offset int64

	reads    []string           // states that the record does not write
	branches [2][]scriptedBatch // the values of reads choose the branch
	reports  bool               // a branch without batches submits an output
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
	byWrite  batchMethod = "Write"
	byApply  batchMethod = "Apply"
	bySubmit batchMethod = "Submit"

	// Only under ProcessAtomically.
	byWriteThenApply batchMethod = "Write, then Apply" // the outputs follow the states
	byDeadLetter     batchMethod = "DeadLetter"
)

type scriptedBatch struct {
	method    batchMethod
	updates   []string      // states that are read and then written
	blind     string        // a state that is written unread, if any
	isLiteral bool          // the blind snapshot is a struct literal; under ProcessAtomically, all are
	mayPass   bool          // some values of a state are left as they are
	timeout   time.Duration // of a call's first attempt; 0 means none

	// Only under ProcessAtomically.
	editsState     bool // the snapshots are modified results of Recover
	usesHandle     bool // Write and Apply are those of Module.Partition
	usesGoroutines bool // each state is written by a goroutine of its own
}

// scriptEffect describes one write or report. It commits with its batch: as an output, or under Write as a snapshot header.
type scriptEffect struct {
	Record   int
	Call     int // an index into the callHistory
	Method   batchMethod
	Seen     string // the values of recordScript.reads
	State    string // empty for a report
	Old, New string // empty for an absent state
	IsBlind  bool
}

const effectHeader = "effect"

// isObservable reports whether a batch's effects can be read from the topics. Under ProcessAtomically, a transaction keeps only
// the last snapshot of a state, so a batch without outputs shows only in the values that later records find.
func (p programTraits) isObservable(b scriptedBatch) bool { return !p.isAtomic || b.method != byWrite }

func (p programTraits) randomScript(r *rand.Rand, id int) *recordScript {
	s := &recordScript{id: id, reports: p.hasReports && r.IntN(2) == 0}
	s.givesUp = p.hasDeadLetters && r.IntN(5) == 0
	for i := range s.pauses {
		s.pauses[i] = faketest.Pick[time.Duration](r, 0, 0, 0, 1, 5, 20, 150) * time.Millisecond
	}
	if r.IntN(10) > 0 {
		s.key = faketest.Pick(r, scriptKeys...)
	}
	if p.layout == crowdedTotal {
		s.key += "/" + strconv.Itoa(r.IntN(8))
	}
	if s.key == "" && !p.hasSharedBatches {
		return s
	}

	states := shuffledStates(r, p.layout.statesOf(s.key))
	reads := min(faketest.Pick(r, 0, 1, 1, 2), len(states)-1)
	if r.IntN(6) == 0 {
		reads = len(states)
	}
	s.reads = states[:reads]

	s.branches[0] = p.randomBatches(r, s.key, states[reads:])
	s.branches[1] = s.branches[0]
	if p.choosesStates() {
		s.branches[1] = p.randomBatches(r, s.key, states[reads:])
	}
	return s
}

// choosesStates reports whether the states that a record writes may depend on the values that it reads.
func (p programTraits) choosesStates() bool {
	if p.isAtomic {
		return !p.hasFixedStates
	}
	return p.asksContains && !p.layout.isShared()
}

func shuffledStates(r *rand.Rand, states []string) []string {
	states = slices.Clone(states)
	r.Shuffle(len(states), func(i, j int) { states[i], states[j] = states[j], states[i] })
	return states
}

// randomBatches returns the batches of a branch. Under Process, they write each of the states at most once.
func (p programTraits) randomBatches(r *rand.Rand, key string, states []string) (batches []scriptedBatch) {
	if p.isAtomic {
		return p.carelessBatches(r, states)
	}

	count := min(faketest.Pick(r, 0, 1, 1, 1, 2, 2, 3, 4), len(states))
	remaining := shuffledStates(r, states)[:count]

	for len(remaining) > 0 {
		size := len(remaining)
		if p.asksContains {
			size = 1 + r.IntN(size)
		}
		b := scriptedBatch{method: byApply, updates: slices.Clone(remaining[:size]), mayPass: p.choosesStates() && r.IntN(3) == 0}
		remaining = remaining[size:]

		if p.layout.isShared() && !p.hasSharedBatches {
			b.updates = append(b.updates, fmt.Sprintf("step%d/%s", len(batches), key))
		}

		// A function that asks Contains needs a state to ask in each batch.
		canBeBlind := p.hasBlindWrites && (len(b.updates) > 1 || !p.asksContains)
		if canBeBlind && r.IntN(3) == 0 {
			b.blind = b.updates[0]
			b.updates = b.updates[1:]
			identifiesReplay := b.blind == key || len(b.updates) > 0 // a literal of another key does not contain the record
			b.isLiteral = r.IntN(2) == 0 && identifiesReplay
		}

		switch {
		case len(remaining) == 0 && r.IntN(3) == 0:
			b.method = bySubmit
		case !p.layout.isShared() && r.IntN(2) == 0: // the order of shared updates is taken from their outputs
			b.method = byWrite
		}

		canTimeOut := p.asksContains && b.method != bySubmit
		if canTimeOut && r.IntN(5) == 0 {
			b.timeout = time.Duration(1+r.IntN(8)) * time.Millisecond
		}
		batches = append(batches, b)
	}
	return batches
}

func (s *recordScript) hash(text string) uint32 {
	return crc32.ChecksumIEEE(fmt.Append(nil, text, s.id)) >> 4
}

func (s *recordScript) branch(seen string) []scriptedBatch { return s.branches[s.hash(seen)%2] }

// effectsOf returns what a batch does, given the values of its states. It skips the states that are missing from values.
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
		old, isDue := values[state]
		passes := b.mayPass && s.hash(old)%2 == 0
		if isDue && !passes {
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
	return scriptEffect{Record: s.id, Method: bySubmit, Seen: seen}
}

// scriptCall is one call of the function of Process or ProcessAtomically.
type scriptCall struct {
	programTraits
	script *recordScript
	number int
	module *persistence.Module
	record *kgo.Record
	pauses [pausePoints]time.Duration
	logf   func(format string, args ...any)

	hasTimedOut bool
}

var errOwnTimeout = errors.New("the function's own timeout has expired")

func suggestsOneCall(err error) bool {
	return err != nil && strings.Contains(err.Error(), "MaxConcurrentCalls(1)")
}

func isStateConflict(err error) bool {
	return errors.Is(err, persistence.ErrKeyOrder) && suggestsOneCall(err)
}

func (c *scriptCall) run() error {
	for {
		err := c.attempt()
		switch {
		case errors.Is(err, errOwnTimeout):
			c.hasTimedOut = true
		case c.retriesConflicts && isStateConflict(err):
			if err := c.sleep(50 * time.Millisecond); err != nil {
				return err
			}
		default:
			return err
		}
	}
}

func (c *scriptCall) attempt() error {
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
		output := &kgo.Record{Topic: "out", Value: c.encode(c.script.report(seen))}
		return c.module.Submit(c.record, persistence.Batch{Outputs: []*kgo.Record{output}})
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
		isFinished := b.method == bySubmit && !c.isAtomic
		if err != nil || isFinished {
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

		isContained := (c.asksContains || c.addedContains) && state.Contains(c.record) && !isPending(state)
		c.logf("reads %s=%s, contained: %t", key, state.Value, isContained)
		if isContained {
			continue
		}

		states[key] = state
		values[key] = string(state.Value)
		if err := c.writeIntermediate(state); err != nil {
			return batch, err
		}
	}

	for _, e := range c.effectsOf(c.script, b, seen, values) {
		var value []byte
		if e.New != "" {
			value = []byte(e.New)
		}

		var next persistence.Snapshot
		switch {
		case !e.IsBlind && c.isAtomic:
			next = c.updateCarelessly(b, states[e.State], value)
		case !e.IsBlind:
			next = states[e.State].Update(c.record, value)
		case b.isLiteral:
			next = persistence.Snapshot{Key: []byte(e.State), Value: value}
		case c.script.input == 0: // NewSnapshot accepts only records of the primary input
			next = persistence.NewSnapshot(c.record, []byte(e.State), value)
		default:
			next = persistence.NewSnapshot(nil, []byte(e.State), nil).Update(c.record, value)
		}

		switch {
		case !c.isObservable(b):
		case b.method == byWrite:
			next.Headers = append(next.Headers, kgo.RecordHeader{Key: effectHeader, Value: c.encode(e)})
		default:
			batch.Outputs = append(batch.Outputs, &kgo.Record{Topic: "out", Value: c.encode(e)})
		}
		batch.Snapshots = append(batch.Snapshots, next)
	}
	return batch, nil
}

// pendingHeader marks a state that contains its last record, but still lacks that record's final write.
const pendingHeader = "pending"

func isPending(state persistence.Snapshot) bool {
	return slices.ContainsFunc(state.Headers, func(h kgo.RecordHeader) bool { return h.Key == pendingHeader })
}

// writeIntermediate lets a slow call mark a prefixed state as pending. A function that asks Contains writes the state
// back without Update. Any other function names the record, and adds the pendingHeader.
func (c *scriptCall) writeIntermediate(state persistence.Snapshot) error {
	isSlow := c.pauses[beforeBatch] > time.Second
	isPrefixed := !c.layout.isShared() && string(state.Key) != c.script.key
	if c.isAtomic || !isSlow || !isPrefixed {
		return nil
	}

	if !c.asksContains {
		if state.Value == nil {
			return nil // Recover does not return the headers of a tombstone
		}
		pending := state.Update(c.record, state.Value)
		pending.Headers = append(pending.Headers, kgo.RecordHeader{Key: pendingHeader})
		return c.module.Write(c.record.Context, pending)
	}

	state.Headers = nil // they have the effect of the previous write
	return c.module.Write(c.record.Context, state)
}

func (c *scriptCall) send(b scriptedBatch, batch persistence.Batch) (err error) {
	if c.isAtomic {
		return c.sendCarelessly(b, batch)
	}

	ctx := c.record.Context
	if b.timeout > 0 && !c.hasTimedOut {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, b.timeout, errOwnTimeout)
		defer cancel()
	}

	switch b.method {
	case byWrite:
		err = c.module.Write(ctx, batch.Snapshots...)
	case byApply:
		err = c.module.Apply(ctx, batch)
	case bySubmit:
		err = c.module.Submit(c.record, batch)
	}

	if err != nil && errors.Is(context.Cause(ctx), errOwnTimeout) {
		return fmt.Errorf("%w: %w", errOwnTimeout, err)
	}
	return err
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
