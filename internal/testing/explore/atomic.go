package explore

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// Processing describes a member that calls an atomic loop instead of Module.Run.
type Processing struct {
	IsSequential  bool          // it calls ProcessSequentially instead of ProcessAtomically
	MaxCalls      int           // MaxConcurrentCalls; 0 leaves the default
	ReusesBuffers bool          // in the combined service, the function overwrites each output after writing it
	SlowCall      time.Duration // the time that some calls take, so that later calls return first
}

// defaultMaxCalls is the documented default of MaxConcurrentCalls.
const defaultMaxCalls = 4096

// atomicStream selects the random source that decides on ProcessAtomically. With this one, the known seeds of the other injected bugs
// do not use it.
const atomicStream = 44

// sequentialStream selects the random source that decides on ProcessSequentially. It is the first source with which no known seed
// of an injected bug uses that loop.
const sequentialStream = 31533

// addProcessing chooses half of the members that call Module.Recover. In a third of the histories, they call
// Module.ProcessAtomically. Independently, in a quarter of the histories, most of them switch to Module.ProcessSequentially.
// The others keep their loop, as during a rolling deploy.
func (h *History) addProcessing() {
	r := rand.New(rand.NewPCG(h.Seed, 9)) // a source of its own keeps the other draws of a seed
	h.Processing = make(map[int]*Processing)
	for slot := range len(h.Members) + 1 { // see extraSlot
		if h.usesModuleRecover(slot) && r.IntN(2) == 0 {
			h.Processing[slot] = &Processing{
				MaxCalls:      faketest.Pick(r, 1, 2, 4, 0, 0),
				ReusesBuffers: r.IntN(3) == 0,
				SlowCall:      faketest.Pick(r, 0, 3*time.Millisecond, 100*time.Millisecond),
			}
		}
	}

	r = rand.New(rand.NewPCG(h.Seed, sequentialStream))
	if r.IntN(4) == 0 {
		for _, slot := range slices.Sorted(maps.Keys(h.Processing)) {
			h.Processing[slot].IsSequential = r.IntN(4) > 0
		}
	}

	if usesProcessAtomically := rand.New(rand.NewPCG(h.Seed, atomicStream)).IntN(3) == 0; !usesProcessAtomically {
		maps.DeleteFunc(h.Processing, func(_ int, p *Processing) bool { return !p.IsSequential })
	}
}

func (h *History) usesModuleRecover(slot int) bool {
	if h.Service == combined {
		return h.Counting.API == recoverAPI
	}
	return slot < len(h.Members) && h.Members[slot].usesModuleRecover()
}

// options returns the options of the member. p may be nil.
func (p *Processing) options() []persistence.Option {
	if p == nil || p.MaxCalls == 0 {
		return nil
	}
	return []persistence.Option{persistence.MaxConcurrentCalls(p.MaxCalls)}
}

func (p *Processing) method() string {
	if p.IsSequential {
		return "Module.ProcessSequentially"
	}
	return "Module.ProcessAtomically"
}

// String names the method and its parameters.
func (p *Processing) String() string {
	return fmt.Sprintf("%s: {MaxCalls:%d ReusesBuffers:%t SlowCall:%v}", p.method(), p.MaxCalls, p.ReusesBuffers, p.SlowCall)
}

// runAtomicLoop runs the loop that a member's Processing names, and checks which calls overlap.
func (s *runner) runAtomicLoop(ctx context.Context, m *persistence.Module, l *member, process func(*kgo.Record) error) error {
	run := m.ProcessAtomically
	if l.processing.IsSequential {
		run = m.ProcessSequentially
	}

	calls := &runningCalls{runner: s, member: l, byKey: make(map[partitionKey]int)}
	return run(ctx, func(r *kgo.Record) error {
		at := partitionKey{r.Partition, string(r.Key)}
		if l.processing.IsSequential {
			at.key = "all keys" // no two calls of the partition may overlap
		}
		calls.begin(at)
		defer calls.end(at)

		if r.Offset%7 == 3 {
			time.Sleep(l.processing.SlowCall)
		}
		return process(r)
	})
}

// runningCalls counts the calls of one member, including those that have outlived their ownerships. It is safe for concurrent use.
type runningCalls struct {
	runner *runner
	member *member

	mu    sync.Mutex
	total int
	byKey map[partitionKey]int
}

func (c *runningCalls) begin(at partitionKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.total++
	c.byKey[at]++

	if n := c.byKey[at]; n > 1 {
		c.runner.reportFault("OVERLAP: member %s has %d calls for %s of partition %d", c.member.name, n, at.key, at.partition)
	}
	if limit := cmp.Or(c.member.processing.MaxCalls, defaultMaxCalls); c.total > limit {
		c.runner.reportFault("LIMIT: member %s has %d calls, and MaxConcurrentCalls is %d", c.member.name, c.total, limit)
	}
}

func (c *runningCalls) end(at partitionKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.total--
	c.byKey[at]--
}
