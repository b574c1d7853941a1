package restore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// The reading half of a recovery: what a fetch means is decided by
// afterFetch, outOfRange and lineage; the fetcher sends them, a step ahead of the delivery.

// step is what follows from a fetch.
type step int

const (
	stepOnward  step = iota // the position moved
	stepDone                // everything below the target is read
	stepWait                // nothing to read yet
	stepRestart             // the records delivered so far may include deleted keys
	stepCutOff              // the log ends below the target
)

// afterFetch decides what a fetch means that returned no error.
func afterFetch(position, target int64, b cursor.Batch) step {
	switch {
	case b.Next >= target:
		return stepDone
	case b.Next > position:
		return stepOnward
	case b.LogStart > position:
		return stepRestart
	default:
		return stepWait
	}
}

// outOfRange decides what OFFSET_OUT_OF_RANGE means, given the log as it was after it.
func outOfRange(position, target int64, log wire.Span) step {
	switch {
	case log.Start > position:
		return stepRestart
	case log.End >= 0 && log.End < target:
		return stepCutOff
	default:
		return stepWait // a leader that has not caught up
	}
}

// delivery is what the fetcher hands over: records, or the order to forget, or
// how it ended.
type delivery struct {
	records []*kgo.Record
	release func() // ends the use of the records
	bytes   int
	pos     int64
	gap     bool // some offsets below pos were compacted
	forget  bool
	done    bool
	err     error
}

// fetcher reads ahead of the delivery by one fetch.
type fetcher struct {
	r     *Reader
	epoch int32 // the leader epoch up to which the log is known to be whole
	clock *stall
	out   chan delivery
}

func newFetcher(r *Reader) *fetcher {
	return &fetcher{r: r, epoch: r.epoch, clock: newStall(r.StallTimeout, time.Now()), out: make(chan delivery)}
}

// send hands over, and leaves the time that it takes out of the deadline.
func (f *fetcher) send(ctx context.Context, d delivery) bool {
	select {
	case f.out <- d:
	case <-ctx.Done():
		return false
	}
	f.clock.progress(time.Now())
	return true
}

// CopyBytes gives the records bytes of their own: what a fetch returned is one buffer,
// and a single slice of it keeps all of it in memory. It is done here and not in
// the delivery, which has the receiver's work.
func CopyBytes(records []*kgo.Record) {
	for _, r := range records {
		r.Key, r.Value = bytes.Clone(r.Key), bytes.Clone(r.Value)
		for i := range r.Headers {
			if h := &r.Headers[i]; !format.Reserved(h.Key) {
				h.Value = bytes.Clone(h.Value)
			}
		}
	}
}

// lineage checks, when the leader has changed, that the new one's log still has
// everything below the target. A log that was cut and has grown again since
// looks whole by its offsets.
func (f *fetcher) lineage(ctx context.Context, b cursor.Batch) (step, error) {
	if f.epoch < 0 || b.Epoch <= f.epoch {
		return stepOnward, nil
	}
	ctx, cancel := f.clock.bound(ctx)
	defer cancel()
	end, err := wire.EpochEnd(ctx, f.r.Client, b.Leader, f.r.Topic.Name, f.r.Partition, f.epoch)
	if err != nil {
		return stepWait, fmt.Errorf("looking up the end offset of leader epoch %d: %w", f.epoch, err)
	}
	if end >= 0 && end < f.r.Info.Target {
		return stepCutOff, nil
	}
	f.epoch = b.Epoch
	return stepOnward, nil
}

func (f *fetcher) run(ctx context.Context) {
	r := f.r
	position, target := r.Info.Position, r.Info.Target
	if position >= target {
		f.send(ctx, delivery{done: true, pos: position})
		return
	}
	cur := cursor.New(r.Client, r.Topic, r.Partition, 0).Reuse(r.Keep != KeepSlices)
	defer cur.ReadAhead(ctx)()
	var last error        // of the requests since the last progress
	seen := wire.NoBounds // by the last fetch, if it was answered
	pause := time.Duration(0)
	start := position
	replicas := make(map[int32]bool) // the brokers that were read from since start
	for {
		cur.SetMaxBytes(r.FetchBytes(r.Slots.running()))
		bounded, cancel := f.clock.bound(ctx)
		b, err := cur.Fetch(bounded, position)
		cancel()
		var s step
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil && last == nil && f.clock.left(time.Now()) <= 0 {
			// The deadline cut the request short, which says nothing.
			f.send(ctx, delivery{err: r.stalled(ctx, f.clock, position, seen, nil)})
			return
		}
		seen = wire.NoBounds
		switch {
		case err == nil:
			seen = wire.Bounds{Span: wire.Span{Start: b.LogStart, End: b.HighWatermark}, Stable: b.LastStableOffset, Epoch: b.Epoch}
			if s, last = f.lineage(ctx, b); s == stepOnward {
				s = afterFetch(position, target, b)
				// Replicas are compacted independently: this one may have removed the tombstone of a row read from another.
				if replicas[b.Leader] = true; b.Gap && len(replicas) > 1 {
					s = stepRestart
				}
			}
		case ctx.Err() != nil:
			return
		case errors.Is(err, kerr.OffsetOutOfRange):
			bounded, cancel := f.clock.bound(ctx)
			now, lookErr := wire.ReadSpan(bounded, r.List, r.Topic.Name, r.Partition)
			cancel()
			s, last = stepWait, err
			if lookErr == nil {
				b.LogStart = now.Start
				s = outOfRange(position, target, now)
			}
		case errdefs.IsNonRetriable(err) || errors.Is(err, cursor.ErrRecreated):
			f.send(ctx, delivery{err: r.impossible(err)})
			return
		default:
			s = stepWait
			expired := last != nil && f.clock.left(time.Now()) <= 0 // the earlier error says more than a timeout
			if !expired && !errors.Is(err, cursor.ErrThrottled) {
				last = err
			}
		}
		switch s {
		case stepDone, stepOnward:
			pause = 0
			if r.Keep == KeepCopies {
				CopyBytes(b.Records)
			}
			next := min(b.Next, target) // what is behind that is not handed over
			if len(b.Records) > 0 || next > position {
				if !f.send(ctx, delivery{records: b.Records, release: b.Release, bytes: b.Bytes, pos: next, gap: b.Gap}) {
					return
				}
			}
			position = next
			if s == stepDone {
				f.send(ctx, delivery{done: true, pos: target})
				return
			}
			continue
		case stepRestart:
			why := "the leader of the compacted snapshot log changed"
			if b.LogStart > position {
				why = "the snapshot log's start offset passed the recovery position"
			}
			r.Log.Warn(why+"; starting over", "position", position, "log_start", b.LogStart)
			clear(replicas)
			if !f.send(ctx, delivery{forget: true}) {
				return
			}
			position, pause = max(start, b.LogStart), 0
			if position >= target {
				f.send(ctx, delivery{done: true, pos: position})
				return
			}
			continue
		case stepCutOff:
			f.send(ctx, delivery{err: r.stalled(ctx, f.clock, position, seen, last)})
			return
		}
		if f.clock.left(time.Now()) <= 0 {
			f.send(ctx, delivery{err: r.stalled(ctx, f.clock, position, seen, last)})
			return
		}
		pause = wait.Backoff(max(pause, time.Millisecond), 250*time.Millisecond)
		wait.Sleep(ctx, min(pause, max(f.clock.left(time.Now()), 0)))
	}
}
