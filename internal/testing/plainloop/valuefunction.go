package plainloop

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file has the random function for named states. The members and the plain loop run it for records and for expiries. Each call
// ends with an output that lists what it has read, or with a dead letter, so the outputs show all committed calls.

// Some keys and IDs are prefixes of others, so that ambiguous state keys would collide.
var (
	valueKeys  = []string{"a", "ab", "b", "c", "d"}
	stateNames = []string{"hold", "order"}
	valueIDs   = []string{"", "b", "c"} // in order

	// deadlineDelays count from the timestamp of a call. The records of a burst are a millisecond apart.
	deadlineDelays = []time.Duration{
		-time.Minute, 0, time.Millisecond, 2 * time.Millisecond, 3 * time.Millisecond, 30 * time.Millisecond,
		300 * time.Millisecond, time.Second, 3 * time.Second, 20 * time.Second, 1000 * time.Hour,
	}
)

// maxRenewals limits the chains of expiries that store new deadlines.
const maxRenewals = 2

// slot names one value of a record key.
type slot struct{ key, state, id string }

func (s slot) String() string { return fmt.Sprintf("%s[%q][%q]", s.state, s.key, s.id) }

func slotsOf(key string) (slots []slot) {
	for _, state := range stateNames {
		for _, id := range valueIDs {
			slots = append(slots, slot{key, state, id})
		}
	}
	return slots
}

// value is the type of all named states. The zero value stands for a missing one.
type value struct {
	Writer   string // identifies the write
	Renewals int    // the number of expiries between a record and the write
}

// expiry is what the function of OnExpiry receives.
type expiry struct {
	slot  slot
	value value
}

// valueWorld is what the function can read and change.
type valueWorld interface {
	get(slot) (value, error)
	all(key, state string) (map[string]value, error) // by ID
	put(slot, value) error
	putUntil(s slot, v value, deadline int64) error
	remove(slot) error
	emit(key, value string) error
	deadLetter(cause string) error // replaces all that the call has written
	pause(time.Duration)
}

// valueFunction runs one call. It draws each step when it gets there, and the draws depend on all that it has read.
type valueFunction struct {
	world  valueWorld
	call   call
	seed   uint64 // of the history
	random *rand.Rand
	seen   []string
}

func callWithValues(seed uint64, c call, w valueWorld) error {
	f := &valueFunction{world: w, call: c, seed: seed}
	if c.expired != nil {
		f.see(*c.expired)
	} else {
		f.see(c.script.id)
	}

	for range f.random.IntN(6) {
		if err := f.step(); err != nil {
			return err
		}
	}

	report := strings.Join(f.seen, ", ")
	if c.expired == nil && f.random.IntN(10) == 0 {
		return w.deadLetter(report)
	}
	return w.emit(c.script.key, report)
}

func (f *valueFunction) see(read any) {
	f.seen = append(f.seen, fmt.Sprint(read))
	f.random = rand.New(rand.NewPCG(f.seed, uint64(mix(0, fmt.Sprint(f.seen)))))
}

func (f *valueFunction) step() error {
	s := faketest.Pick(f.random, slotsOf(f.call.script.key)...)
	return faketest.Pick(f.random, f.get, f.get, f.all, f.put, f.putUntil, f.putUntil, f.putUntil, f.world.remove, f.pause)(s)
}

func (f *valueFunction) get(s slot) error {
	v, err := f.world.get(s)
	f.see(v)
	return err
}

func (f *valueFunction) all(s slot) error {
	values, err := f.world.all(s.key, s.state)
	f.see(values)
	return err
}

func (f *valueFunction) put(s slot) error { return f.world.put(s, f.newValue()) }

// putUntil keeps the old deadline if the call may not set the one that it has drawn.
func (f *valueFunction) putUntil(s slot) error {
	v := f.newValue()
	delay := faketest.Pick(f.random, deadlineDelays...)

	mayNotRenew := f.call.expired != nil && (delay <= 0 || v.Renewals > maxRenewals)
	if !f.call.expires || mayNotRenew {
		return f.world.put(s, v)
	}
	return f.world.putUntil(s, v, f.call.script.timestamp+delay.Milliseconds())
}

func (f *valueFunction) pause(slot) error {
	f.world.pause(faketest.Pick(f.random, time.Millisecond, 20*time.Millisecond, 300*time.Millisecond))
	return nil
}

func (f *valueFunction) newValue() value {
	v := value{Writer: fmt.Sprintf("%d/%x", f.call.script.id, f.random.Uint32())}
	if expired := f.call.expired; expired != nil {
		v.Renewals = expired.value.Renewals + 1
	}
	return v
}
