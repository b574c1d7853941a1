package flow

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// call is the user's code at work for a key.
type call[S any] struct {
	key       string
	entry     *entry[S]
	change    *change[S]    // nil: everything of the key is persisted
	task      *task         // nil: a timer
	timer     string        // its stored name
	clock     int64         // the events' time, or when the timer was due
	sourceSum int64         // by the key, before a timer
	secondary sourceOffsets // of the key, before
	startedAt atomic.Int64
	rejected  *change[S]       // brokers have refused what the key was; see refuse
	cause     *deadLetterCause // it was refused before, and is not called

	k              *Key[S]
	before         checkpoint[S]
	version        int    // of the state that was there; 0: nothing
	encoded        []byte // what it left, if that had to be known
	encodedVersion int    // its version
	attempts       int
	err            error
	fatalErr       error // not the user's code's: the flow ends
	detached       bool  // another goroutine has taken the worker over
	slotReleased   bool  // its slot is given back
	parked         []task
}

// first is the first event that has no effect yet: its own, or one that is folded again after it.
func (c *call[S]) first() position {
	first := noPosition
	if c.task != nil {
		first = c.task.position
	}
	if c.rejected != nil {
		first.lower(c.rejected.firstReplayed())
	}
	return first
}

func (w *worker[S]) newCall(key string, e *entry[S]) *call[S] {
	return w.initCall(new(call[S]), key, e, w.changes.pending[e])
}

// initCall makes a call, which may have been another's, one for a key.
func (w *worker[S]) initCall(c *call[S], key string, e *entry[S], ch *change[S]) *call[S] {
	*c = call[S]{key: key, entry: e, change: ch, clock: w.streamTime, secondary: w.secondary[e], version: w.newerVersions[e]}
	return c
}

// errExited is the error of the user's code where it has ended the goroutine that called it.
var errExited = errors.New("it has called runtime.Goexit, as FailNow of a test does")

// unlessExited calls f, and exited if the user's code in it ends the goroutine: nothing can go on then.
func unlessExited(f, exited func()) {
	returned := false
	defer func() {
		if !returned {
			exited()
		}
	}()
	f()
	returned = true
}

// onGoexit ends the flow, whose worker has lost its goroutine in a step: in its call, or when a state was encoded after.
func (w *worker[S]) onGoexit(c *call[S]) {
	err := fmt.Errorf("flow: encoding state: %w", errExited)
	if c.err == errExited {
		err = w.callError(c)
	}
	w.markFailed(err)
	w.fail(err)
	if c.detached { // and turn and slot are another's
		return
	}
	<-w.turn
	if !c.slotReleased {
		<-w.slots
	}
}

// callError is the error of a call that ends the flow.
func (w *worker[S]) callError(c *call[S]) error {
	e := &FoldError{Topic: w.topic, Partition: w.partition, Offset: -1, Key: []byte(c.key), Timer: userTimerName(c.timer), Attempts: c.attempts, Err: c.err}
	if c.task != nil {
		e.Topic, e.Offset = w.sequencer.inputs[c.task.source.input].Topic, c.task.source.offset
	}
	return e
}

// runUnlocked calls the user's code.
func (w *worker[S]) runUnlocked(c *call[S], code func()) {
	c.startedAt.Store(w.stepStart)
	w.current = c
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		w.found(c)
		if c.rejected != nil {
			c.change = c.rejected
		}
		if c.detached {
			delete(w.detachedCalls, c.entry)
		} else {
			w.current = nil
		}
	}()
	unlessExited(code, func() { c.attempts, c.err = 1, errExited })
}

