// Package plainloop is the seeded model of Module.ProcessSequentially and Module.ProcessAtomically. It runs a random function on a
// group of members in virtual time, and in a plain for loop. The states and the order of the outputs must be equal, whatever
// happens to the members, and whichever loop each of them uses. Queries must return only committed states.
//
// The function may scan. If it has ticks, their place among the records must also be one that Module.OnTick allows.
//
// The histories of NewWithValues have another function, which uses named states with random deadlines. Their plain loop runs for each key.
//
// The tests of package pebblestore run the same histories on Pebble, and those of fencectl add a repartition.
package plainloop

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

// loop names a method of persistence.Module that calls a function for each record.
type loop string

const (
	sequential loop = "ProcessSequentially"
	atomically loop = "ProcessAtomically"
)

// History holds the features of a run. Its seed also fixes the records and the faults, but not the scheduling of goroutines.
type History struct {
	// NewStore returns an empty local store. It is called only if HasStore is true.
	NewStore func(testing.TB) store.Store
	// Repartition moves the states after the input has grown. It needs a history of NewWithValues that has one input, and may be nil.
	Repartition func(*kit.Env)

	seed uint64
	features
}

type features struct {
	loops      []loop // each member draws one
	brokers    int
	partitions int32
	inputs     int

	sharesStates bool // otherwise a record uses only states that belong to its key

	hasStore       bool
	hasStandbys    bool
	isServerSide   bool // the group uses the protocol of KIP-848
	hasSmallBudget bool
	maxCalls       int // 0 leaves the default
	maxOutstanding int // 0 leaves the default

	hasSmallTransactions bool // MaxBytesPerTransaction is smallTransaction

	recordsScan  bool
	recordsQuery bool // each call ends with a query
	ticks        []tick

	hasNamedStates bool // the function is a valueFunction, and each key has one partition
	hasDeadlines   bool // needs hasNamedStates

	// These features need ticks or deadlines.
	hasWrongClocks     bool // some timestamps are in the past or the future
	hasTimelessMembers bool // some members run ProcessSequentially without the ticks or OnExpiry
}

// New returns the history of a seed.
func New(seed uint64) History {
	r := rand.New(rand.NewPCG(seed, 0))
	f := features{
		brokers:        faketest.Pick(r, 1, 1, 1, 3), // each broker costs CPU time
		partitions:     1 + r.Int32N(3),
		inputs:         1 + r.IntN(2),
		hasStore:       r.IntN(2) == 0,
		hasStandbys:    r.IntN(4) == 0,
		isServerSide:   r.IntN(3) == 0,
		hasSmallBudget: r.IntN(4) == 0,
		maxCalls:       faketest.Pick(r, 0, 0, 0, 1, 2, 4),
		maxOutstanding: faketest.Pick(r, 0, 0, 0, 1, 4),

		sharesStates:         r.IntN(5) > 0,
		hasSmallTransactions: r.IntN(3) > 0,
		recordsScan:          r.IntN(3) > 0,
		recordsQuery:         r.IntN(2) == 0,
	}

	both := []loop{sequential, atomically}
	f.loops = faketest.Pick(r, both[:1], both[1:], both, both)
	if len(f.loops) > 1 {
		f.partitions = max(f.partitions, 2) // one for each loop
	}
	if slices.Contains(f.loops, sequential) {
		for range faketest.Pick(r, 0, 1, 2, 3) {
			f.ticks = append(f.ticks, randomTick(r))
		}
	}
	if len(f.ticks) > 0 {
		f.hasWrongClocks = r.IntN(2) == 0
		f.hasTimelessMembers = r.IntN(3) == 0
	}

	newStore := func(testing.TB) store.Store { return store.Memory(cacheBudget(seed)) }
	return History{NewStore: newStore, seed: seed, features: f}
}

// NewWithValues returns a history whose function uses named states. Most of these histories have deadlines.
func NewWithValues(seed uint64) History {
	h := New(seed)
	h.sharesStates = false
	h.recordsScan = false
	h.recordsQuery = false
	h.ticks = nil

	r := rand.New(rand.NewPCG(seed, 2))
	if r.IntN(2) == 0 {
		h.loops = []loop{sequential}
	}
	h.hasNamedStates = true
	h.hasDeadlines = slices.Contains(h.loops, sequential)
	h.hasWrongClocks = h.hasDeadlines && r.IntN(2) == 0
	h.hasTimelessMembers = h.hasDeadlines && r.IntN(4) == 0
	return h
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

// HasDeadlines reports whether values expire.
func (h History) HasDeadlines() bool { return h.hasDeadlines }

// Inputs returns the number of input topics.
func (h History) Inputs() int { return h.inputs }

// String lists the features.
func (h History) String() string { return fmt.Sprintf("seed %d: %+v", h.seed, h.features) }

// Check runs the history, and fails the test if the members make no progress, or their results differ from the plain loop's.
func (h History) Check(t *testing.T) {
	if _, difference := h.run(t); difference != nil {
		t.Error(difference)
	}
}
