package engine

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/failing"
)

// fold runs the user's fold for one event and buffers the result, or applies Spec.Poison if it
// fails. The caller holds w.mu, which is released during user code. The returned call is nil if the
// event needed none. An error ends the flow.
func (w *worker) fold(ctx context.Context, t *task) (*call, error) {
	if len(t.key) == 0 { // the event counts as unfinished until its dead letter is committed
		keyErr := cmp.Or(t.err, ErrNoKey)
		if w.spec.Poison.topic == "" {
			return nil, w.spec.AsError(eventFailure(t.event, nil, 1, keyErr))
		}
		if err := w.failing.Count(failing.Events(t.event.Topic), w.originOf("", t), keyErr); err != nil {
			return nil, w.spec.AsError(eventFailure(t.event, nil, 1, err))
		}
		w.buffer.addDeadLetter(deadLetter{event: t.event, position: t.position, cause: &deadLetterCause{err: keyErr, attempts: 1}})
		return nil, nil
	}
	e := w.store.getBytes(t.key)
	known := e != nil
	switch {
	case !known:
		e = &entry{source: -1}
	case w.exec.isDetached(e):
		w.exec.park(e, t)
		return nil, nil
	case w.store.contains(e, t.source):
		w.inbox.finish(t.bytes)
		return nil, nil // a replayed event that the state already contains
	}
	ch, key := w.buffer.get(e), ""
	if ch != nil {
		key = ch.key
	} else {
		key = string(t.key)
	}
	c := w.initCall(w.exec.reusable, key, e, ch)
	w.beforeCall(c)
	c.task, c.clock, c.cause = t, t.inputTime, w.rejections.takeCause(stepID{offset: t.position.offset}, 0, 0)
	if t.err != nil && c.cause == nil {
		c.cause = &deadLetterCause{err: t.err, attempts: 1}
	}
	if t.behind > 0 {
		var err error
		if t.late, err = w.isSupersededRow(c); err != nil {
			return c, fmt.Errorf("flow: key %q: reading its rows: %w", key, err)
		}
	}
	if w.spec.InOrder && w.spec.mustWait(t, e.timers()) {
		if c.cause == nil || c.cause.parts != nil {
			c.cause = nil
			return c, w.hold(c)
		}
		c.cause.provisional = false // storing the event would be rejected again
	}
	w.runUnlocked(c, func() {
		w.callWithRetries(ctx, c, &w.spec.Poison, func(k *Key) error { return w.callFold(ctx, k, t) })
	})
	w.inbox.finish(t.bytes)
	if c.rejected != nil {
		// The brokers rejected the state that this fold started from. Roll back, and replay this event too.
		c.cause = nil
		w.buffer.logUnbufferedStep(c)
		w.revert(c.change)
		return c, nil
	}
	if c.scope.late && c.err == nil {
		w.onLate(t)
	}
	var outputs []*kgo.Record
	switch poison := w.spec.Poison; {
	case c.fatalErr != nil:
		return c, c.fatalErr
	case c.err == nil && !c.k.hasEffect():
		switch {
		case !known && w.sequencer.multiInput():
			// Remember the skip: after a takeover, an event of another input could create the key before this
			// event is replayed.
			w.store.put(c.key, e)
			w.store.advanceSource(e, t.source)
			w.store.addTombstone(c.key, w.inbox.lastDispatched)
		case w.store.get(c.key) != e:
		case c.detached && w.store.isBlank(e):
			w.store.delete(c.key) // added only by detachStuckCall
		default:
			w.store.advanceSource(e, t.source)
			w.buffer.logUnbufferedStep(c)
			w.rejections.countStep(c)
		}
		return c, nil
	case c.err == nil:
		if t.rekeyed {
			w.checkOvertakenTimers(c)
		}
		if err := w.apply(c); err != nil {
			return c, err
		}
		outputs = c.k.outputs
	case c.cause == nil && ctx.Err() != nil:
		return c, context.Cause(ctx)
	case c.cause == nil && c.attempts <= poison.retries:
		// A revocation interrupted the retries, so the next owner retries the event.
		w.inbox.stopAt(t.position)
		return c, nil
	case !poison.deadLetters(c.err):
		return c, w.callError(c)
	default:
		cause := cmp.Or(c.cause, &deadLetterCause{err: c.err, attempts: c.attempts})
		if cause.standalone {
			w.buffer.addDeadLetter(deadLetter{t.event, t.key, t.position, cause})
			if c.detached && w.store.isBlank(e) {
				w.store.delete(c.key) // added only by detachStuckCall
			}
			return c, nil
		}
		outputs = []*kgo.Record{poison.deadLetterRecord(t.event, t.key, cause)}
		c.cause = cause
	}
	if !known {
		w.store.put(c.key, e)
	}
	w.store.advanceSource(e, t.source)
	w.bufferResult(c, t.position, outputs)
	return c, nil
}

