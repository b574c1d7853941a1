package call

import (
	"fmt"
	"time"
)

// Persist says how long a change without outputs may stay unwritten.
type Persist struct {
	every    int
	interval time.Duration
}

// EveryEvent writes each change in the next transaction.
func EveryEvent() Persist { return EveryN(1) }

// EveryN writes a change after n calls of its key, or after 5 s.
func EveryN(n int) Persist { return Persist{every: n, interval: 5 * time.Second} }

// Every writes the changes at an interval.
func Every(interval time.Duration) Persist { return Persist{interval: interval} }

// check validates the policy and replaces the zero value with the default.
func (p *Persist) check() error {
	switch {
	case *p == Persist{}:
		*p = EveryEvent()
	case p.interval != 0 && p.interval < time.Millisecond:
		return fmt.Errorf("Persist: Every(%v): must be at least 1ms", p.interval)
	case p.every < 0:
		return fmt.Errorf("Persist: EveryN(%d): must not be negative", p.every)
	}
	return nil
}

// ShouldFlush reports whether a change with the given numbers of calls and new outputs belongs in
// the next transaction. Outputs are never delayed.
func (p Persist) ShouldFlush(calls, outputs int) bool {
	reachedCount := p.every > 0 && calls >= p.every
	return outputs > 0 || reachedCount
}

// Interval returns the longest time for which a change stays unwritten.
func (p Persist) Interval() time.Duration { return p.interval }
