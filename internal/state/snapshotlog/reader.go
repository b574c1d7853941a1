package snapshotlog

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Hooks report progress and build the public error types. All but Stalled may be nil.
type Hooks struct {
	Started, Progress, Done func(Progress)
	// Attempted is called with the result of each request, and the time when it began.
	Attempted func(began time.Time, err error)
	// Blocked is called at the start if the last stable offset is below the target.
	Blocked func(log *slog.Logger, facts diagnose.Facts, timeout time.Duration)
	// Stalled returns the error of a read that cannot make progress.
	Stalled func(facts diagnose.Facts, position int64, stalled time.Duration, cause error) error
}

func report(hook func(Progress), info *Progress) {
	if hook != nil {
		hook(*info)
	}
}

// Config describes one read of a snapshot partition.
type Config struct {
	Client       *kgo.Client
	List         wire.Lister
	Topic        wire.Topic
	Partition    int32
	KnownEnd     int64 // a lower bound of the log's end offset; -1 if unknown
	TailOffsets  int64 // read only this many offsets before the target; 0 reads all
	StallTimeout time.Duration
	FetchBytes   func(running int) int32
	CopiesBytes  bool   // the receiver may retain the bytes of records after its callback returns
	Slots        *Slots // limits concurrent recoveries; nil for no limit
	Pool         *Pool  // supplies the client for fetching; required with Slots
	Log          *slog.Logger
	Hooks        Hooks
	OnUpdate     func(*Progress) // called whenever the progress changes
}

// Reader reads one snapshot partition. It is not safe for concurrent use.
type Reader struct {
	Config

	Info         Progress
	LogStart     int64 // the log's start offset when the read began or last started over
	sawGap       bool  // compaction has removed some of the offsets that were read
	began        time.Time
	stableOffset int64 // the last stable offset when the target was captured
	epoch        int32 // the leader epoch when the target was captured

	extendsTarget bool             // a gap raises the target; see fetcher.extendTarget
	liveKeys      *cursor.LiveKeys // of the delivered records; nil until DrainVerified starts over
}

// CaptureHighWatermark looks up the log's current high watermark, and makes it the target of DrainVerified.
func (r *Reader) CaptureHighWatermark(ctx context.Context) error {
	return r.begin(ctx, offsets.NoPosition)
}

// maxRereads limits how often DrainVerified starts over.
const maxRereads = 3

// DrainVerified reads up to the captured high watermark, and verifies that the receiver saw every
// deletion. During a read that outlasts retention (delete.retention.ms), the cleaner can remove the
// tombstone of a row that was already delivered. The row is then gone too, so counting the log's
// records again reveals it. A retention of 0 also stands for an unknown setting.
//
// Any compaction changes that count. If the read has to start over, it therefore compares the live keys, which takes memory.
//
// The read continues beyond the high watermark if compaction may have replaced an unread snapshot with a newer snapshot.
func (r *Reader) DrainVerified(ctx context.Context, retention time.Duration, receive func(*kgo.Record) error, reset func()) error {
	r.extendsTarget = true
	defer func() { r.liveKeys = nil }()

	restarts := 0 // before the current read, which counts its own from zero
	for rereads := 0; ; rereads++ {
		err := r.drain(ctx, receive, reset)
		r.Info.Restarts += restarts
		if err != nil {
			return err
		}
		r.Log.Info("recovered", "records", r.Info.Records, "bytes", r.Info.Bytes, "target", r.Info.Target, "took", r.Info.Took)

		mayHaveMissedTombstone := r.sawGap && r.Info.Took > cursor.SafeTombstoneAge(retention)
		if !mayHaveMissedTombstone {
			return nil
		}
		isComplete, err := r.verify(ctx, receive)
		if err != nil || isComplete {
			return err
		}

		err = compactedError(r.Info.Took, retention)
		if rereads == maxRereads {
			return r.fatalError(err)
		}
		r.Log.Warn("recovery is starting over", "error", err)
		restarts = r.Info.Restarts + 1
		r.liveKeys = cursor.NewLiveKeys()
		reset()

		// The target stays the same, but the log start and the leader epoch may have changed.
		if err := r.begin(ctx, r.Info.Target); err != nil {
			r.Info.Restarts += restarts
			return err
		}
	}
}

// compactedError explains why a read may have missed a tombstone.
func compactedError(took, retention time.Duration) error {
	remedy := fmt.Sprintf("raise delete.retention.ms from %d to over twice that time", retention.Milliseconds())
	if retention == 0 {
		remedy = "delete.retention.ms is unknown or 0; allow DescribeConfigs on the topic, and keep the setting at over twice that time"
	}
	return fmt.Errorf("the log was compacted during a read of %v, so tombstones may have expired; %s", took, remedy)
}

