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
	key     string
	entry   *entry[S]
	change  *change[S] // nil: everything of the key is persisted
	task    *task      // nil: a timer
	timer   string     // its stored name
	clock   int64      // the events' time, or when the timer was due
	seen    int64      // by the key, before a timer
	further marks      // of the key, before
	began   atomic.Int64
	refused *change[S] // brokers have refused what the key was; see refuse
	verdict *verdict   // it was refused before, and is not called

	k        *Key[S]
	was      saved[S]
	version  int    // of the state that was there; 0: nothing
	encoded  []byte // what it left, if that had to be known
	wrote    int    // its version
	attempts int
	err      error
	broken   error // not the user's code's: the flow ends
	away     bool  // another goroutine has taken the worker over
	slotless bool  // its slot is given back
	parked   []task
}

// first is the first event that has no effect yet: its own, or one that is folded again after it.
func (c *call[S]) first() place {
	first := nowhere
	if c.task != nil {
		first = c.task.place
	}
	if c.refused != nil {
		first.lower(c.refused.again())
	}
	return first
}

func (w *worker[S]) newCall(key string, e *entry[S]) *call[S] {
	return w.prepare(new(call[S]), key, e, w.changes.of[e])
}

// prepare makes a call, which may have been another's, one for a key.
func (w *worker[S]) prepare(c *call[S], key string, e *entry[S], ch *change[S]) *call[S] {
	*c = call[S]{key: key, entry: e, change: ch, clock: w.clock, further: w.further[e], version: w.newer[e]}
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

// exited ends the flow, whose worker has lost its goroutine in a step: in its call, or when a state was encoded after.
func (w *worker[S]) exited(c *call[S]) {
	err := fmt.Errorf("flow: encoding state: %w", errExited)
	if c.err == errExited {
		err = w.failed(c)
	}
	w.breaks(err)
	w.fail(err)
	if c.away { // and turn and slot are another's
		return
	}
	<-w.turn
	if !c.slotless {
		<-w.slots
	}
}

// failed is the error of a call that ends the flow.
func (w *worker[S]) failed(c *call[S]) error {
	e := &FoldError{Topic: w.topic, Partition: w.partition, Offset: -1, Key: []byte(c.key), Timer: usersName(c.timer), Attempts: c.attempts, Err: c.err}
	if c.task != nil {
		e.Topic, e.Offset = w.order.inputs[c.task.of.input].Topic, c.task.of.offset
	}
	return e
}

// unlocked calls the user's code.
func (w *worker[S]) unlocked(c *call[S], code func()) {
	c.began.Store(w.stepped)
	w.current = c
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		w.found(c)
		if c.refused != nil {
			c.change = c.refused
		}
		if c.away {
			delete(w.away, c.entry)
		} else {
			w.current = nil
		}
	}()
	unlessExited(code, func() { c.attempts, c.err = 1, errExited })
}

// try calls the user's code for a key, again if it fails and the policy says so. The state
// is as before after a try that failed, whatever it did to it in place, and nothing else
// of the entry is changed.
func (w *worker[S]) try(ctx context.Context, c *call[S], policy Poison, code func(k *Key[S]) error) {
	if w.keeps {
		if c.was, c.broken = w.save(c); c.broken != nil {
			return
		}
	}
	if c.verdict != nil && !c.verdict.doubtful {
		c.attempts, c.err = c.verdict.attempts, c.verdict.why
		return
	}
	doubt := c.verdict
	c.verdict = nil
	pause := func(d time.Duration) (goOn bool) {
		w.mu.Lock()
		slotless := c.away || c.slotless
		w.mu.Unlock()
		if slotless {
			return rest(ctx, w.revoked, d)
		}
		goOn, held := w.slots.rest(ctx, w.revoked, d)
		c.slotless = !held
		return goOn
	}
	c.attempts, c.err = policy.attempt(pause, func() error {
		if c.began.Load() == 0 { // again
			c.began.Store(time.Now().UnixNano())
		}
		defer c.began.Store(0)
		if c.broken = w.decode(c, w.keeps); c.broken != nil {
			return c.broken // retried, but never a dead letter: the event is not at fault
		}
		c.k = w.keyFor(c)
		err := guard(func() error { return code(c.k) })
		if err == nil && w.keeps {
			err = w.encodes(c)
		}
		if err != nil {
			c.undo(w)
		}
		return err
	})
	if c.attempts <= policy.retries {
		c.broken = nil // if decoding failed, a revoke cut the retries short, and the next owner continues
	}
	if doubt != nil && c.err == nil && c.broken == nil && doubt.again(c.k.outputs, c.k.hasEffect() && !c.k.looked()) {
		c.undo(w)
		sure := *doubt
		sure.doubtful = false
		c.verdict, c.attempts, c.err = &sure, sure.attempts, sure.why
	}
}

// encodes encodes what the user's code has left, whose fault it is if that cannot be done.
func (w *worker[S]) encodes(c *call[S]) error {
	if c.k.deleted || !c.k.hasEffect() || c.k.looked() {
		return nil
	}
	return guard(func() (err error) {
		c.encoded, c.wrote, err = encode(w.spec.Codec, c.k.State, c.version)
		return err
	})
}

