package engine

import (
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/usercode"
	"github.com/kafkafence/persistence/internal/wait"
)

func (w *worker) newCall(key string, e *entry) *call {
	return w.initCall(new(call), key, e, w.buffer.get(e))
}

// initCall resets c for a call on the given key.
func (w *worker) initCall(c *call, key string, e *entry, ch *change) *call {
	attempt := c.attempt
	c.release()
	c.attempt, c.key, c.entry, c.change, c.clock = attempt, key, e, ch, w.inbox.streamTime
	c.secondary, c.version = w.store.secondaryOffsets(e), w.store.newerVersion(e)
	c.scope.config, c.scope.key, c.scope.collections = &w.scope, key, w.store.collectionsOf(e)
	return c
}

// runUnlocked marks the key as busy and runs code without w.mu. It reacquires the lock even after
// runtime.Goexit.
func (w *worker) runUnlocked(c *call, code func()) {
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
	wait.OnGoexit(code, func() { c.attempts, c.err = 1, wait.ErrExited })
}

// callWithRetries runs user code, retries it as the policy allows, and stores the outcome in c. If
// rollback is enabled, a failed attempt's in-place changes to the state are undone. The entry's
// timers and source offsets are not touched. It runs without w.mu.
func (w *worker) callWithRetries(ctx context.Context, c *call, policy *ErrorPolicy, code func(k *Key) error) {
	w.runAttempts(ctx, c, policy, code)
	w.countOutcome(ctx, c, policy)
}

