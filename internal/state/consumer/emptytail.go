package consumer

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// kgo skips aborted and compacted records without reporting its position, so a quiet input can stay below the end of its log. Once
// retention has deleted those offsets, nobody can tell them from lost events. This file therefore moves the input and its
// committable offset past them while a scan can still prove that they are empty.

// passEmptyLocked moves the input past the offsets in [from, to), which hold no committed record. The caller holds in.mu.
func (in *InputPartition) passEmptyLocked(from, to int64) {
	isReading := in.mu.active && !in.mu.closed && in.mu.err == nil
	hasEnd := in.mu.end.bounded && in.mu.end.Offset != format.Unknown // CheckEnd moves the input, and no further than its end
	if !isReading || hasEnd || in.mu.nextOffset != from || to <= from {
		return
	}

	in.Offsets.Finish(from, offsets.Position{Offset: to, Epoch: wire.NoEpoch})
	in.mu.nextOffset = to
	in.mu.passedUntil = to
	in.mu.leaderCheck.position = to
	wait.Notify(in.wake)
}

// dropPassedLocked removes the transaction markers that passEmptyLocked has passed before kgo fetched them. An event at one of
// those offsets ends reading. The caller holds in.mu.
func (in *InputPartition) dropPassedLocked(records []*kgo.Record) []*kgo.Record {
	for len(records) > 0 && records[0].Offset < in.mu.passedUntil {
		if !records[0].Attrs.IsControl() {
			in.mu.err = fmt.Errorf("persistence: %v: %w: offset %d was empty and now has a record, so the log was truncated",
				in, errdefs.ErrInput, records[0].Offset)
			return nil
		}
		records = records[1:]
	}
	return records
}
