package pollloop

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit"
)

// This file lets the function of Process send a batch again after ErrUnknownOutcome. The retry waits for the outcome of the
// first attempt, and is written only if that has not committed.

// NoteUnknownOutcome makes Recover wait for the outcome of a write, and lets the call that ctx belongs to retry the write.
func (t *Tracker) NoteUnknownOutcome(ctx context.Context, w *commit.Write) {
	t.cache.Doubt()

	if c := t.callOf(ctx); c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.states.inDoubt = append(c.states.inDoubt, w)
	}
}

// ResolveRetry finds out whether the batch repeats one of its call whose outcome was unknown. It then blocks until the outcome
// is known, and sets b.IsRetry. If hasCommitted is true, the batch must not be written. Call it before Begin.
func (b *CallBatch) ResolveRetry(ctx context.Context, t *Tracker, outputs []*kgo.Record) (hasCommitted bool, err error) {
	c := t.callOf(ctx)
	if c == nil {
		return false, nil
	}
	first := c.takeInDoubt(func(w *commit.Write) bool {
		return b.hasSnapshotsOf(w) && slices.EqualFunc(w.Outputs, outputs, isSameOutput)
	})
	if first == nil {
		return false, nil
	}

	hasCommitted, err = c.awaitOutcome(ctx, first)
	if err != nil {
		t.NoteUnknownOutcome(ctx, first) // for the next retry
		return false, errdefs.WithCause(errdefs.ErrUnknownOutcome, err)
	}
	b.IsRetry = true
	return hasCommitted, nil
}

// takeInDoubt removes and returns the call's first write in doubt that matches, or nil.
func (c *Call) takeInDoubt(matches func(*commit.Write) bool) *commit.Write {
	c.mu.Lock()
	defer c.mu.Unlock()

	i := slices.IndexFunc(c.states.inDoubt, matches)
	if i < 0 {
		return nil
	}
	w := c.states.inDoubt[i]
	c.states.inDoubt = slices.Delete(c.states.inDoubt, i, i+1)
	return w
}

// hasSnapshotsOf reports whether the batch has the same keys and values as the snapshots of w.
func (b *CallBatch) hasSnapshotsOf(w *commit.Write) bool {
	if w.Snapshots.Len() != len(b.Changes) {
		return false
	}
	for i := range b.Changes {
		written := w.Snapshots.At(i)
		if !bytes.Equal(written.Key, b.Changes[i].Key) || !isSameValue(written.Value, b.Changes[i].Value) {
			return false
		}
	}
	return true
}

// isSameOutput compares a written output with one that is not validated yet, and so may be nil or lack its default topic.
func isSameOutput(written, r *kgo.Record) bool {
	if r == nil {
		return false
	}
	hasSameTopic := r.Topic == written.Topic || r.Topic == ""
	return hasSameTopic && bytes.Equal(written.Key, r.Key) && isSameValue(written.Value, r.Value)
}

// isSameValue tells a tombstone from an empty value.
func isSameValue(a, b []byte) bool { return bytes.Equal(a, b) && (a == nil) == (b == nil) }

// awaitOutcome blocks until it is known whether a write of the call has committed.
func (c *Call) awaitOutcome(ctx context.Context, w *commit.Write) (hasCommitted bool, err error) {
	hasEnded, result := w.Await(ctx)
	if !hasEnded {
		return false, context.Cause(ctx)
	}
	if !errors.Is(result, errdefs.ErrUnknownOutcome) || w.Snapshots.Len() == 0 {
		return result == nil, nil
	}

	// The group commit has not learned the outcome either, so the snapshot log must tell.
	written := w.Snapshots.At(0)
	stored := Snapshot{Key: written.Key, SourceOffset: offsets.NoPosition}
	if err := c.dispatcher.Tracker.lookUp(ctx, &stored); err != nil {
		return false, err
	}
	return isSameValue(stored.Value, written.Value) && stored.SourceOffset == max(written.SourceOffset, offsets.NoPosition), nil
}