// silent returns a new reader that logs nothing and reports no progress. Its receiver must not retain bytes.
func (r *Reader) silent() *Reader {
	silent := &Reader{Config: r.Config}
	silent.CopiesBytes = false
	silent.Log = slog.New(slog.DiscardHandler)
	silent.OnUpdate = func(*Progress) {}
	silent.Hooks = Hooks{Blocked: r.Hooks.Blocked, Stalled: r.Hooks.Stalled}
	return silent
}

// ReadTail passes the records in [from, to) to receive. It is no recovery: it reports no progress, and waits for no slot. receive must
// not retain bytes. isCompacted says that the log lacks some of those offsets.
func (r *Reader) ReadTail(ctx context.Context, from, to int64, receive func(*kgo.Record) error, reset func()) (isCompacted bool, err error) {
	tail := r.silent()
	tail.TailOffsets = to - from
	tail.Slots = nil
	tail.Hooks.Attempted = r.Hooks.Attempted

	err = tail.run(ctx, to, receive, reset)
	return tail.sawGap || tail.LogStart > from, err
}

// verify reads the log a second time, and reports whether the first pass has missed no deletion.
//
// Concurrent writes can replace the rows of live keys. When verify compares keys, it therefore passes the records above the target to receive.
func (r *Reader) verify(ctx context.Context, receive func(*kgo.Record) error) (isComplete bool, err error) {
	second := r.silent()
	if r.liveKeys == nil {
		_, err = second.Scan(ctx, r.Info.Target)
		return second.Info.Records == r.Info.Records, err
	}

	second.CopiesBytes = r.CopiesBytes
	second.extendsTarget = true
	hasRestarted := false
	compare := func(rec *kgo.Record) error {
		switch {
		case hasRestarted: // the result is known, and receive must not get a record twice
			return nil
		case rec.Offset < r.Info.Target:
			r.liveKeys.Confirm(rec)
			return nil
		}

		r.liveKeys.Replace(rec)
		r.count(rec)
		return receive(rec)
	}

	err = second.run(ctx, r.Info.Target, compare, func() { hasRestarted = true })
	if err != nil || hasRestarted || !r.liveKeys.AllConfirmed() {
		return false, err
	}

	r.Info.Target = second.Info.Target
	r.Info.Position = second.Info.Position
	return true, nil
}

func (r *Reader) count(rec *kgo.Record) {
	r.Info.Records++
	if rec.Value == nil {
		r.Info.Tombstones++
	}
}

// run calls receive for each committed record with a key below target, or below the current high
// watermark if target is offsets.NoPosition. If the read has to start over, it first calls reset,
// which must discard everything received. Both callbacks run on the calling goroutine.
func (r *Reader) run(ctx context.Context, target int64, receive func(*kgo.Record) error, reset func()) error {
	if err := r.begin(ctx, target); err != nil {
		return err
	}
	return r.drain(ctx, receive, reset)
}

// begin resets the progress, and fixes the range of offsets to read. target is as for run. A read that fails
// here has not started, so neither Hooks.Started nor Hooks.Done is called.
func (r *Reader) begin(ctx context.Context, target int64) error {
	r.began = time.Now()
	r.epoch = wire.NoEpoch
	r.Info = NewProgress(r.Topic.Name, r.Partition)
	r.Publish(nil)

	err := r.captureTarget(ctx, target)
	r.Info.Took = r.Publish(err).Took
	return err
}

// drain waits for a slot, and reads the range of offsets that begin has fixed.
func (r *Reader) drain(ctx context.Context, receive func(*kgo.Record) error, reset func()) (err error) {
	defer func() {
		info := r.Publish(err)
		r.Info.Took = info.Took
		report(r.Hooks.Done, info)
	}()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// The wait for a slot follows the capture, because the smallest recovery goes first.
	if r.Slots != nil {
		if !r.Slots.acquire(ctx, r.Info.Target-r.Info.Start) {
			return context.Cause(ctx)
		}
		defer r.Slots.release()
		if running := r.Slots.Shared; running != nil {
			running.Add(1)
			defer running.Add(-1)
		}

		pooled, err := r.Pool.get()
		if err != nil {
			return err
		}
		defer r.Pool.put(pooled)

		// A verification or a second read must begin with the original client, because the pool counts the users of its own.
		original := r.Client
		r.Client = pooled
		defer func() { r.Client = original }()
	}

	r.began = time.Now() // the wait for a slot is not part of the read
	report(r.Hooks.Started, r.Publish(nil))
	return r.readToTarget(ctx, receive, reset)
}

