package engine

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Stepper runs one ownership of a partition on the caller's goroutine and on a simulated clock. It calls the scheduler in place of the
// runner and the driver's loop: it takes one step at a time and commits after each. It is the TestDriver's only contact with the
// engine, and must not be used after an error.
type Stepper struct {
	d         *driver
	recoverer *keystate.Recoverer
	step      *scheduler.ScheduledCall // the running one
}

// NewStepper validates spec and recovers p. The caller may change *now between calls of the stepper.
func NewStepper(spec call.Spec, p partitionapi.Partition, now *time.Time) (*Stepper, error) {
	f, err := New(spec)
	if err != nil {
		return nil, err
	}
	f.clock.Simulated = now

	d, err := f.takeOver(context.Background(), p)
	if err != nil {
		return nil, err
	}
	d.scheduler.EndBacklog() // no event waits while a TestDriver restarts
	d.links.StopThrottling() // no loop would send the announcements that were put off
	return &Stepper{d: d, recoverer: keystate.NewRecoverer(d.store)}, nil
}

// Dispatch queues an event for a later step, and takes ownership of it.
func (s *Stepper) Dispatch(event *kgo.Record) error {
	return s.d.dispatcher.Dispatch([]*kgo.Record{event})
}

// IdleTime returns 0 if an event is queued or a timer is due, and otherwise a time during which no
// timer becomes due.
func (s *Stepper) IdleTime() time.Duration {
	now := s.d.f.clock.Now()
	if s.d.scheduler.Ready(now.UnixMilli()) {
		return 0
	}
	if due := s.d.scheduler.Status().NextWallTimer(); due != timer.Never {
		return max(time.UnixMilli(due).Sub(now), 0)
	}
	return time.Hour
}

// Step folds one event or fires one timer, and commits the result. If a record is rejected, the
// engine rolls the key back and the following steps repeat its work.
func (s *Stepper) Step() error {
	d := s.d
	ctx := context.Background()
	defer d.f.stats.Logger.Flush()                            // stops the logger's timer
	s.step, _ = d.scheduler.Next(d.f.clock.Now().UnixMilli()) // nothing needs a load without a local store
	if s.step != nil {
		s.step.Run(ctx, s)
		if err := d.scheduler.Finish(s.step); err != nil {
			return err
		}
	}
	return d.commitAll(ctx, false)
}

// Pause implements call.Host. Retries do not wait.
func (s *Stepper) Pause(time.Duration) bool { return true }

// AttachEvent gives the running call the waiting event that it has read.
func (s *Stepper) AttachEvent(t *call.Task) { s.d.scheduler.AttachEvent(s.step, t) }

// CatchUp does the work that the driver's loop does in the background: it deletes dropped collections, advances idle
// inputs and announces the time to links. All events must be folded.
func (s *Stepper) CatchUp() error {
	d := s.d
	if d.f.spec.IdleTimeout > 0 {
		d.dispatcher.FinishTimeCheck(d.dispatcher.IdleCheck(d.f.clock.Now()))
	}

	for more := true; more; more = d.cleaner.Len() > 0 {
		t, err := d.scheduler.Collect(d.f.clock.Now())
		if err != nil {
			return err
		}
		c, err := d.prepareCommit(t, true)
		if err != nil {
			return err
		}
		if err := c.run(context.Background()); err != nil {
			return err
		}
	}

	// Under timing.Expiring, timers become due only after a commit.
	d.dispatcher.Expire()
	return nil
}

// NextTimer returns the watermark at which the earliest timer or waiting event is due, or timer.Never.
func (s *Stepper) NextTimer() int64 { return s.d.f.spec.Time.WatermarkAt(s.d.store.Timers.Earliest()) }

func (s *Stepper) EndWait() { s.d.dispatcher.EndWait() }

// Tick runs Spec.Tick and commits the result. The caller must have run all steps, because this tick cannot wait for a replay.
func (s *Stepper) Tick() error {
	defer s.d.f.stats.Logger.Flush()
	pause := s.d.scheduler.PauseForTick()
	pause.Begin()
	defer pause.End()
	return s.d.tick(context.Background(), s.Pause)
}

// Reload replaces a key in memory with its latest snapshot, as a recovery would, so that the key's
// next call decodes the state. The snapshot must not be a tombstone.
func (s *Stepper) Reload(snapshot persistence.Snapshot) error {
	snapshot.Value = bytes.Clone(snapshot.Value) // the decoded state may alias its input

	// Apply drops the key's entries, so they are put back. They need no reload, because written entries are always encoded.
	e := s.d.store.GetBytes(snapshot.Key)
	defer s.d.store.SetCollections(e, s.d.store.CollectionsOf(e))
	return s.recoverer.Apply(snapshot)
}

type DecodedSnapshot struct {
	State  codecs.Pointer
	Timers map[string]time.Time // by the user's name; nil if there are none
	Expiry time.Time            // zero if there is none
}

// Decode returns the content of a snapshot, which must not be a tombstone.
func (s *Stepper) Decode(snapshot persistence.Snapshot) (decoded DecodedSnapshot, err error) {
	e, timers, err := keystate.EntryFromSnapshot(s.d.f.spec.Codec, snapshot)
	if err != nil {
		return decoded, err
	}
	if err := s.d.store.Codec.Decode(string(snapshot.Key), e, true); err != nil {
		return decoded, err
	}
	decoded.State = e.State

	// A key with many timers can keep some in a collection, and not in the snapshot's header.
	if set := s.d.store.CollectionsOf(s.d.store.GetBytes(snapshot.Key)); set.Len(format.TimerCollection) > 0 {
		if timers, err = timer.OverflowOf(entries.Edit("", set, nil), true).All(timers); err != nil {
			return decoded, err
		}
	}

	for _, t := range timers {
		if t.Name == timer.Waiting { // the engine's own timer for a key's waiting events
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

// EndInputs ends the time of all inputs, except those that the flow's own announcements end. All events must be
// committed.
func (s *Stepper) EndInputs() error {
	d := s.d
	ends := make([]int64, len(d.p.Inputs())) // 0 stands for any offset
	for i, in := range d.p.Inputs() {
		if slices.ContainsFunc(d.f.spec.Rekey, func(r call.Rekey) bool { return r.To == in.Topic }) {
			ends[i] = format.Unknown
		}
	}

	d.bounded.endInputs(ends)
	for _, in := range d.p.Inputs() { // commits the declared times
		if err := d.p.Advance(&kgo.Record{Topic: in.Topic, Partition: d.p.ID(), Offset: -1}); err != nil {
			return err
		}
	}
	return nil
}

// ExpectEnd makes call.Key.TimeHasEnded report true, without moving the time.
func (s *Stepper) ExpectEnd() { s.d.dispatcher.End.Reached.Store(true) }

// TicksHaveStopped reports whether the end of time has stopped Spec.Tick.
func (s *Stepper) TicksHaveStopped() bool { return s.d.ticksHaveStopped() }