// size is about that of the key's snapshot after the call.
func (c *call[S]) size() int { return len(c.key) + len(c.encoded) + c.entry.alarm.size() }

// looked reports whether the user's code has left the state as it was, and said so.
func (c *call[S]) looked() bool { return c.err == nil && c.k != nil && c.k.looked() }

// leftState reports whether the state is as it was before the call, for whatever reason.
func (c *call[S]) leftState() bool {
	return c.looked() || c.verdict != nil || c.k != nil && !c.k.hasEffect()
}

func (w *worker[S]) keyFor(c *call[S]) *Key[S] {
	k := &Key[S]{key: c.key, exists: c.entry.exists(), partition: w.partition, raw: w.raw}
	if c.entry.state != nil {
		k.State = *c.entry.state
	}
	if c.task != nil {
		k.input, k.offset = &w.order.inputs[c.task.of.input], c.task.of.offset
	}
	if w.spec.Clock == StreamClock {
		k.now = max(c.clock, 1) // no event has told the time yet
	}
	return k
}

// undo takes back what was done to the state in place.
func (c *call[S]) undo(w *worker[S]) {
	c.encoded = nil
	if w.keeps && !w.plain {
		c.entry.state, c.entry.stored = nil, c.was.stored
	}
}

// save keeps a key as it is.
func (w *worker[S]) save(c *call[S]) (s saved[S], err error) {
	e := c.entry
	s.source, s.further, s.newer, s.timers = e.source, c.further, c.version, e.timers()
	switch ch := c.change; {
	case e.stored != nil:
		s.stored = e.stored
	case e.state == nil:
	case w.plain:
		state := *e.state
		s.plain = &state
	case ch != nil && ch.encoded != nil:
		s.stored = &packed{ch.encoded, ch.version}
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
		s.stored = &packed{data, version}
	}
	return s, nil
}

// decode makes a key's state usable. With keep, the bytes stay as they are.
func (w *worker[S]) decode(c *call[S], keep bool) error {
	e := c.entry
	if e.stored == nil {
		return nil
	}
	data := e.stored.data
	if keep && !w.plain {
		data = bytes.Clone(data) // a codec may make its state of the bytes themselves
	}
	var state S
	err := guard(func() (err error) {
		state, err = w.spec.Codec.Decode(data, e.stored.version)
		return err
	})
	if err != nil {
		return fmt.Errorf("flow: key %q: snapshot of version %d cannot be decoded: %w", c.key, e.stored.version, err)
	}
	c.version = e.stored.version
	e.state, e.stored = &state, nil
	return nil
}

// found remembers that a decoded state is of a newer version than what is written, where it goes back.
func (w *worker[S]) found(c *call[S]) {
	if c.version > w.spec.Codec.Version() && c.entry.state != nil {
		w.newer[c.entry] = c.version
	}
}

// apply makes what the user's code left the key's.
func (w *worker[S]) apply(c *call[S]) {
	e, k := c.entry, c.k
	switch {
	case !k.hasEffect(), k.looked():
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
			timers = with(timers, name, at)
		}
		w.setTimers(c.key, e, timers)
	}
}

// removeState removes the state.
func (w *worker[S]) removeState(c *call[S]) {
	c.entry.state, c.entry.stored, c.encoded, c.version = nil, nil, nil, 0
	w.setTimers(c.key, c.entry, nil)
}

// clone is an event that its fold may change.
func clone(event *kgo.Record) *kgo.Record {
	own := *event
	own.Key, own.Value = slices.Clone(event.Key), slices.Clone(event.Value)
	own.Headers = slices.Clone(event.Headers)
	for i := range own.Headers {
		own.Headers[i].Value = slices.Clone(own.Headers[i].Value)
	}
	return &own
}

// doing says since when the user's code is at something, and at what: now, and of what stands still
// the oldest.
func (w *worker[S]) doing() (now, still piece) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.current != nil {
		now = w.current.piece()
	}
	for _, c := range w.away {
		still = older(still, c.piece())
	}
	return now, still
}

// piece is something that the user's code is at.
type piece struct {
	since int64 // 0: nothing
	what  string
}

func older(a, b piece) piece {
	if a.since == 0 || b.since != 0 && b.since < a.since {
		return b
	}
	return a
}

func (c *call[S]) piece() piece {
	since := c.began.Load()
	switch {
	case since == 0:
		return piece{}
	case c.task == nil:
		return piece{since, fmt.Sprintf("timer %q of key %q", usersName(c.timer), c.key)}
	}
	return piece{since, fmt.Sprintf("folding event %d, key %q", c.task.of.offset, c.key)}
}

// saved is a key as it was before a step.
type saved[S any] struct {
	source  int64
	further marks
	newer   int     // see worker.newer
	plain   *S      // of a state that is a copy by itself
	stored  *packed // of any other
	timers  []timer
}

func (s *saved[S]) exists() bool { return s.plain != nil || s.stored != nil }
