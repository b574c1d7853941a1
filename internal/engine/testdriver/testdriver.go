// Package testdriver implements flow.TestDriver, which documents the behavior that users see. It runs the engine one
// step at a time, on an in-memory partition and a simulated clock.
//
// The subfolders have the in-memory partition that replaces Kafka.
package testdriver

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/testdriver/memlog"
	"github.com/kafkafence/persistence/internal/format"
)

// Config has the fields of flow.TestConfig, and one for a job's steps.
type Config struct {
	Inputs                []string
	Start                 time.Time
	DefaultProduceTopic   string
	ProducerBatchMaxBytes int32

	// AwaitingInputs have events that wait for the rows of the other inputs, so they are folded last. A module needs
	// extension.Settings.Barrier for that.
	AwaitingInputs []string
}

// Driver is a flow.TestDriver without its state type. It is not safe for concurrent use.
type Driver struct {
	// Log holds the topics and the committed offsets.
	Log *memlog.Log
	// Keys holds the committed keys that have a state. Callers must not modify it.
	Keys map[string]engine.DecodedSnapshot
	// MaxSteps is maxFollowUpSteps, except in tests of that limit.
	MaxSteps int

	newSpec  func() call.Spec // returns a copy for each engine, which takes ownership of it
	spec     call.Spec        // of the current engine
	awaiting []string         // see Config.AwaitingInputs
	now      time.Time
	nextTick time.Time

	partition *memlog.Partition // the current ownership
	engine    *engine.Stepper
	err       error               // the error that stopped the engine
	stored    map[string]struct{} // the record keys of all committed states and entries
	ended     bool                // EndInput was called
}

// New returns a driver with no state. It calls newSpec for each ownership. If config names no inputs, they are
// the topics in the spec's Folds and Rekey, or else a single topic named "input".
func New(newSpec func() call.Spec, config Config) (*Driver, error) {
	spec := newSpec()
	inputs := config.Inputs
	if len(inputs) == 0 {
		inputs = slices.Sorted(maps.Keys(spec.Folds))
		for _, r := range spec.Rekey {
			inputs = append(inputs, r.From)
			if spec.Fold != nil {
				inputs = append(inputs, r.To)
			}
		}
	}
	if len(inputs) == 0 {
		inputs = []string{"input"}
	}

	start := config.Start
	if start.IsZero() {
		start = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)
	}
	if start.UnixMilli() <= 0 {
		return nil, fmt.Errorf("flow: invalid TestConfig: Start %v: must be after the Unix epoch", start)
	}

	log, err := memlog.New(inputs, config.DefaultProduceTopic, config.ProducerBatchMaxBytes)
	if err != nil {
		return nil, fmt.Errorf("flow: invalid TestConfig: %w", err)
	}
	return startOn(log, newSpec, config.AwaitingInputs, start.Local())
}

// Upgrade returns a driver that runs another spec on a copy of d's topics, offsets and clock.
func (d *Driver) Upgrade(newSpec func() call.Spec) (*Driver, error) {
	return startOn(d.Log.Clone(), newSpec, d.awaiting, d.now)
}

func startOn(log *memlog.Log, newSpec func() call.Spec, awaiting []string, now time.Time) (*Driver, error) {
	d := &Driver{Log: log, MaxSteps: maxFollowUpSteps, newSpec: newSpec, awaiting: awaiting, now: now}
	if err := d.Restart(); err != nil {
		return nil, err
	}
	return d, nil
}

func (d *Driver) Now() time.Time { return d.now }

// NextTimer returns the watermark at which the earliest timer or waiting event is due, or timer.Never.
func (d *Driver) NextTimer() int64 { return d.engine.NextTimer() }

// Send appends events to their inputs, and folds them.
func (d *Driver) Send(events ...*kgo.Record) error {
	if d.err != nil {
		return d.err
	}
	if d.ended {
		return fmt.Errorf("flow: TestDriver.Send: %w", errInputEnded)
	}
	if err := d.Log.Produce(d.now, d.rowsFirst(events)); err != nil {
		return fmt.Errorf("flow: TestDriver.Send: %w", err)
	}
	d.err = d.runUntilIdle()

	if d.err == nil && d.spec.Time.EndsOnWallClock() { // no further event can come before the caller looks at the results
		d.engine.EndWait()
		d.err = d.runUntilIdle()
	}
	return d.err
}

// rowsFirst puts the events of Config.AwaitingInputs after the others, as a barrier would.
func (d *Driver) rowsFirst(events []*kgo.Record) []*kgo.Record {
	var first, last []*kgo.Record
	for _, e := range events {
		if e != nil && slices.Contains(d.awaiting, e.Topic) {
			last = append(last, e)
		} else {
			first = append(first, e)
		}
	}
	return append(first, last...)
}

// Advance moves the simulated clock, and runs the timers and ticks on the way.
func (d *Driver) Advance(by time.Duration) error {
	if by < 0 {
		return fmt.Errorf("flow: TestDriver.Advance(%v): the duration must not be negative", by)
	}
	if d.ended && d.err == nil { // a stopped driver keeps returning its own error
		return fmt.Errorf("flow: TestDriver.Advance: %w", errInputEnded)
	}

	// The clock stops at each timer and tick, so that they run at their own times.
	for end := d.now.Add(by); d.err == nil && d.now.Before(end); {
		wait := min(end.Sub(d.now), d.engine.IdleTime())
		if d.spec.Tick != nil {
			wait = min(wait, d.nextTick.Sub(d.now))
		}

		d.now = d.now.Add(wait)
		d.err = d.runUntilIdle()
		if d.err == nil && d.spec.Tick != nil && d.now.Equal(d.nextTick) {
			d.err = d.tick()
		}
	}
	return d.err
}