// callFold makes one attempt to fold an event. It runs without w.mu.
func (w *worker) callFold(ctx context.Context, k *Key, t *task) error {
	if t.forwarded != nil {
		k.deleted = !k.exists
		k.outputs = append(k.outputs, t.forwarded)
		return nil
	}
	event := t.userEvent(w.scope.links != nil)
	if w.rollbackEnabled {
		event = cloneRecord(event)
	}
	if w.spec.tooLateToWait(t) {
		k.ReportLate(event)
		k.skipped, k.deleted = true, !k.exists && len(k.outputs) > 0 // an output must not create a state
		return nil
	}
	eventCtx := event.Context // read first, because the fold may modify the event
	err := w.spec.foldOf(k.input.Topic)(withEventValues(ctx, eventCtx), k, event)
	propagateContext(k.outputs, eventCtx)
	return err
}

// apply stores the state, timers and collections that a successful call left in its Key. An error ends the flow.
func (w *worker) apply(c *call) error {
	e, k := c.entry, c.k
	if changes := c.entryChanges(); changes != nil {
		w.store.setCollections(e, changes.Result())
	}
	switch {
	case !k.hasEffect(), k.readOnly():
		if c.timer == "" { // its change may not be written, so a long list of timers must not move to records
			return nil
		}
		return w.updateTimers(c, nil)
	case k.deleted:
		w.removeState(c)
		return nil
	}
	if e.state == nil {
		e.state = w.spec.Codec.Clone(k.State)
	} else {
		w.spec.Codec.Copy(e.state, k.State)
	}
	if len(k.timers) == 0 && c.timer == "" { // the common event
		return nil
	}
	return w.updateTimers(c, k.timers)
}

// removeState deletes a key's state, timers and collections. Its entry, source offsets and waiting events remain.
func (w *worker) removeState(c *call) {
	c.entry.state, c.entry.encoded, c.encoded, c.version = nil, nil, nil, 0
	var timers []timer.Timer
	if due := timer.DueAt(c.entry.timers(), timer.Waiting); due != 0 {
		timers = timer.With(nil, timer.Waiting, due)
	}
	w.timers.Update(c.key, &c.entry.scheduled, timers)
	w.store.setCollections(c.entry, w.store.collectionsOf(c.entry).Cleared(c.key))
}

// bufferResult adds a finished call to its key's pending change, and requests a flush if
// Spec.Persist requires one. at is the position of the event, or noPosition for a timer or tick.
func (w *worker) bufferResult(c *call, at position, outputs []*kgo.Record) {
	if w.scope.links != nil {
		w.continueSequence(c, outputs)
	}
	e, ch := c.entry, c.change
	clean := ch == nil
	if clean {
		ch = &change{key: c.key, entry: e, latest: -1, first: at, createdAt: w.inbox.lastDispatched}
		w.buffer.add(ch)
	} else if at != noPosition {
		w.buffer.setFirstEvent(ch, at)
	}
	readOnly := c.readOnly()
	ch.readOnly = readOnly && (clean || ch.readOnly) && !w.spec.InOrder // after a rewind, the event would meet a later state
	if at != noPosition {
		ch.latest = at.offset
	}
	if !readOnly {
		version := c.version
		if ch.encoded = c.encoded; c.encoded != nil {
			version, ch.version = c.encodedVersion, c.encodedVersion
		}
		if version <= w.spec.Codec.Version() {
			version = 0
		}
		w.store.setNewerVersion(e, version)
	}
	ch.stepCount++
	if len(outputs) > 0 {
		ch.outputs = append(ch.outputs, outputs...)
		w.buffer.addBytes(ch, footprint(outputs))
		if w.order.gate != nil {
			w.buffer.emitters.add(ch, w.order.step)
		}
	} else if c.task != nil && c.task.event.Context != nil && len(ch.traceContexts) < maxTracedEvents {
		ch.traceContexts = append(ch.traceContexts, c.task.event.Context)
	}
	largestEntry := 0
	if changes := c.entryChanges(); changes != nil {
		largestEntry = changes.Largest
		w.buffer.addBytes(ch, max(changes.Bytes+changes.ExemptBytes, 0))
	}
	if changes := c.timerEditor; changes != nil {
		largestEntry = max(largestEntry, changes.Largest)
		w.buffer.addBytes(ch, max(changes.Bytes, 0))
	}
	_, isolated := w.rejections.isolated[c.key]
	// Log the step if the brokers could reject it or an earlier uncommitted step, or if a tick may be
	// undone.
	if w.rollbackEnabled && (ch.base != nil || len(outputs) > 0 || w.buffer.inFlight[e] != nil || isolated || w.buffer.undoableTick || max(c.size(&w.store), largestEntry) > safeSnapshotSize) {
		if ch.base == nil {
			before := c.before
			ch.base, ch.basePersisted = &before, clean
		}
		size := c.size(&w.store)
		if n := len(ch.steps); c.stateUnchanged() && n > 0 {
			size = ch.steps[n-1].size
		}
		s := c.step()
		s.outputs, s.size = len(ch.outputs), size
		w.buffer.logStep(ch, s)
	}
	if isolated || w.spec.Persist.shouldFlush(ch.stepCount, len(outputs)) {
		w.buffer.requestFlush(ch)
	}
	if c.timer != "" && w.scope.links != nil {
		w.noteFiredTimer(ch, c.clock)
	}
	if w.store.cache != nil {
		w.measure(ch)
	} else if w.spec.InOrder {
		w.store.recount(e)
	}
	w.rejections.countStep(c)
}

