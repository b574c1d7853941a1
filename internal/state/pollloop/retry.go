package pollloop

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/state/commit"
)

// This file lets the function of Process send a batch again after ErrUnknownOutcome. The retry waits for the outcome of the
// first attempt, and is written only if that has not committed.

// NoteUnknownOutcome makes Recover wait for the outcome of a write, and lets the call that ctx belongs to retry the write.
func (t *Tracker) NoteUnknownOutcome(ctx context.Context, w *commit.Write) {
	t.cache.NoteUnknownOutcome()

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
		return false, err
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

// hasSnapshotsOf reports whether the batch has the same snapshots as w, apart from what the library has added.
func (b *CallBatch) hasSnapshotsOf(w *commit.Write) bool {
	if w.Snapshots.Len() != len(b.Changes) {
		return false
	}
	for i := range b.Changes {
		written, s := w.Snapshots.At(i), &b.Changes[i]
		hasSameState := bytes.Equal(written.Key, s.Key) && isSameValue(written.Value, s.Value)
		if !hasSameState || !slices.EqualFunc(programHeaders(written.Headers), programHeaders(s.Headers), isSameHeader) {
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
	hasSamePlace := r.Partition == written.Partition && isSameValue(producer.PlacementOf(r), producer.PlacementOf(written))
	hasSameContent := isSameValue(r.Key, written.Key) && isSameValue(r.Value, written.Value) && r.Timestamp.Equal(written.Timestamp)
	return hasSameTopic && hasSamePlace && hasSameContent && slices.EqualFunc(r.Headers, written.Headers, isSameHeader)
}

// programHeaders returns a copy of a snapshot's headers without those that setProvenance sets.
func programHeaders(headers []kgo.RecordHeader) []kgo.RecordHeader {
	return slices.DeleteFunc(slices.Clone(headers), func(h kgo.RecordHeader) bool { return isWritersHeader(h) || isSourcesHeader(h) })
}

func isSameHeader(a, b kgo.RecordHeader) bool { return a.Key == b.Key && isSameValue(a.Value, b.Value) }

// isSameValue tells a tombstone from an empty value.
func isSameValue(a, b []byte) bool { return bytes.Equal(a, b) && (a == nil) == (b == nil) }

// errUndecidable does not match ErrUnknownOutcome, because another retry cannot help.
var errUndecidable = errors.New("no state shows whether the first attempt of this batch has committed, so a retry could repeat its outputs; " +
	atomicRemedy + "pass the batch to Submit in the first place")

// awaitOutcome blocks until it is known whether a write of the call has committed.
func (c *Call) awaitOutcome(ctx context.Context, w *commit.Write) (hasCommitted bool, err error) {
	hasEnded, result := w.Await(ctx)
	if !hasEnded {
		return false, errdefs.WithCause(errdefs.ErrUnknownOutcome, context.Cause(ctx))
	}
	if !errors.Is(result, errdefs.ErrUnknownOutcome) {
		return result == nil, nil
	}

	// The group commit has not learned the outcome either, so the states must tell.
	isEqual := true
	containsRecord := false
	for i := range w.Snapshots.Len() {
		written := w.Snapshots.At(i)
		stored := Snapshot{Key: written.Key, SourceOffset: offsets.NoPosition}
		if err := c.tracker.lookUp(ctx, &stored); err != nil {
			return false, errdefs.WithCause(errdefs.ErrUnknownOutcome, err)
		}

		found := provenanceOf(&stored)
		wanted := provenanceOf(&Snapshot{Value: written.Value, SourceOffset: written.SourceOffset, Headers: written.Headers})
		hasRecord := c.presenceIn(written.Key, &found) != absent
		if !hasRecord && c.presenceIn(written.Key, &wanted) != absent {
			return false, nil // the batch would have added the record
		}
		isEqual = isEqual && isSameValue(stored.Value, written.Value) && found.equals(&wanted)
		containsRecord = containsRecord || hasRecord
	}

	// Different states may have been overwritten since this batch, and equal states may have been the same before it.
	// That matters only for outputs.
	c.mu.Lock()
	isFirstBatch := c.states.batches == 1 && !c.wasBegun
	c.mu.Unlock()
	isProven := isEqual && isFirstBatch && containsRecord
	if !isProven && len(w.Outputs) > 0 {
		return false, errUndecidable
	}
	return isEqual, nil
}
