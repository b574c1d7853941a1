package flow

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Tick is one call of Spec.Tick. It must not be used after the call, nor by other
// goroutines.
type Tick[S any] struct {
	d       *driver[S]
	outputs []*kgo.Record
	changed bool
}

// Partition is the partition's number.
func (t *Tick[S]) Partition() int32 { return t.d.p.ID() }

// Each calls visit with each key of the partition that has a state, in no
// particular order, and returns its first error. Visit is like a fold: the key's
// state is written unless it says Skip, and is as before if it fails. States that
// were recovered and not needed since are decoded for it.
func (t *Tick[S]) Each(visit func(k *Key[S]) error) error {
	for _, w := range t.d.workers {
		for key, e := range w.keys {
			if !e.exists() {
				continue
			}
			changed, err := w.visit(key, e, visit)
			if err != nil {
				return err
			}
			t.changed = t.changed || changed
		}
	}
	return nil
}

// Emit sends records to any topics, in the transaction that commits what the tick
// changed. The records belong to the flow from then on.
func (t *Tick[S]) Emit(records ...*kgo.Record) {
	t.outputs = append(t.outputs, records...)
	t.changed = t.changed || len(records) > 0
}

// visit is a step of a tick. The worker stands still.
func (w *worker[S]) visit(key string, e *entry[S], visit func(k *Key[S]) error) (changed bool, err error) {
	w.mu.Lock()
	c := w.newCall(key, e)
	w.mu.Unlock()
	if c.was, err = w.save(c); err != nil {
		return false, err
	}
	asBefore := false
	recovered := e.stored != nil
	defer func() {
		if !asBefore && !w.plain || recovered && !changed { // whatever it did to the state in place
			e.state, e.stored = nil, c.was.stored
		}
	}()
	if err = w.decode(c, true); err != nil {
		return false, err
	}
	c.k = w.keyFor(c)
	if err = visit(c.k); err != nil {
		return false, err
	}
	if w.revocable {
		if err = w.encodes(c); err != nil {
			return false, fmt.Errorf("the state of key %q cannot be encoded: %w", key, err)
		}
	}
	asBefore = true
	if !c.k.hasEffect() {
		return false, nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	c.change = w.changes.of[e] // a visit may have visited it itself
	w.apply(c)
	w.change(c, nowhere, c.k.outputs)
	return true, nil
}

// pause stops all workers between two steps, and reports whether it has. One that is at
// something slow is waited for without the others.
func (d *driver[S]) pause(ctx context.Context) bool {
	for patience := 10 * time.Millisecond; ; patience *= 2 {
		slow := d.stop(ctx, patience)
		switch {
		case ctx.Err() != nil:
			return false
		case slow == nil:
			return true
		}
		select {
		case slow.turn <- struct{}{}:
			<-slow.turn
		case <-ctx.Done():
			return false
		}
		if slow.standsStill() {
			select {
			case <-time.After(min(patience, time.Second)):
			case <-ctx.Done():
				return false
			}
		}
	}
}

// stop takes all workers' turns, or none, and returns the one that it has waited for in vain.
func (d *driver[S]) stop(ctx context.Context, patience time.Duration) (slow *worker[S]) {
	enough := time.NewTimer(patience)
	defer enough.Stop()
	for i, w := range d.workers {
		select {
		case w.turn <- struct{}{}:
			if !w.standsStill() {
				continue
			}
			<-w.turn
		case <-enough.C:
		case <-ctx.Done():
		}
		for _, w := range d.workers[:i] {
			<-w.turn
		}
		return w
	}
	return nil
}

// standsStill reports whether a key waits for a call that does not return.
func (w *worker[S]) standsStill() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.away) > 0
}

// resume has the workers go on after a pause.
func (d *driver[S]) resume() {
	for _, w := range d.workers {
		<-w.turn
		poke(w.wake) // it may have timers now
	}
}

// tick calls Spec.Tick while all workers stand still, and commits what it changed before they
// go on. What brokers may refuse of the events before is committed first, so that nothing
// but the tick is at fault if they refuse the rest.
func (d *driver[S]) tick(ctx context.Context, last place) error {
	defer d.resume()
	for _, w := range d.workers {
		w.holdQuestions(true)
		defer w.holdQuestions(false)
	}
	poison := d.f.spec.TimerPoison
	for _, w := range d.workers {
		w.hurryRisky()
	}
	for more := true; more || poison.goesOn() && d.changed(); {
		want := wanted{-1, math.MaxInt}
		if poison.goesOn() {
			want = everything
		}
		t := d.collect(want, last)
		if err := d.commitNow(ctx, t); err != nil {
			return err
		}
		more = t.more
	}
	var broken error // not the tick's fault
	pause := func(wait time.Duration) bool { return rest(ctx, d.p.Revoked(), wait) }
	attempts, err := poison.attempt(pause, func() (err error) {
		err, broken = d.tickOnce(ctx, last)
		return err
	})
	v := &verdict{why: err, attempts: attempts}
	switch {
	case err == nil || broken != nil:
		return broken
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case attempts <= poison.retries:
		return nil // revoked; the next owner's tick does it
	case poison.topic == "":
		return d.tickFailed(v)
	}
	t := d.collect(everything, last)
	t.outputs, t.atomic, t.dead = []*kgo.Record{poison.letter(d.workers[0].origin(), nil, v)}, true, d.tickFailed(v)
	return d.commitNow(ctx, t)
}

func (d *driver[S]) tickFailed(v *verdict) *FoldError {
	return &FoldError{Topic: d.p.Topic(), Partition: d.p.ID(), Offset: -1, Attempts: v.attempts, Err: v.why}
}

// tickOnce calls it, and undoes what it changed if it fails and the policy goes on.
func (d *driver[S]) tickOnce(ctx context.Context, last place) (fault, broken error) {
	goesOn := d.f.spec.TimerPoison.goesOn()
	for _, w := range d.workers {
		w.revocable = goesOn
	}
	tick := &Tick[S]{d: d}
	d.ticking.Store(time.Now().UnixNano())
	fault = guard(func() error {
		defer d.ticking.Store(0)
		return d.f.spec.Tick(ctx, tick)
	})
	var t *transaction[S]
	if fault == nil && tick.changed {
		t = d.collect(everything, last)
		t.outputs, t.atomic = tick.outputs, true
		broken = d.commitNow(ctx, t)
		var refused *persistence.RefusedError
		if errors.As(broken, &refused) {
			fault, broken = refused, nil
		}
	}
	if fault != nil && goesOn {
		if t != nil {
			d.loose = append(d.loose, t.loose...)
			for _, p := range t.parts {
				if _, broken = p.worker.refuse(p.change, nil); broken != nil {
					return nil, broken
				}
			}
		}
		for _, w := range d.workers {
			w.undo()
			w.settle(nil, 0)
		}
	}
	for _, w := range d.workers {
		w.revocable = false
	}
	return fault, broken
}

// undo takes back all changes, which are a tick's.
func (w *worker[S]) undo() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, ch := range w.changes.of {
		w.revert(ch)
	}
}

// checkTick finds the faults of a specification's tick.
func (s *Spec[S]) checkTick() error {
	switch {
	case s.Tick == nil && s.TickEvery != 0:
		return errors.New("TickEvery: requires Tick")
	case s.Tick != nil && s.TickEvery < time.Millisecond:
		return fmt.Errorf("TickEvery %v: must be at least 1ms when Tick is set", s.TickEvery)
	}
	return nil
}
