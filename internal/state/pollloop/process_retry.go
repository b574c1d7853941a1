package pollloop

import (
	"bytes"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/state/commit"
)

// This file lets the function of Process send a batch again after ErrUnknownOutcome. The retry waits for the outcome of the
// first attempt, and is written only if that has not committed.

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
	hasSamePlace := r.Partition == written.Partition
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