func (w *worker) runAttempts(ctx context.Context, c *call, policy *ErrorPolicy, code func(k *Key) error) {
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
	if policy.topic != "" {
		c.partPolicy = partPolicy{retrier: w, waits: w.waits, policy: policy, ctx: ctx}
		if provisional != nil {
			c.partPolicy.rejected = provisional.parts
		}
	}
	pause := func(d time.Duration) bool { return !c.partPolicy.revoked && w.pauseCall(ctx, c, d) }
	c.attempts, c.err = policy.attempt(w.waits, pause, w.onTransient, func() error {
		if c.startedAt.Load().IsZero() { // this is a retry
			c.startedAt.Store(time.Now())
		}
		defer c.startedAt.Store(time.Time{})
		if c.fatalErr = w.codec.decode(c, w.rollbackEnabled); c.fatalErr != nil {
			return c.fatalErr // retried, but never a dead letter: the event is not at fault
		}
		c.k = w.keyFor(c)
		err := usercode.Guard(func() error { return code(c.k) })
		if c.scope.err != nil {
			if err = c.scope.err; endsTheFlow(err) {
				c.fatalErr = err
			}
		}
		if err == nil && w.rollbackEnabled {
			err = w.codec.encodeResult(c)
		}
		if err != nil {
			w.undoAttempt(c)
		}
		return err
	})
	if c.partPolicy.revoked {
		c.attempts = 1 // the retries are not exhausted
	}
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

// pauseCall waits before a retry, without the call's slot. It returns false if the ownership is ending.
func (w *worker) pauseCall(ctx context.Context, c *call, d time.Duration) (proceed bool) {
	w.mu.Lock()
	slotReleased := c.detached || c.slotReleased
	w.mu.Unlock()
	if slotReleased {
		return sleepUnlessRevoked(ctx, w.revoked, d)
	}
	proceed, held := w.exec.slots.sleep(ctx, w.revoked, d, w.waits)
	c.slotReleased = !held
	return proceed
}

// keyFor builds the Key that one attempt of a call passes to user code.
func (cfg *workerConfig) keyFor(c *call) *Key {
	c.scope.task, c.scope.editor, c.scope.late, c.scope.err = c.task, nil, false, nil
	if c.expireKey(); c.attempt == nil {
		c.attempt = &Attempt{call: c, scope: &c.scope, stateIsBytes: cfg.stateIsBytes}
	}
	c.attempt.reset()
	k := cfg.spec.NewKey(c.attempt)
	k.Attempt, k.key, k.exists, k.partition, k.clock = c.attempt, c.key, c.entry.exists(), cfg.partition, uint8(cfg.spec.Clock)
	if c.entry.state != nil {
		cfg.spec.Codec.Copy(k.State, c.entry.state)
	}
	if c.task != nil {
		k.input, k.offset = cfg.sequencer.inputOf(c.task), c.task.source.offset
		k.eventTime, k.singleSource = c.task.eventTime, !cfg.scope.multiInput && !c.task.rekeyed
		if c.timer == timer.Waiting {
			k.partition = c.task.event.Partition // the key may have been moved since
		}
	}
	if cfg.spec.Clock == WatermarkClock {
		k.now = c.clock
		if c.task != nil && !cfg.spec.InOrder {
			k.now = cfg.spec.timerClock(c.clock)
		}
	} else if cfg.spec.Clock == StreamClock {
		k.now = max(c.clock, 1) // the clock is 0 before any event, but 0 would select the wall clock
	} else if cfg.clock.simulated != nil {
		k.now = cfg.clock.simulated.UnixMilli()
	}
	return k
}

// undoAttempt discards a failed attempt's in-place changes to the state.
func (w *worker) undoAttempt(c *call) {
	c.encoded, c.parts, c.partPolicy.outcomes = nil, nil, nil
	if w.rollbackEnabled && !w.codec.shallowCopySafe {
		c.entry.state, c.entry.encoded = nil, c.before.encoded
	}
}

// onGoexit ends the flow after user code called runtime.Goexit during a step, either in call c or in
// the codec afterwards.
func (w *worker) onGoexit(c *call) {
	err := fmt.Errorf("flow: encoding state: %w", wait.ErrExited)
	if c.err == wait.ErrExited {
		err = w.callError(c)
	}
	w.markFailed(err)
	w.fail(err)
	if c.detached { // detachStuckCall has released the turn and the slot
		return
	}
	w.exec.release(c)
}

// callError returns the flow.FoldError for a failed call.
func (cfg *workerConfig) callError(c *call) error {
	e := &Failure{Topic: cfg.topic, Partition: cfg.partition, Offset: -1, Key: []byte(c.key), Timer: timer.UserName(c.timer), Attempts: c.attempts, Err: c.err}
	if c.task != nil {
		e.Topic, e.Offset, e.Timer = cfg.sequencer.inputOf(c.task).Topic, c.task.source.offset, ""
		e.Key = cfg.spec.reportedKey(e.Key, c.task.event)
	}
	return cfg.spec.AsError(e)
}

// placeholderEvent returns the record that replaces the event in the dead letter of a timer or tick.
func (cfg *workerConfig) placeholderEvent() *kgo.Record {
	return &kgo.Record{Topic: cfg.topic, Partition: cfg.partition, Offset: -1}
}

// detachStuckCall detaches the current call if it started at since, and reports whether it did.
// start must start a new goroutine for the worker. It runs under the lock, so that the old goroutine
// cannot finish first.
func (w *worker) detachStuckCall(since time.Time, start func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := w.exec.detach(since)
	if c == nil {
		return false
	}
	if w.store.get(c.key) == nil {
		w.store.put(c.key, c.entry) // so that later events of a new key find the call
	}
	w.timers.Remove(&c.entry.scheduled)
	w.exec.release(c)
	start()
	return true
}

// returnSlot frees the slot of a call that is still running when the ownership ends, because the
// call may never return.
func (w *worker) returnSlot() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.exec.releaseRunningSlot()
}

// reattach resumes the timers and parked events of a key whose detached call has returned.
func (w *worker) reattach(c *call) {
	w.timers.Add(&c.entry.scheduled)
	w.inbox.requeue(c.parked)
	wait.Notify(w.wake)
	wait.Notify(w.progress)
}

// hasDetachedCalls reports whether any key is blocked by a stuck call.
func (w *worker) hasDetachedCalls() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.exec.detachedCalls) > 0
}

// activities describes the current call and the oldest detached call. It does not wait for the lock, which a codec
// that never returns would hold. A call that runs for long has released the lock, so a later sample finds it.
func (w *worker) activities() (running, stuck activity) {
	if w.mu.TryLock() {
		if c := w.exec.current; c != nil {
			running = activity{c.startedAt.Load(), c.describe()}
		}
		w.mu.Unlock()
	}
	return running, w.exec.oldestStuck()
}
