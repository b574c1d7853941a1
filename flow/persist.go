package flow

import (
	"fmt"
	"slices"
	"time"
)

// Persist is a policy of when state is written. The zero value is EveryEvent.
type Persist struct {
	every    int
	interval time.Duration
}

// EveryEvent writes a key's state after each of its events. Events that come
// while a transaction is under way go with the next one, in one snapshot for
// each key.
func EveryEvent() Persist { return EveryN(1) }

// EveryN writes a key's state after n of its events. Every 5 s all keys that have
// changed are written, too, since the committed offset waits for each. EveryN(0)
// writes only then.
func EveryN(n int) Persist { return Persist{every: n, interval: 5 * time.Second} }

// Every writes the state of all keys that have changed, each time that the
// interval passes, at least 1 ms; 0 is EveryEvent.
func Every(interval time.Duration) Persist { return Persist{interval: interval} }

func (p *Persist) check() error {
	switch {
	case *p == Persist{}:
		*p = EveryEvent()
	case p.interval != 0 && p.interval < time.Millisecond:
		return fmt.Errorf("Persist: Every(%v): must be at least 1ms", p.interval)
	case p.every < 0 || p.every == 0 && p.interval == 0:
		return fmt.Errorf("Persist: EveryN(%d): must not be negative", p.every)
	}
	return nil
}

// When a change is written is decided here. Its turn comes in two ways: by what it has itself, or
// with all others when the interval has passed, or when too much is kept for them (press). A partition that is given
// up, and a tick, wait for neither.

// shouldFlush reports whether a key's change is to go with the next transaction. Outputs do not wait,
// whatever the policy.
func (p Persist) shouldFlush(folded, outputs int) bool {
	return outputs > 0 || p.every > 0 && folded >= p.every
}

// flushAllChanges makes all due that has changed up to now.
func (d *driver[S]) flushAllChanges() { d.flushUntil = max(d.dispatcher.last.offset, 0) }

// nextTransaction is the next transaction, of all whose turn has come. Where there is nothing, it only passes events.
func (d *driver[S]) nextTransaction() *transaction[S] {
	if d.flushUntil < 0 && d.dispatcher.atInFlightLimit() && d.workers.idle() { // all are dead letters that wait for the offset, and so for other changes
		d.flushAllChanges()
	}
	ready := slices.ContainsFunc(d.workers, func(w *worker[S]) bool { return w.buffer.flushRequested.Load() })
	if !ready && (d.flushUntil < 0 || !d.workers.hasChanges()) {
		return d.offsetOnlyTransaction()
	}
	t := d.collect(selection{d.flushUntil, d.workers.keysPerWorker()}, d.dispatcher.last)
	if !t.more {
		d.flushUntil = -1
	}
	return t
}