// readToTarget starts a fetcher, and passes its deliveries to the callbacks until it is done or fails.
func (r *Reader) readToTarget(ctx context.Context, receive func(*kgo.Record) error, reset func()) error {
	ctx, cancel := context.WithCancel(ctx)
	var background sync.WaitGroup
	defer background.Wait()
	defer cancel()

	f := newFetcher(r)
	capturedTarget := r.Info.Target // deliver changes r.Info concurrently
	background.Go(func() { f.run(ctx) })
	background.Go(func() { r.warnIfBlocked(ctx, capturedTarget) })

	progress := time.NewTicker(progressInterval)
	defer progress.Stop()
	loggedPosition := offsets.NoPosition
	for {
		select {
		case d := <-f.out:
			switch {
			case d.err != nil:
				return d.err
			case d.stall != nil:
				return r.stalledError(*d.stall)
			case d.done:
				r.reportAttempt(ctx, time.Now(), nil) // an empty log needs no fetch
				r.Info.Position = d.position
				return nil
			case d.reset:
				r.Info.Restarts++
				r.LogStart = max(r.LogStart, d.position)
				r.Info.Records = 0
				r.Info.Tombstones = 0
				r.Info.Keyless = 0
				if r.liveKeys != nil {
					r.liveKeys = cursor.NewLiveKeys()
				}
				reset()
			default:
				if err := r.deliver(ctx, d, receive); err != nil {
					return err
				}
				r.Publish(nil)
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-progress.C:
			info := r.Publish(nil)
			r.logProgress(info, loggedPosition)
			loggedPosition = info.Position
			report(r.Hooks.Progress, info)
		}
	}
}

// progressInterval is how often a recovery logs its progress and calls Hooks.Progress.
const progressInterval = 5 * time.Second

// logProgress logs the recovery's rate, or that it is stalled if it is still at the previously
// logged position.
func (r *Reader) logProgress(info *Progress, loggedPosition int64) {
	attrs := []any{
		"position", info.Position, "target", info.Target,
		"records", info.Records, "bytes", info.Bytes, "for", info.Took.Round(time.Second),
	}
	if info.Position == loggedPosition {
		r.Log.Info("recovery stalled", append(attrs, "fails_after", r.StallTimeout)...)
		return
	}

	rate := func(n int64) int64 { return int64(float64(n) / info.Took.Seconds()) }
	r.Log.Info("recovering", append(attrs, "records_per_second", rate(info.Records), "bytes_per_second", rate(info.Bytes),
		"estimate", info.TimeLeft().Round(time.Second))...)
}

// Publish passes a copy of the current progress to OnUpdate, and returns the copy.
func (r *Reader) Publish(err error) *Progress {
	info := r.Info
	info.Took = time.Since(r.began)
	info.Err = err
	r.OnUpdate(&info)
	return &info
}

// deliver counts a delivery's records, and passes those with a key to receive.
func (r *Reader) deliver(ctx context.Context, d delivery, receive func(*kgo.Record) error) error {
	r.sawGap = r.sawGap || d.hasCompactedGap
	r.Info.Position = d.position
	r.Info.Target = d.target
	r.Info.Bytes += int64(d.bytes)

	for _, rec := range d.records {
		if rec.Offset >= r.Info.Target {
			break // appended since the target was captured
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if rec.Key == nil {
			r.Info.Keyless++
			continue
		}

		r.count(rec)
		if r.liveKeys != nil {
			r.liveKeys.Read(rec)
		}
		if err := receive(rec); err != nil {
			return err
		}
	}

	d.release()
	return nil
}

// captureTarget looks up the log's bounds and sets the read's start and target. A former leader that
// is unaware of its successor can report an end below KnownEnd or target, so the lookup is then
// retried. If that persists until the stall deadline, the log was truncated.
func (r *Reader) captureTarget(ctx context.Context, target int64) error {
	knownEnd := max(target, r.KnownEnd)
	clock := newStallClock(r.StallTimeout, time.Now())
	for range wait.Attempts(ctx, 5*time.Millisecond, time.Second) {
		began := time.Now()
		reqCtx, cancel := clock.requestContext(ctx)
		b, err := r.readBounds(reqCtx, knownEnd)
		cancel()
		if err != nil { // only a fetch shows that an outage of the read has ended
			r.reportAttempt(ctx, began, err)
		}

		switch {
		case err == nil:
			r.setRange(b, target)
			return nil
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case errdefs.IsNonRetriable(err):
			return r.fatalError(err)
		case clock.expired(time.Now()):
			return r.stalledError(r.diagnoseStall(ctx, clock, r.Info.Position, r.Info.Target, b, err))
		}
	}
	return context.Cause(ctx)
}

// reportAttempt calls Hooks.Attempted, unless the read was canceled.
func (r *Reader) reportAttempt(ctx context.Context, began time.Time, err error) {
	if r.Hooks.Attempted != nil && ctx.Err() == nil {
		r.Hooks.Attempted(began, err)
	}
}

// readBounds looks up the log's bounds. If the log ends below knownEnd, it returns them with an error.
func (r *Reader) readBounds(ctx context.Context, knownEnd int64) (wire.Bounds, error) {
	b, err := wire.ReadBounds(ctx, r.List, r.Topic.Name, r.Partition)
	if err != nil || b.End >= knownEnd {
		return b, err
	}

	warned := r.Info.Target == knownEnd
	if !warned {
		r.Info.Target = knownEnd // the diagnosis of a stall compares the log with the target
		r.Log.WarnContext(repeats.Limited, "the snapshot partition's high watermark is lower than previously seen; retrying",
			"end", b.End, "target", knownEnd, "waits_at_most", r.StallTimeout)
	}
	return b, r.shortLogError(ctx, b.End)
}

// setRange fixes the offsets to read in a log with the bounds b. The read ends at target, or at the log's end if
// target is offsets.NoPosition. A positive TailOffsets limits the read to that many offsets before its end.
func (r *Reader) setRange(b wire.Bounds, target int64) {
	if target == offsets.NoPosition {
		target = b.End
	}
	start := b.Start
	if r.TailOffsets > 0 {
		start = max(start, target-r.TailOffsets)
	}

	r.Info.Start = start
	r.Info.Position = start
	r.Info.Target = target
	r.LogStart = b.Start
	r.epoch = b.Epoch
	r.stableOffset = b.Stable
}

// shortLogError returns the error for a log that ends below its known end: cursor.ErrRecreated if
// the topic ID has changed, or else a retriable error.
func (r *Reader) shortLogError(ctx context.Context, end int64) error {
	const maxAge = time.Nanosecond // bypasses kgo's metadata cache
	t, _, err := wire.Describe(ctx, r.Client, r.Topic.Name, maxAge)
	if err == nil && format.TopicIDsDiffer(format.TopicID(t.TopicID), format.TopicID(r.Topic.ID)) {
		return cursor.ErrRecreated
	}
	return errdefs.Mark(errdefs.Suspect, fmt.Errorf("the leader reports high watermark %d, which is lower than previously seen", end))
}

func (r *Reader) fatalError(err error) error {
	return fmt.Errorf("persistence: recovery of partition %d of snapshot topic %s: %w", r.Partition, r.Topic.Name, err)
}

// warnIfBlocked calls Hooks.Blocked if an open transaction holds the last stable offset below the
// target.
func (r *Reader) warnIfBlocked(ctx context.Context, target int64) {
	if r.stableOffset >= target || r.Hooks.Blocked == nil {
		return
	}

	facts := diagnose.Collect(ctx, r.Client, r.Topic.Name, r.Partition, target, r.epoch)
	if ctx.Err() == nil {
		r.Hooks.Blocked(r.Log, facts, r.StallTimeout)
	}
}

type stall struct {
	facts    diagnose.Facts
	position int64
	lasted   time.Duration
	cause    error
}

// stalledError returns the error of a stalled recovery. The hook may cancel the read, so it must run on the goroutine that
// returns the error: a delivery could lose the race against the cancellation.
func (r *Reader) stalledError(s stall) error {
	return r.Hooks.Stalled(s.facts, s.position, s.lasted, s.cause)
}

// diagnoseStall finds out why the recovery cannot advance. lastBounds, from the last fetch, are used if the current bounds
// cannot be looked up.
func (r *Reader) diagnoseStall(ctx context.Context, clock *stallClock, position, target int64, lastBounds wire.Bounds, cause error) stall {
	facts := diagnose.Collect(ctx, r.Client, r.Topic.Name, r.Partition, target, r.epoch)
	hasOnlyLastBounds := facts.Bounds.End < 0 && lastBounds.End >= 0
	if hasOnlyLastBounds {
		facts.Bounds = lastBounds
		facts.Notes = append(facts.Notes, "the log's current bounds (showing those of the last fetch)")
		if facts.Unreachable != nil {
			facts.Notes = append(facts.Notes, facts.Unreachable.Error())
			facts.Unreachable = nil // or the diagnosis would blame the leader, and ignore the bounds of the fetch that it has just answered
		}
	}
	return stall{facts: facts, position: position, lasted: clock.elapsed(time.Now()), cause: cause}
}
