package flow

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/wait"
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
	return w.initCall(new(call[S]), key, e, w.buffer.get(e))
}

// initCall makes a call, which may have been another's, one for a key.
func (w *worker[S]) initCall(c *call[S], key string, e *entry[S], ch *change[S]) *call[S] {
	*c = call[S]{key: key, entry: e, change: ch, clock: w.inbox.streamTime, secondary: w.store.secondaryOffsets(e), version: w.store.newerVersion(e)}
	return c
}

// onGoexit ends the flow, whose worker has lost its goroutine in a step: in its call, or when a state was encoded after.
func (w *worker[S]) onGoexit(c *call[S]) {
	err := fmt.Errorf("flow: encoding state: %w", wait.ErrExited)
	if c.err == wait.ErrExited {
		err = w.callError(c)
	}
	w.markFailed(err)
	w.fail(err)
	if c.detached { // and turn and slot are another's
		return
	}
	w.exec.release(c)
}

// runUnlocked calls the user's code.
func (w *worker[S]) runUnlocked(c *call[S], code func()) {
	w.exec.begin(c)
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		if c.version > w.spec.Codec.Version() && c.entry.state != nil {
			w.store.setNewerVersion(c.entry, c.version) // decoding dropped the version from the entry
		}
		if c.rejected != nil {
			c.change = c.rejected
		}
		w.exec.end(c)
	}()
	wait.UnlessExited(code, func() { c.attempts, c.err = 1, wait.ErrExited })
}

// callWithRetries calls the user's code for a key, again if it fails and the policy says so. The state
// is as before after a try that failed, whatever it did to it in place, and nothing else
// of the entry is changed.
func (w *worker[S]) callWithRetries(ctx context.Context, c *call[S], policy Poison, code func(k *Key[S]) error) {
	if w.rollbackEnabled {
		if c.before, c.fatalErr = w.codec.checkpoint(c); c.fatalErr != nil {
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
		proceed, held := w.exec.slots.sleep(ctx, w.revoked, d)
		c.slotReleased = !held
		return proceed
	}
	c.attempts, c.err = policy.attempt(pause, func() error {
		if c.startedAt.Load() == 0 { // again
			c.startedAt.Store(time.Now().UnixNano())
		}
		defer c.startedAt.Store(0)
		if c.fatalErr = w.codec.decode(c, w.rollbackEnabled); c.fatalErr != nil {
			return c.fatalErr // retried, but never a dead letter: the event is not at fault
		}
		c.k = w.keyFor(c)
		err := guard(func() error { return code(c.k) })
		if err == nil && w.rollbackEnabled {
			err = w.codec.encodeResult(c)
		}
		if err != nil {
			w.undoAttempt(c)
		}
		return err
	})
	if c.attempts <= policy.retries {
		c.fatalErr = nil // if decoding failed, a revoke cut the retries short, and the next owner continues
	}
	if provisional != nil && c.err == nil && c.fatalErr == nil && provisional.recurs(c.k.outputs, c.k.hasEffect() && !c.k.readOnly()) {
		w.undoAttempt(c)
		confirmed := *provisional
		confirmed.provisional = false
		c.cause, c.attempts, c.err = &confirmed, confirmed.attempts, confirmed.err
	}
}

// size is about that of the key's snapshot after the call.
func (c *call[S]) size() int { return len(c.key) + len(c.encoded) + c.entry.scheduled.size() }

// readOnly reports whether the user's code has left the state as it was, and said so.
func (c *call[S]) readOnly() bool { return c.err == nil && c.k != nil && c.k.readOnly() }

// stateUnchanged reports whether the state is as it was before the call, for whatever reason.
func (c *call[S]) stateUnchanged() bool {
	return c.readOnly() || c.cause != nil || c.k != nil && !c.k.hasEffect()
}

// undo takes back what was done to the state in place.
func (w *worker[S]) undoAttempt(c *call[S]) {
	c.encoded = nil
	if w.rollbackEnabled && !w.codec.shallowCopySafe {
		c.entry.state, c.entry.encoded = nil, c.before.encoded
	}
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
