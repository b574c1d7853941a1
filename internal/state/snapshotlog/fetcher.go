package snapshotlog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

type fetchAction int

const (
	actionAdvance   fetchAction = iota // the position advanced
	actionDone                         // everything below the target is read
	actionWait                         // nothing is readable yet; retry after a backoff
	actionRestart                      // the records delivered so far may include deleted keys
	actionTruncated                    // the log ends below the target
)

// afterFetch chooses the action after a successful fetch at position.
func afterFetch(position, target int64, b cursor.Batch) fetchAction {
	switch {
	case b.Next >= target:
		return actionDone
	case b.Next > position:
		return actionAdvance
	case b.LogStart > position:
		return actionRestart
	default:
		return actionWait
	}
}

// outOfRange chooses the action after OFFSET_OUT_OF_RANGE, given the log's span as looked up after the
// error.
func outOfRange(position, target int64, log wire.Span) fetchAction {
	switch {
	case log.Start > position:
		return actionRestart
	case log.End >= 0 && log.End < target:
		return actionTruncated
	default:
		return actionWait // the leader has not caught up yet
	}
}

// delivery is a message from the fetcher to the Reader. It carries records, a request to reset the
// receiver, or the outcome of the read (done or err).
type delivery struct {
	records         []*kgo.Record
	release         func() // returns the records' memory for reuse
	bytes           int
	position        int64 // the next offset to read; with reset, the log's start offset
	target          int64 // with records, the offset at which the read ends
	hasCompactedGap bool  // some offsets below position were compacted
	reset           bool
	done            bool
	stall           *stall
	err             error
}

// fetcher fetches on its own goroutine, one delivery ahead of the Reader that passes the records to
// the receiver.
type fetcher struct {
	reader *Reader
	epoch  int32 // the latest leader epoch whose log is known not to be truncated below the target
	clock  *stallClock
	out    chan delivery

	start    int64          // where the read began
	position int64          // the next offset to fetch
	target   int64          // where the read ends
	replicas map[int32]bool // the brokers that were read from since the read began or last started over

	// These explain a stall.
	lastErr    error       // the latest error since the last successful fetch
	lastBounds wire.Bounds // from the last fetch, if it succeeded
}

// newFetcher returns the fetcher for a Reader that has captured its target. It starts the stall clock.
func newFetcher(r *Reader) *fetcher {
	return &fetcher{
		reader:     r,
		epoch:      r.epoch,
		clock:      newStallClock(r.StallTimeout, time.Now()),
		out:        make(chan delivery),
		start:      r.Info.Position,
		position:   r.Info.Position,
		target:     r.Info.Target,
		replicas:   make(map[int32]bool),
		lastBounds: wire.NoBounds,
	}
}

// send blocks until the Reader takes d, and returns false if ctx ends first. It then restarts the
// stall clock, so that a slow receiver does not count as a stall.
func (f *fetcher) send(ctx context.Context, d delivery) bool {
	select {
	case f.out <- d:
	case <-ctx.Done():
		return false
	}
	f.clock.restart(time.Now())
	return true
}

// copyBytes replaces the keys, values and user header values of records with copies. Fetched records
// share one buffer, and retaining any slice of it keeps all of it in memory. The fetcher does the
// copying, because the Reader's goroutine is busy with the receiver.
func copyBytes(records []*kgo.Record) {
	for _, r := range records {
		r.Key = bytes.Clone(r.Key)
		r.Value = bytes.Clone(r.Value)
		for i := range r.Headers {
			if h := &r.Headers[i]; !format.Reserved(h.Key) {
				h.Value = bytes.Clone(h.Value)
			}
		}
	}
}

// checkTruncation verifies after a leader change that the new leader has everything below the
// target. Offsets alone cannot show that, because a truncated log may have grown again. It returns
// actionAdvance if the log is intact.
func (f *fetcher) checkTruncation(ctx context.Context, b cursor.Batch) (fetchAction, error) {
	if f.epoch < 0 || b.Epoch <= f.epoch {
		return actionAdvance, nil // there is no epoch to ask about, or no newer leader
	}

	ctx, cancel := f.clock.requestContext(ctx)
	defer cancel()
	end, err := wire.EpochEnd(ctx, f.reader.Client, b.Leader, f.reader.Topic.Name, f.reader.Partition, f.epoch)
	if err != nil {
		return actionWait, fmt.Errorf("looking up the end offset of leader epoch %d: %w", f.epoch, err)
	}

	// Everything below the target was written in f.epoch or earlier, so in an intact log that epoch ends no lower. A negative
	// end means that the leader cannot tell.
	if end >= 0 && end < f.target {
		return actionTruncated, nil
	}

	f.epoch = b.Epoch
	return actionAdvance, nil
}

// run fetches up to the target. Unless ctx ends, its last delivery has done or err set.
func (f *fetcher) run(ctx context.Context) {
	r := f.reader
	cur := cursor.New(r.Client, r.Topic, r.Partition, 0).Reuse()
	stopReadAhead := cur.ReadAhead(ctx)
	defer stopReadAhead()

	backoff := wait.Backoff{First: 2 * time.Millisecond, Max: 250 * time.Millisecond}
	for f.position < f.target {
		b, action, ok := f.fetch(ctx, cur)
		if !ok {
			return
		}

		switch action {
		case actionDone, actionAdvance:
			if !f.advance(ctx, b) {
				return
			}
			backoff.Reset()
		case actionRestart:
			if !f.startOver(ctx, b.LogStart) {
				return
			}
			backoff.Reset()
		case actionTruncated: // waiting cannot bring the records back
			f.sendStalled(ctx)
			return
		case actionWait:
			if f.clock.expired(time.Now()) {
				f.sendStalled(ctx)
				return
			}
			untilDeadline := max(f.clock.remaining(time.Now()), 0)
			wait.Sleep(ctx, min(backoff.Next(), untilDeadline))
		}
	}

	f.send(ctx, delivery{done: true, position: f.position})
}