// EndInput ends all inputs as a bounded run does.
func (d *Driver) EndInput() error {
	if d.err != nil {
		return d.err
	}
	d.ended = true
	d.err = d.engine.EndInputs()
	if d.err == nil {
		d.err = d.runUntilIdle()
	}
	return d.err
}

// ExpectEnd makes the calls before EndInput see that time has ended; see call.Key.TimeHasEnded.
func (d *Driver) ExpectEnd() { d.engine.ExpectEnd() }

var errInputEnded = errors.New("the input has ended; create a new driver")

// Restart begins a new ownership.
func (d *Driver) Restart() error {
	d.err = d.restart()
	return d.err
}

// Replay resets the committed offsets to the beginning and restarts, so that every event is redelivered.
func (d *Driver) Replay() error {
	d.Log.Rewind()
	return d.Restart()
}

// restart replaces the engine with a new one that recovers from the committed snapshots, as after a takeover.
// It then processes the uncommitted events and the due timers.
func (d *Driver) restart() (err error) {
	d.spec = d.newSpec()
	d.partition = d.Log.Open(&d.now)
	d.nextTick = d.now.Add(d.spec.TickEvery)
	d.engine, err = engine.NewStepper(d.spec, d.partition, &d.now)
	if err != nil {
		return err
	}

	d.Keys = make(map[string]engine.DecodedSnapshot)
	d.stored = make(map[string]struct{})
	if err := d.load(d.Log.Snapshots()); err != nil {
		return err
	}
	return d.runUntilIdle()
}

// maxFollowUpSteps limits the timer calls and fed-back outputs that one event or one instant may cause,
// beyond one per stored key or entry. Without it, a cycle would hang the test.
const maxFollowUpSteps = 100_000

// stepBudget tells a cycle from a long but finite sequence of steps.
type stepBudget struct {
	remaining int
	// A step that shrinks the stored data is free, but only as often as the data at its largest allows.
	largest, freeSteps int
}

// spend counts a step that changed the number of stored records from before to after, and reports whether the
// budget allowed it.
func (b *stepBudget) spend(before, after int) bool {
	b.largest = max(b.largest, before)
	if after < before && b.freeSteps < b.largest {
		b.freeSteps++
	} else {
		b.remaining--
	}
	return b.remaining >= 0
}

// runUntilIdle folds the undelivered events and fires the due timers, until none is left. It fails if they use up
// their budget of steps, because a cycle would otherwise hang the test.
func (d *Driver) runUntilIdle() error {
	sent := d.partition.Undelivered() // the events after these are outputs to an input topic
	budget := stepBudget{remaining: d.MaxSteps + len(d.stored)}
	for {
		// CatchUp requires that all events are folded. It can make timers due, so IdleTime is read again after it.
		if d.partition.Undelivered() == 0 && d.engine.IdleTime() > 0 {
			if err := d.engine.CatchUp(); err != nil {
				return err
			}
		}

		if d.engine.IdleTime() > 0 {
			event := d.partition.Next()
			if event == nil {
				return nil
			}

			sent--
			if sent >= 0 { // a fed-back output gets no new budget, or a cycle would never use it up
				budget = stepBudget{remaining: d.MaxSteps + len(d.stored)}
			}
			if err := d.engine.Dispatch(event); err != nil {
				return err
			}
		}

		before := len(d.stored)
		if err := cmp.Or(d.engine.Step(), d.load(d.partition.TakeWritten())); err != nil {
			return err
		}
		if !budget.spend(before, len(d.stored)) {
			return fmt.Errorf("flow: TestDriver: still busy after %d steps at %v; look for a timer that keeps setting itself to a time that is already due (with WatermarkClock, after a long gap between timestamps), or for a cycle of outputs to an input topic", d.MaxSteps, d.now)
		}
	}
}

// tick runs the tick that is due, and the timers and events that it causes.
func (d *Driver) tick() error {
	d.nextTick = d.now.Add(d.spec.TickEvery)
	if d.engine.TicksHaveStopped() {
		return nil
	}
	if err := cmp.Or(d.engine.Tick(), d.load(d.partition.TakeWritten())); err != nil {
		return err
	}
	return d.runUntilIdle()
}

// load makes committed snapshots, at most one per key, the source of both the engine's states and
// those that the test reads. Data that a codec drops is then lost at once, and not only after a restart.
func (d *Driver) load(snapshots []persistence.Snapshot) error {
	for _, s := range snapshots {
		delete(d.Keys, string(s.Key)) // it is added again below if it still has a state
		if s.Value == nil {
			delete(d.stored, string(s.Key))
		} else {
			d.stored[string(s.Key)] = struct{}{}
		}

		// Tombstones, keys that have only waiting events, and the records of collections have no state to decode.
		isState := format.HasState(s.Value, s.Headers) && format.KindOf(s.Headers) == format.KindSnapshot
		if !isState {
			continue
		}

		// The test and the engine each decode their own copy, so that neither sees the other's changes.
		decoded, err := d.engine.Decode(s)
		if err != nil {
			return err
		}
		d.Keys[string(s.Key)] = decoded
		if err := d.engine.Reload(s); err != nil {
			return err
		}
	}
	return nil
}
