package call

import (
	"fmt"
	"time"
)

// Persist says how long a change without outputs may stay unwritten.
type Persist struct {
	everyEvent bool
	interval   time.Duration
}

// EveryEvent writes each change in the next transaction.
func EveryEvent() Persist { return Persist{everyEvent: true, interval: 5 * time.Second} }

// Every writes the changes at an interval. Every(0) is EveryEvent.
func Every(interval time.Duration) Persist {
	if interval == 0 {
		return EveryEvent()
	}
	return Persist{interval: interval}
}

// check validates the policy and replaces the zero value with the default.
func (p *Persist) check() error {
	switch {
	case *p == Persist{}:
		*p = EveryEvent()
	case p.interval < time.Millisecond:
		return fmt.Errorf("Persist: Every(%v): must be at least 1ms", p.interval)
	}
	return nil
}

// ShouldFlush reports whether a change with the given number of new outputs belongs in the next transaction.
// Outputs are never delayed.
func (p Persist) ShouldFlush(outputs int) bool { return p.everyEvent || outputs > 0 }

// Interval returns the longest time for which a change stays unwritten.
func (p Persist) Interval() time.Duration { return p.interval }
