package consumer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/interleave"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// This file asks an input's leader about the offsets that kgo has not delivered. They either hold records, so that fetching is
// stuck, or are empty, and can be skipped.

// leaderCheck is what an input's leader has said about the records that kgo has not fetched.
type leaderCheck struct {
	position      int64     // the input's next offset at the last check
	emptyUntil    int64     // the log has no committed record from position up to this offset
	epoch         int32     // the leader epoch to commit with emptyUntil
	deleted       bool      // some offsets below emptyUntil were deleted before the scan, so they may have held records
	readableUntil int64     // the last stable offset, if there may be a record between emptyUntil and it; otherwise 0
	foundAt       time.Time // when readableUntil became positive
	err           error     // why the last lookup failed, or nil
}

// CheckLeader asks the leader whether it has readable records, if none has arrived since the previous call and
// the buffer is empty, unless the input has reached the end of a bounded run. Sampler.Sample then reports them. kgo
// says nothing about a partition that it has stopped fetching, or whose responses are empty. CheckLeader blocks until
// the leader has answered or ctx ends. Calls must not overlap.
//
// It also moves the input past the offsets that it finds to be empty, with skipEmptyLocked.
func (in *InputPartition) CheckLeader(ctx context.Context) {
	in.mu.Lock()
	check, position, needsNoCheck := in.mu.leaderCheck, in.mu.nextOffset, in.mu.records > 0 || in.mu.end.reached
	in.mu.Unlock()
	if check.position != position || needsNoCheck {
		check = leaderCheck{position: position}
	} else {
		check = in.askLeader(ctx, check)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.leaderCheck = check
	if !check.deleted {
		in.skipEmptyLocked(check.position, offsets.Position{Offset: check.emptyUntil, Epoch: check.epoch})
	}
}

// askLeader asks the partition's leader whether it has committed records from check.position on, and returns
// check updated with the answer or the error. check.foundAt keeps the time at which the records were first seen.
func (in *InputPartition) askLeader(ctx context.Context, check leaderCheck) leaderCheck {
	if in.leaderLog == nil {
		in.leaderLog = in.Topic.MergeLog(in.ID)
	}

	stable, err := in.stableOffset(ctx)
	check.err = err
	if err != nil {
		return check
	}
	if check.readableUntil == 0 {
		check.foundAt = time.Now()
	}

	// kgo skips aborted and compacted records silently, so offsets alone do not show that a record is readable.
	scan := interleave.Query{Kind: interleave.QueryScan, From: max(check.position, check.emptyUntil), To: stable}
	answer := in.leaderLog.Run(ctx, scan)
	if errors.Is(answer.Err, kerr.OffsetOutOfRange) {
		// Deleted records are not readable. If kgo had not passed them, kgo reports their loss.
		if span, err := in.Topic.Span(ctx, in.ID); err == nil && span.Start > answer.Next {
			check.deleted = true
			scan.From = span.Start
			answer = in.leaderLog.Run(ctx, scan)
		}
	}

	if answer.Next > scan.From {
		check.epoch = answer.Epoch
	}
	check.emptyUntil = answer.Next
	check.readableUntil = 0
	if check.emptyUntil < stable {
		check.readableUntil = stable
	}
	return check
}

// stableOffset returns the partition's last stable offset, or the error of the first lookup.
//
// It first looks the leader up, because the consumer's may be outdated. That request goes to any broker, and so can fail while the
// partition is healthy. The second half of the time is therefore left for the leader that the consumer knows.
func (in *InputPartition) stableOffset(ctx context.Context) (int64, error) {
	lookupCtx := ctx
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		lookupCtx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}

	stable, err := in.leaderLog.StableOffset(lookupCtx)
	if err == nil {
		return stable, nil
	}
	if stable, ok := in.Topic.StableOffsetAtKnownLeader(ctx, in.ID); ok {
		return stable, nil
	}
	return 0, err
}

// fetchProgress returns the offset after the last fetched record. unfetched describes the readable records at
// that offset that were found before due and have not arrived, or the failure to look for them. Otherwise it is empty.
func (in *InputPartition) fetchProgress(due time.Time) (position int64, unfetched string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	position, check := in.mu.nextOffset, in.mu.leaderCheck
	switch {
	case check.position != position || in.mu.records > 0: // records have arrived since the check or are waiting, so fetching works
	case check.readableUntil > 0 && !check.foundAt.After(due):
		unfetched = fmt.Sprintf("offset %d of %s to be fetched (its leader has records up to offset %d)", position, in.Topic.Name, check.readableUntil)
		if err := in.mu.allErrors.err; err != nil {
			unfetched += fmt.Sprintf(", last error: %v", err)
		}
	case check.err != nil:
		unfetched = fmt.Sprintf("the leader of %s to say whether it has records from offset %d on (%v)", in.Topic.Name, position, check.err)
	}
	return position, unfetched
}

// skipEmptyLocked moves the input and its committable offset past the offsets in [from, to), which hold no committed record.
//
// kgo skips aborted and compacted records without reporting its position, so a quiet input can stay below the end of its log. Once
// retention has deleted those offsets, nobody can tell them from lost events. They are therefore skipped while a scan can still
// prove that they are empty.
func (in *InputPartition) skipEmptyLocked(from int64, to offsets.Position) {
	isReading := in.mu.active && !in.mu.closed && in.mu.err == nil
	hasEnd := in.mu.end.bounded && in.mu.end.Offset != format.Unknown // CheckEnd moves the input, and no further than its end
	if !isReading || hasEnd || in.mu.nextOffset != from || to.Offset <= from {
		return
	}

	in.Offsets.Finish(from, to)
	in.mu.nextOffset = to.Offset
	in.mu.leaderCheck.position = to.Offset
	wait.Notify(in.wake)

	// kgo may have yet to fetch an adjoining range, whose offsets a later leader can have reused.
	if earlier := in.mu.skippedUntil; from > 0 && earlier.Offset == from {
		to.Epoch = min(to.Epoch, earlier.Epoch)
	}
	in.mu.skippedUntil = to
}

// dropSkippedLocked removes the records that skipEmptyLocked has skipped before kgo fetched them: transaction markers, and events that
// compaction had removed from the scanned replica. Any other event at a skipped offset ends reading.
func (in *InputPartition) dropSkippedLocked(records []*kgo.Record) []*kgo.Record {
	skippedUntil := in.mu.skippedUntil
	for len(records) > 0 && records[0].Offset < skippedUntil.Offset {
		// Only a later leader can reuse an offset.
		epoch := records[0].LeaderEpoch
		predatesScan := epoch >= 0 && epoch <= skippedUntil.Epoch
		if !predatesScan && !records[0].Attrs.IsControl() {
			in.mu.err = fmt.Errorf("persistence: %v: %w: offset %d was empty and now has a record, so the log was truncated",
				in, errdefs.ErrInput, records[0].Offset)
			return nil
		}
		records = records[1:]
	}
	return records
}