// fetch fetches at the position, and chooses the next action. ok is false if the read is over, because ctx has
// ended or fetch has sent an error to the Reader.
func (f *fetcher) fetch(ctx context.Context, cur *cursor.Cursor) (b cursor.Batch, action fetchAction, ok bool) {
	r := f.reader
	cur.SetMaxBytes(r.FetchBytes(r.Slots.running()))
	began := time.Now()
	reqCtx, cancel := f.clock.requestContext(ctx)
	b, err := cur.Fetch(reqCtx, f.position)
	cancel()
	if !errors.Is(err, cursor.ErrThrottled) {
		r.reportAttempt(ctx, began, err)
	}
	if err == nil {
		return b, f.checkBatch(ctx, b), true
	}

	timedOut := errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil
	if timedOut && f.lastErr == nil && f.clock.expired(time.Now()) {
		// The stall deadline canceled the request, so its error is not the cause of the stall.
		f.sendStalled(ctx)
		return b, actionWait, false
	}

	f.lastBounds = wire.NoBounds
	switch {
	case ctx.Err() != nil:
		return b, actionWait, false
	case errors.Is(err, kerr.OffsetOutOfRange):
		f.lastErr = err
		action, b.LogStart = f.checkRange(ctx)
		return b, action, true
	case errdefs.IsNonRetriable(err):
		f.send(ctx, delivery{err: r.fatalError(err)})
		return b, actionWait, false
	}

	// A request at the deadline can only time out, so an earlier error explains the stall better.
	keepEarlierErr := f.lastErr != nil && f.clock.expired(time.Now())
	if !keepEarlierErr {
		f.lastErr = err
	}
	return b, actionWait, true
}

// checkBatch chooses the action after a successful fetch, which may have come from a new leader.
func (f *fetcher) checkBatch(ctx context.Context, b cursor.Batch) fetchAction {
	f.lastBounds = wire.Bounds{
		Start: b.LogStart, End: b.HighWatermark,
		Stable: b.LastStableOffset,
		Epoch:  b.Epoch,
	}

	action, err := f.checkTruncation(ctx, b)
	f.lastErr = err
	if action != actionAdvance {
		return action
	}

	f.replicas[b.Leader] = true
	if b.Gap && len(f.replicas) > 1 {
		// Replicas are compacted independently: this one may have removed the tombstone of a row read from another.
		return actionRestart
	}
	return afterFetch(f.position, f.target, b)
}

// checkRange looks up on which side of the log the position lies after OFFSET_OUT_OF_RANGE, and chooses the action.
func (f *fetcher) checkRange(ctx context.Context) (action fetchAction, logStart int64) {
	r := f.reader
	ctx, cancel := f.clock.requestContext(ctx)
	defer cancel()

	span, err := wire.ReadSpan(ctx, r.List, r.Topic.Name, r.Partition)
	if err != nil {
		return actionWait, 0 // the fetch is retried, and its error explains a stall
	}
	return outOfRange(f.position, f.target, span), span.Start
}

// advance moves the position past a batch, and sends its records to the Reader. It returns false if ctx ends first.
func (f *fetcher) advance(ctx context.Context, b cursor.Batch) bool {
	if f.reader.CopiesBytes {
		copyBytes(b.Records)
	}

	f.extendTarget(b)
	f.position = min(b.Next, f.target) // the Reader skips the records from the target on
	return f.send(ctx, delivery{records: b.Records, release: b.Release, bytes: b.Bytes, position: f.position, target: f.target, hasCompactedGap: b.Gap})
}

// extendTarget keeps a recovery from missing a key that its owner writes concurrently. Compaction may have removed the key's unread
// snapshot in favor of a snapshot above the target. The cleaner stops at the last stable offset, so the replacement lies below that offset.
func (f *fetcher) extendTarget(b cursor.Batch) {
	if f.reader.extendsTarget && b.Gap {
		f.target = max(f.target, b.LastStableOffset)
	}
}

// startOver has the Reader reset the receiver, and moves the position to the first offset of the read that the log
// still has. It returns false if ctx ends first.
func (f *fetcher) startOver(ctx context.Context, logStart int64) bool {
	reason := "the leader of the compacted snapshot log changed"
	if logStart > f.position {
		reason = "the snapshot log's start offset passed the recovery position"
	}
	f.reader.Log.Warn(reason+"; starting over", "position", f.position, "log_start", logStart)

	clear(f.replicas)
	f.position = max(f.start, logStart)
	return f.send(ctx, delivery{reset: true, position: logStart})
}

// sendStalled ends the read with a diagnosis of why it cannot advance.
func (f *fetcher) sendStalled(ctx context.Context) {
	s := f.reader.diagnoseStall(ctx, f.clock, f.position, f.target, f.lastBounds, f.lastErr)
	f.send(ctx, delivery{stall: &s})
}
