package engine

import (
	"bytes"
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/format"
)

// Stepper runs one ownership of a partition on the caller's goroutine and on a simulated clock. It
// replaces only the scheduling, that is, driver.run and worker.run: it takes one step at a time and
// commits after each. It is the TestDriver's only contact with the engine, and must not be used after
// an error.
type Stepper struct {
	d        *driver
	w        *worker // the only worker, so that the order of steps is deterministic
	restorer *restorer
}

// NewStepper validates spec and recovers p. The caller may change *now between calls of the stepper.
func NewStepper(spec Spec, p partition, now *time.Time) (*Stepper, error) {
	f, err := New(spec)
	if err != nil {
		return nil, err
	}
	f.clock.simulated, f.spec.Workers = now, 1
	f.spec.Poison.backoff, f.spec.TimerPoison.backoff = 0, 0
	d, err := f.restore(context.Background(), p)
	if err != nil {
		return nil, err
	}
	if d.links != nil {
		d.links.unpaced = true
	}
	return &Stepper{d: d, w: d.workers[0], restorer: d.newRestorer()}, nil
}

// Dispatch queues an event for a later step, and takes ownership of it.
func (s *Stepper) Dispatch(event *kgo.Record) { s.d.dispatcher.dispatch([]*kgo.Record{event}) }

// IdleTime returns 0 if an event is queued or a timer is due, and otherwise a time during which no
// timer becomes due.
func (s *Stepper) IdleTime() time.Duration { return s.w.idleTime() }

// Step folds one event or fires one timer, and commits the result. If a record is rejected, the
// engine rolls the key back and the following steps repeat its work.
func (s *Stepper) Step() error {
	defer s.d.f.logger.flush() // stops the logger's timer
	if err := s.d.dispatcher.err; err != nil {
		return err
	}
	ctx := context.Background()
	if _, err := s.w.burst(ctx, 0); err != nil {
		return err
	}
	return s.d.commitNow(ctx, s.d.collect(selectAll, s.d.dispatcher.last))
}

// CatchUp does the work that the driver's loop does in the background: it deletes dropped collections, advances idle
// inputs and announces the time to links. All events must be folded.
func (s *Stepper) CatchUp() error {
	d := s.d
	if d.dispatcher.err != nil {
		return d.dispatcher.err
	}
	if d.f.spec.IdleTimeout > 0 {
		d.advanceIdle(d.quietInputs(d.f.clock.now()))
	}
	for more := true; more; more = d.cleaner.Len() > 0 {
		if err := d.commitNow(context.Background(), d.nextTransaction()); err != nil {
			return err
		}
	}
	return nil
}

// Tick runs Spec.Tick and commits the result.
func (s *Stepper) Tick() error {
	defer s.d.f.logger.flush()
	ctx := context.Background()
	s.d.workers.pause(ctx)
	return s.d.tick(ctx, s.d.dispatcher.last)
}

// Reload replaces a key in memory with its latest snapshot, as a recovery would, so that the key's
// next call decodes the state. The snapshot must not be a tombstone.
func (s *Stepper) Reload(snapshot persistence.Snapshot) error {
	snapshot.Value = bytes.Clone(snapshot.Value) // the decoded state may alias its input
	e := s.w.store.getBytes(snapshot.Key)
	defer s.w.store.setCollections(e, s.w.store.collectionsOf(e)) // entries are always encoded
	return s.restorer.apply(snapshot)
}

// DecodedSnapshot is the content of a snapshot.
type DecodedSnapshot struct {
	State  codecs.Pointer
	Timers map[string]time.Time // by the user's name; nil if there are none
	Expiry time.Time            // zero if there is none
}

// Decode returns the content of a snapshot, which must not be a tombstone.
func (s *Stepper) Decode(snapshot persistence.Snapshot) (decoded DecodedSnapshot, err error) {
	e, timers, err := entryFromSnapshot(s.w.spec.Codec, snapshot)
	if err != nil {
		return decoded, err
	}
	if err := s.w.codec.decode(&call{key: string(snapshot.Key), entry: e}, true); err != nil {
		return decoded, err
	}
	decoded.State = e.state
	if set := s.w.store.collectionsOf(s.w.store.getBytes(snapshot.Key)); set.Len(format.TimerCollection) > 0 {
		if timers, err = timer.OverflowOf(entries.Edit("", set, nil), true).All(timers); err != nil {
			return decoded, err
		}
	}
	for _, t := range timers {
		if t.Name == timer.Waiting {
			continue
		}
		if t.Name == timer.Expiry {
			decoded.Expiry = time.UnixMilli(t.At)
			continue
		}
		if decoded.Timers == nil {
			decoded.Timers = make(map[string]time.Time)
		}
		decoded.Timers[timer.UserName(t.Name)] = time.UnixMilli(t.At)
	}
	return decoded, nil
}