// callWithRetries calls the user's code for a key, again if it fails and the policy says so. The state
// is as before after a try that failed, whatever it did to it in place, and nothing else
// of the entry is changed.
func (w *worker[S]) callWithRetries(ctx context.Context, c *call[S], policy Poison, code func(k *Key[S]) error) {
	if w.rollbackEnabled {
		if c.before, c.fatalErr = w.checkpoint(c); c.fatalErr != nil {
			return
		}
	}
	if c.cause != nil && !c.cause.provisional {
		c.attempts, c.err = c.cause.attempts, c.cause.err
		return
	}
	provisional := c.cause
	c.cause = nil
	pause := func(d time.Duration) (proceed bool) {
		w.mu.Lock()
		slotReleased := c.detached || c.slotReleased
		w.mu.Unlock()
		if slotReleased {
			return sleepUnlessRevoked(ctx, w.revoked, d)
		}
		proceed, held := w.slots.sleep(ctx, w.revoked, d)
		c.slotReleased = !held
		return proceed
	}
	c.attempts, c.err = policy.attempt(pause, func() error {
		if c.startedAt.Load() == 0 { // again
			c.startedAt.Store(time.Now().UnixNano())
		}
		defer c.startedAt.Store(0)
		if c.fatalErr = w.decode(c, w.rollbackEnabled); c.fatalErr != nil {
			return c.fatalErr // retried, but never a dead letter: the event is not at fault
		}
		c.k = w.keyFor(c)
		err := guard(func() error { return code(c.k) })
		if err == nil && w.rollbackEnabled {
			err = w.encodeResult(c)
		}
		if err != nil {
			c.undo(w)
		}
		return err
	})
	if c.attempts <= policy.retries {
		c.fatalErr = nil // if decoding failed, a revoke cut the retries short, and the next owner continues
	}
	if provisional != nil && c.err == nil && c.fatalErr == nil && provisional.recurs(c.k.outputs, c.k.hasEffect() && !c.k.readOnly()) {
		c.undo(w)
		confirmed := *provisional
		confirmed.provisional = false
		c.cause, c.attempts, c.err = &confirmed, confirmed.attempts, confirmed.err
	}
}

// encodeResult encodes what the user's code has left, whose fault it is if that cannot be done.
func (w *worker[S]) encodeResult(c *call[S]) error {
	if c.k.deleted || !c.k.hasEffect() || c.k.readOnly() {
		return nil
	}
	return guard(func() (err error) {
		c.encoded, c.encodedVersion, err = encode(w.spec.Codec, c.k.State, c.version)
		return err
	})
}

// size is about that of the key's snapshot after the call.
func (c *call[S]) size() int { return len(c.key) + len(c.encoded) + c.entry.scheduled.size() }

// readOnly reports whether the user's code has left the state as it was, and said so.
func (c *call[S]) readOnly() bool { return c.err == nil && c.k != nil && c.k.readOnly() }

// stateUnchanged reports whether the state is as it was before the call, for whatever reason.
func (c *call[S]) stateUnchanged() bool {
	return c.readOnly() || c.cause != nil || c.k != nil && !c.k.hasEffect()
}

func (w *worker[S]) keyFor(c *call[S]) *Key[S] {
	k := &Key[S]{key: c.key, exists: c.entry.exists(), partition: w.partition, stateIsBytes: w.stateIsBytes}
	if c.entry.state != nil {
		k.State = *c.entry.state
	}
	if c.task != nil {
		k.input, k.offset = &w.sequencer.inputs[c.task.source.input], c.task.source.offset
	}
	if w.spec.Clock == StreamClock {
		k.now = max(c.clock, 1) // no event has told the time yet
	}
	return k
}

// undo takes back what was done to the state in place.
func (c *call[S]) undo(w *worker[S]) {
	c.encoded = nil
	if w.rollbackEnabled && !w.shallowCopySafe {
		c.entry.state, c.entry.encoded = nil, c.before.encoded
	}
}

