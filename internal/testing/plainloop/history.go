// Package plainloop is the seeded model of Module.ProcessSequentially. It runs a random function on a group of members in
// virtual time, and in a plain for loop. The states and the order of the outputs must be equal, whatever happens to the members.
// The function may scan. If it has ticks, their place among the records must also be one that Module.OnTick allows.
//
// The tests of package pebblestore run the same histories on Pebble.
package plainloop

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/store"
)

// loop names a method of persistence.Module that calls a function for each record.
type loop string

const (
	sequential loop = "ProcessSequentially"
	atomically loop = "ProcessAtomically"
)

// layout says which states the records of different keys have in common.
type layout string

const (
	sharedStates   layout = "shared states"   // a record can use any state in any way
	separateStates layout = "separate states" // a record uses only states that belong to its key
	sharedTotal    layout = "a shared total"  // like separateStates, and records add to a total on which nothing depends
)

// History holds the features of a run. Its seed also fixes the records and the faults, but not the scheduling of goroutines.
type History struct {
	// NewStore returns an empty local store. It is called only if HasStore is true.
	NewStore func(testing.TB) store.Store

	seed uint64
	features
}

type features struct {
	layout     layout
	brokers    int
	partitions int32
	inputs     int

	switchesLoops bool // members may use ProcessAtomically instead of ProcessSequentially
	isConcurrent  bool // ProcessAtomically runs with the default of MaxConcurrentCalls instead of 1

	hasStore       bool
	hasStandbys    bool
	isServerSide   bool // the group uses the protocol of KIP-848
	hasSmallBudget bool
	maxCalls       int // under ProcessSequentially; 0 leaves the default
	maxOutstanding int // 0 leaves the default

	recordsScan bool
	ticks       []tick

	// These features need ticks.
	hasSmallTransactions bool // MaxBytesPerTransaction is smallTransaction
	hasWrongClocks       bool // some timestamps are in the past or the future
	hasTicklessMembers   bool // some members run ProcessSequentially without the ticks
}

// New returns the history of a seed.
func New(seed uint64) History {
	r := rand.New(rand.NewPCG(seed, 0))
	f := features{
		layout:         sharedStates,
		brokers:        faketest.Pick(r, 1, 1, 1, 3), // each broker costs CPU time
		partitions:     1 + r.Int32N(3),
		inputs:         1 + r.IntN(2),
		hasStore:       r.IntN(2) == 0,
		hasStandbys:    r.IntN(4) == 0,
		isServerSide:   r.IntN(3) == 0,
		hasSmallBudget: r.IntN(4) == 0,
		maxCalls:       faketest.Pick(r, 0, 0, 1, 2),
		maxOutstanding: faketest.Pick(r, 0, 0, 1, 4),
	}

	switch r.IntN(8) {
	case 0, 1:
		f.switchesLoops = true
	case 2, 3:
		f.layout = separateStates
		f.switchesLoops = true
		f.isConcurrent = true
	case 4:
		f.layout = sharedTotal
		f.switchesLoops = true
		f.isConcurrent = true
	}

	f.recordsScan = r.IntN(3) > 0
	for range faketest.Pick(r, 0, 0, 1, 2, 3) {
		f.ticks = append(f.ticks, randomTick(r))
	}
	if len(f.ticks) > 0 {
		f.hasSmallTransactions = r.IntN(3) > 0
		f.hasWrongClocks = r.IntN(2) == 0
		f.hasTicklessMembers = r.IntN(3) == 0
	}

	newStore := func(testing.TB) store.Store { return store.Memory(cacheBudget(seed)) }
	return History{NewStore: newStore, seed: seed, features: f}
}

// cacheBudget gives every second history a cache that holds no state.
func cacheBudget(seed uint64) int64 {
	if seed%2 == 0 {
		return 1
	}
	return 1 << 20
}

// HasStore reports whether the members have local stores.
func (h History) HasStore() bool { return h.hasStore }

// String lists the features.
func (h History) String() string { return fmt.Sprintf("seed %d: %+v", h.seed, h.features) }

// Check runs the history, and fails the test if the members make no progress, or their results differ from the plain loop's.
func (h History) Check(t *testing.T) {
	if _, difference := h.run(t); difference != nil {
		t.Error(difference)
	}
}