// fireTimer fires the earliest timer, which must be due. Timers are taken one at a time, because
// each may move or cancel the next one, or delete the key. Locking and results are as for fold.
func (w *worker) fireTimer(ctx context.Context) (*call, error) {
	key, t := w.timers.Peek()
	e := w.store.get(key)
	c := w.initCall(w.exec.reusable, key, e, w.buffer.get(e))
	w.beforeCall(c)
	c.timer, c.clock, c.sourceSum = t.Name, t.At, w.store.sourceSum(e)
	c.scope.timer = t.Name
	if t.Name == timer.Waiting {
		return c, w.foldWaiting(ctx, c)
	}
	c.cause = w.rejections.takeCause(stepID{key: key, timer: t.Name}, c.clock, c.sourceSum)
	if t.Name == timer.Expiry {
		if w.rollbackEnabled {
			if c.before, c.fatalErr = w.codec.checkpoint(c); c.fatalErr != nil {
				return nil, c.fatalErr
			}
		}
		w.removeState(c)
		w.bufferResult(c, noPosition, nil)
		w.afterCall(c)
		return nil, nil
	}
	w.runUnlocked(c, func() {
		w.callWithRetries(ctx, c, &w.spec.TimerPoison, func(k *Key) error {
			if w.spec.Timer == nil {
				return fmt.Errorf("timer %q is due, but Spec.Timer is nil; set it", timer.UserName(t.Name))
			}
			if err := w.spec.Timer(ctx, k, timer.UserName(t.Name)); err != nil {
				return err
			}
			k.capTimestamps(w.end, w.clock)
			return w.checkTimerChain(k)
		})
	})
	if c.rejected != nil {
		w.revert(c.change) // the rollback makes the timer due again
		return c, nil
	}
	var outputs []*kgo.Record
	switch poison := w.spec.TimerPoison; {
	case c.fatalErr != nil:
		return c, c.fatalErr
	case c.err == nil:
		if err := w.apply(c); err != nil {
			return c, err
		}
		outputs = c.k.outputs
	case c.cause == nil && ctx.Err() != nil:
		return c, context.Cause(ctx)
	case c.cause == nil && c.attempts <= poison.retries:
		w.inbox.stopAt(noPosition) // revoked during the retries; the next owner fires the timer
		return c, nil
	case !poison.deadLetters(c.err):
		return c, w.callError(c)
	default:
		if err := w.updateTimers(c, nil); err != nil {
			return c, err
		}
		cause := cmp.Or(c.cause, &deadLetterCause{err: c.err, attempts: c.attempts})
		cause.timer = timer.UserName(t.Name)
		outputs = []*kgo.Record{poison.deadLetterRecord(w.placeholderEvent(), []byte(c.key), cause)}
		c.cause = cause
	}
	w.bufferResult(c, noPosition, outputs)
	return c, nil
}

// visit runs a tick's visitor on one key and buffers the result. now is the tick's event time. The worker must be
// paused.
func (w *worker) visit(key string, e *entry, now int64, visit func(k *Key) error) (changed bool, err error) {
	w.mu.Lock()
	c := w.newCall(key, e)
	c.clock = now
	w.beforeCall(c)
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.afterCall(c)
	}()
	if c.before, err = w.codec.checkpoint(c); err != nil {
		return false, err
	}
	succeeded := false
	recovered := e.encoded != nil
	defer func() {
		if !succeeded && !w.codec.shallowCopySafe || recovered && !changed { // discard the decoded state and any in-place changes
			e.state, e.encoded = nil, c.before.encoded
		}
	}()
	if err = w.codec.decode(c, true); err != nil {
		return false, err
	}
	c.k = w.keyFor(c)
	if err = c.scope.run(func() error { return visit(c.k) }); err != nil {
		return false, err
	}
	if w.buffer.undoableTick {
		if err = w.codec.encodeResult(c); err != nil {
			return false, fmt.Errorf("the state of key %q cannot be encoded: %w", key, err)
		}
	}
	succeeded = true
	if !c.k.hasEffect() {
		return false, nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	c.change = w.buffer.get(e) // a nested Each may have changed this key
	if err := w.apply(c); err != nil {
		w.markFailed(err) // the tick may ignore the error
		return false, err
	}
	w.bufferResult(c, noPosition, c.k.outputs)
	return true, nil
}