// checkpoint keeps a key as it is.
func (w *worker[S]) checkpoint(c *call[S]) (s checkpoint[S], err error) {
	e := c.entry
	s.source, s.secondary, s.newerVersion, s.timers = e.source, c.secondary, c.version, e.timers()
	switch ch := c.change; {
	case e.encoded != nil:
		s.encoded = e.encoded
	case e.state == nil:
	case w.shallowCopySafe:
		state := *e.state
		s.state = &state
	case ch != nil && ch.encoded != nil:
		s.encoded = &encodedState{ch.encoded, ch.version}
	default:
		var data []byte
		var version int
		err := guard(func() (err error) {
			data, version, err = encode(w.spec.Codec, *e.state, c.version)
			return err
		})
		if err != nil {
			return s, fmt.Errorf("flow: key %q: state cannot be encoded: %w", c.key, err)
		}
		s.encoded = &encodedState{data, version}
	}
	return s, nil
}

// decode makes a key's state usable. With keep, the bytes stay as they are.
func (w *worker[S]) decode(c *call[S], keep bool) error {
	e := c.entry
	if e.encoded == nil {
		return nil
	}
	data := e.encoded.data
	if keep && !w.shallowCopySafe {
		data = bytes.Clone(data) // a codec may make its state of the bytes themselves
	}
	var state S
	err := guard(func() (err error) {
		state, err = w.spec.Codec.Decode(data, e.encoded.version)
		return err
	})
	if err != nil {
		return fmt.Errorf("flow: key %q: snapshot of version %d cannot be decoded: %w", c.key, e.encoded.version, err)
	}
	c.version = e.encoded.version
	e.state, e.encoded = &state, nil
	return nil
}

// found remembers that a decoded state is of a newer version than what is written, where it goes back.
func (w *worker[S]) found(c *call[S]) {
	if c.version > w.spec.Codec.Version() && c.entry.state != nil {
		w.newerVersions[c.entry] = c.version
	}
}

// apply makes what the user's code left the key's.
func (w *worker[S]) apply(c *call[S]) {
	e, k := c.entry, c.k
	switch {
	case !k.hasEffect(), k.readOnly():
		return
	case k.deleted:
		w.removeState(c)
		return
	}
	if e.state == nil {
		e.state = new(S)
	}
	*e.state = k.State
	if len(k.timers) > 0 {
		timers := e.timers()
		for name, at := range k.timers {
			timers = withTimer(timers, name, at)
		}
		w.setTimers(c.key, e, timers)
	}
}

// removeState removes the state.
func (w *worker[S]) removeState(c *call[S]) {
	c.entry.state, c.entry.encoded, c.encoded, c.version = nil, nil, nil, 0
	w.setTimers(c.key, c.entry, nil)
}

// cloneRecord is an event that its fold may change.
func cloneRecord(event *kgo.Record) *kgo.Record {
	own := *event
	own.Key, own.Value = slices.Clone(event.Key), slices.Clone(event.Value)
	own.Headers = slices.Clone(event.Headers)
	for i := range own.Headers {
		own.Headers[i].Value = slices.Clone(own.Headers[i].Value)
	}
	return &own
}

// activities says since when the user's code is at something, and at what: now, and of what stands still
// the oldest.
func (w *worker[S]) activities() (running, stuck activity) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.current != nil {
		running = w.current.activity()
	}
	for _, c := range w.detachedCalls {
		stuck = older(stuck, c.activity())
	}
	return running, stuck
}

// activity is something that the user's code is at.
type activity struct {
	since       int64 // 0: nothing
	description string
}

func older(a, b activity) activity {
	if a.since == 0 || b.since != 0 && b.since < a.since {
		return b
	}
	return a
}

func (c *call[S]) activity() activity {
	since := c.startedAt.Load()
	switch {
	case since == 0:
		return activity{}
	case c.task == nil:
		return activity{since, fmt.Sprintf("timer %q of key %q", userTimerName(c.timer), c.key)}
	}
	return activity{since, fmt.Sprintf("folding event %d, key %q", c.task.source.offset, c.key)}
}

// checkpoint is a key as it was before a step.
type checkpoint[S any] struct {
	source       int64
	secondary    sourceOffsets
	newerVersion int           // see worker.newer
	state        *S            // of a state that is a copy by itself
	encoded      *encodedState // of any other
	timers       []timer
}

func (s *checkpoint[S]) exists() bool { return s.state != nil || s.encoded != nil }
