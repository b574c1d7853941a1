package engine

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/flow/internal/waiting"
	"github.com/kafkafence/persistence/internal/format"
)

// With Spec.InOrder, an event takes two steps. When it arrives, hold adds it to its key's waiting events, and the input
// offset may then pass it. The key's timer.Waiting is due at the time of the first of them, and foldWaiting folds that
// one. For commits and rollbacks the second step is a timer: it has no position, and becomes due again if it is undone.
// An event skips both steps if it is already due on arrival; see Spec.lookAhead.

// hold stores the event of a call with its key, and runs no user code. Locking and errors are as for fold.
func (w *worker) hold(c *call) error {
	e, t := c.entry, c.task
	editor := entries.Edit(c.key, c.scope.collections, w.scope.store)
	add := func() {
		if err := waiting.Add(editor, c.key, waiting.Event{Record: t.event, Time: t.eventTime}, w.tieRanks[t.source.input]); err != nil {
			c.fatalErr = fmt.Errorf("flow: key %q: storing an event until its time: %w", c.key, err)
		}
	}
	if w.scope.store == nil {
		add()
	} else {
		w.runUnlocked(c, add) // it may read the disk
	}
	w.inbox.finish(t.bytes)
	if c.rejected != nil {
		w.buffer.logUnbufferedStep(c)
		w.revert(c.change)
		return nil
	}
	if w.rollbackEnabled && c.fatalErr == nil {
		c.before, c.fatalErr = w.codec.checkpoint(c)
	}
	if c.fatalErr != nil {
		return c.fatalErr
	}
	if w.store.get(c.key) == nil {
		w.store.put(c.key, e)
	}
	c.scope.editor = editor
	w.store.setCollections(e, editor.Result())
	if err := w.updateTimers(c, nil); err != nil {
		return err
	}
	if due := timer.DueAt(e.timers(), timer.Waiting); due == 0 || t.eventTime < due {
		w.scheduleWaiting(c, t.eventTime)
	}
	w.contexts.put(t)
	w.store.advanceSource(e, t.source)
	w.codec.keepEncoding(c, w.rollbackEnabled)
	w.bufferResult(c, t.position, nil)
	return nil
}

// scheduleWaiting records the time of a key's first waiting event, which is -1 if there is none.
func (w *worker) scheduleWaiting(c *call, at int64) {
	switch {
	case at < 0:
		at = 0
	case at == 0: // would cancel the timer
		at = 1
	}
	w.timers.Update(c.key, &c.entry.scheduled, timer.With(c.entry.timers(), timer.Waiting, at))
}

// foldWaiting folds the first waiting event of a key whose timer.Waiting is due, or applies Spec.Poison if that fails.
// Locking and errors are as for fold.
func (w *worker) foldWaiting(ctx context.Context, c *call) error {
	before := c.scope.collections
	editor := entries.Edit(c.key, before, w.scope.store)
	var next int64
	w.runUnlocked(c, func() {
		var event waiting.Event
		if event, next, c.fatalErr = waiting.Take(editor, c.key); c.fatalErr != nil {
			c.fatalErr = fmt.Errorf("flow: key %q: reading a waiting event: %w", c.key, c.fatalErr)
			return
		}
		if c.scope.collections = editor.Result(); event.Record == nil { // DeleteRecords has removed the events
			if w.rollbackEnabled {
				c.before, c.fatalErr = w.codec.checkpoint(c)
			}
			return
		}
		t := w.beginWaitingEvent(c, event)
		w.callWithRetries(ctx, c, &w.spec.Poison, func(k *Key) error {
			if w.spec.foldOf(t.event.Topic) == nil {
				return fmt.Errorf("the event was waiting when %s was removed from the inputs; consume that topic again, or set Spec.Fold", t.event.Topic)
			}
			return w.callFold(ctx, k, t)
		})
	})
	c.before.collections = before
	if c.rejected != nil {
		w.revert(c.change)
		return nil
	}
	poison := w.spec.Poison
	switch {
	case c.fatalErr != nil:
		return c.fatalErr
	case c.err == nil:
	case c.cause == nil && ctx.Err() != nil:
		return context.Cause(ctx)
	case c.cause == nil && c.attempts <= poison.retries:
		w.inbox.stopAt(noPosition) // revoked during the retries; the next owner folds the event
		return nil
	case !poison.deadLetters(c.err):
		return w.callError(c)
	}
	w.store.setCollections(c.entry, c.scope.collections)
	w.scheduleWaiting(c, next)
	var outputs []*kgo.Record
	if c.err != nil {
		c.cause = cmp.Or(c.cause, &deadLetterCause{err: c.err, attempts: c.attempts})
		outputs = []*kgo.Record{poison.deadLetterRecord(c.task.event, c.task.key, c.cause)}
	} else if c.task != nil {
		if c.scope.late {
			w.onLate(c.task)
		}
		if err := w.apply(c); err != nil {
			return err
		}
		outputs = c.k.outputs
	}
	if c.err != nil || c.task == nil || !c.k.hasEffect() || c.k.readOnly() {
		w.codec.keepEncoding(c, w.rollbackEnabled)
	}
	w.bufferResult(c, noPosition, outputs)
	w.buffer.addBytes(w.buffer.get(c.entry), max(editor.Bytes, 0))
	return nil
}

// beginWaitingEvent makes a stored event that of a running call, and returns its task. It acquires w.mu.
func (w *worker) beginWaitingEvent(c *call, event waiting.Event) *task {
	r := event.Record
	t := &task{
		event: r, key: []byte(c.key), position: noPosition, source: inputOffset{offset: r.Offset, input: int32(w.sequencer.index(r.Topic))},
		eventTime: event.Time, inputTime: event.Time, bytes: sizeOf(r), rekeyed: format.RekeyedHeader(r) != nil,
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	r.Context = w.contexts.take(t.source)
	c.task, c.clock, c.sourceSum = t, event.Time, 0
	c.cause = w.rejections.takeCause(waitingStepID(c.key, t), c.clock, 0)
	return t
}
