package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// Recovery delivers every snapshot committed below the high watermark that is
// captured at its start, or an error. The target never moves.
//
//	capture log start, high watermark and leader epoch
//	until the position reaches the target
//	  fetch (committed records, and the position behind everything returned)
//	    progress: the stall deadline starts again
//	    nothing: a transaction is open, or the broker cannot read now; ask again
//	    another leader epoch: its log must still have the target
//	    out of range: below the log start, begin again and let the receiver
//	    forget; above the log end, the log was truncated
//	  hand over what was read, while the next fetch is under way
//
// The end is a position and never a record: the last offset below a high
// watermark is nearly always a commit marker, and the last record may have
// been aborted or compacted away. The bound is the high watermark and not what
// a read_committed reader takes for the end, the last stable offset: an open
// transaction pins that below snapshots that are committed, and a recovery
// bounded by it would miss them.
//
// Memory is bounded whatever the size of the topic: two answers of the leader
// (one under way, one being decoded) and two decoded parts (one being made, one being
// handed over).

// Recovered says what a recovery read.
type Recovered = RecoveryInfo

// Recover reads every committed snapshot of the partition, oldest first, and
// calls each for one after the other; a later snapshot of a key replaces an
// earlier one, and a nil Value means that the key is gone. Events up to its SourceOffset may
// still come again, as to any other key. Snapshots that this
// handle wrote before the call are included. The snapshot and its bytes are
// the receiver's to keep, and keep nothing else in memory (see
// UncopiedSnapshots).
//
// When records that were not read yet are deleted from the log's start
// meanwhile (DeleteRecords), or compaction may have removed an unread tombstone,
// what was delivered may hold keys that are gone:
// forget is called, and everything is delivered again. It is also called where all
// snapshots so far were deleted for a Rebuild: their SourceOffsets count no more, and
// what is delivered next is all that there is.
//
// Recover blocks until all is read. It waits for open transactions of others
// on the snapshot partition, and rides out broker failures; after
// RecoveryStallTimeout without progress, or at once where none can be made, it
// fails with a *RecoveryStalledError, whose Diagnosis says why and what to do.
// A *MismatchError says that the snapshots do not belong to the input; if the
// input cannot be asked about that for as long, the error says so. Other
// errors: that of each; ErrStateless; ErrRevoked, ErrLost and ErrClosed as soon
// as the partition is to be given up; ctx's. After an error nothing is known to
// be complete. At most RecoveryConcurrency recoveries run at a time, the
// smallest first, within RecoveryMaxBytes together.
func (p *Partition) Recover(ctx context.Context, each func(Snapshot) error, forget func()) (Recovered, error) {
	if each == nil || forget == nil {
		return Recovered{}, errors.New("persistence: Recover: both functions are required")
	}
	if p.m.cfg.stateless {
		return Recovered{}, fmt.Errorf("persistence: Recover: %w", ErrStateless)
	}
	if err := p.giveUpReason(); err != nil {
		return Recovered{}, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(p.takeoverCtx, func() { cancel(context.Cause(p.takeoverCtx)) })()

	seen := unscanned
	r := p.newRecovery()
	r.keep = keepCopies
	if p.m.cfg.uncopied {
		r.keep = keepSlices
	}
	err := r.runVerified(ctx, p.m.topics.tombstoneRetention, func(rec *kgo.Record) error {
		before := seen.rebuild
		user, source := seen.add(rec)
		if seen.rebuild && !before {
			forget() // also what the receiver has of the source offsets before
		}
		return each(Snapshot{Key: rec.Key, Value: rec.Value, SourceOffset: source, Headers: user, LogOffset: rec.Offset, Timestamp: rec.Timestamp})
	}, func() { seen = unscanned; forget() })
	if err == nil {
		err = p.checkRecovered(ctx, &seen)
	}
	if err != nil {
		r.publish(err)
	}
	r.info.Err = err
	return r.info, err
}

// RecoverMap is Recover into a map: the newest snapshot of each key, without
// the keys that are gone. All live keys are in memory then. Where keys are written at
// different times, use Recover: an event of a deleted key may come again.
func (p *Partition) RecoverMap(ctx context.Context) (map[string]Snapshot, Recovered, error) {
	state := make(map[string]Snapshot)
	stats, err := p.Recover(ctx, func(s Snapshot) error {
		if s.Value == nil {
			delete(state, string(s.Key))
		} else {
			state[string(s.Key)] = s
		}
		return nil
	}, func() { clear(state) })
	if err != nil {
		return nil, stats, err
	}
	return state, stats, nil
}

// recovery is one run through a snapshot partition.
type recovery struct {
	cl           *kgo.Client
	list         wire.Lister
	topic        wire.Topic
	partition    int32
	seenEnd      int64 // of the log, before: it cannot end lower; -1: not known
	newest       int64 // so many offsets before the target are read; 0: all
	stallTimeout time.Duration
	fetchBytes   func(running int) int32
	keep         keeping
	slots        *recoverySlots // nil: no other recoveries to mind
	readers      *readers       // likewise
	log          *slog.Logger
	trace        *Trace
	show         func(*RecoveryInfo) // is told the state, often

	info   RecoveryInfo
	sawGap bool // compaction has removed some of the offsets that were read
	began  time.Time
	stable int64 // when the target was captured
	epoch  int32 // of the leader then
}

// keeping says what the receiver of a recovery does with the bytes.
type keeping int

const (
	keepNothing keeping = iota
	keepCopies          // it may keep them, and gets copies
	keepSlices          // it may keep them, and gets slices of what was fetched
)

// snapshotsEnd is where the snapshot log ends at least, by the takeover and by what was written since.
func (p *Partition) snapshotsEnd() int64 {
	if p.commit == nil {
		return offsets.NoPosition
	}
	return p.commit.SnapshotsEnd()
}

func (p *Partition) newRecovery() *recovery {
	m := p.m
	return &recovery{
		cl: m.reader, list: m.topics.list, topic: m.topics.snapshot, partition: p.id, seenEnd: p.snapshotsEnd(), stallTimeout: m.cfg.stallTimeout, fetchBytes: m.cfg.fetchBytes,
		slots: m.recoveries, readers: m.readers, log: p.log, trace: &m.cfg.trace, show: p.recovery.Store,
	}
}

// newReading is a recovery of nobody's partition, by a client that consumes nothing. A stallTimeout of 0 is the
// default.
func newReading(cl *kgo.Client, topic wire.Topic, partition int32, stallTimeout time.Duration, log *slog.Logger) *recovery {
	d, nobody := defaults(), Trace{}.and(Trace{})
	return &recovery{
		cl: cl, list: wire.NewLister(cl), topic: topic, partition: partition, stallTimeout: cmp.Or(stallTimeout, d.stallTimeout), fetchBytes: d.fetchBytes,
		log: log, trace: &nobody, show: func(*RecoveryInfo) {},
	}
}

// maxRereads limits how often runVerified starts over.
const maxRereads = 3

// runVerified is run up to the high watermark, for a receiver that must see every deletion. During a
// read that outlasts delete.retention.ms, the cleaner can remove the tombstone of a row that was already
// delivered. The row is then gone too, so counting the log's records again reveals it.
func (r *recovery) runVerified(ctx context.Context, retention time.Duration, each func(*kgo.Record) error, forget func()) error {
	for rereads := 0; ; rereads++ {
		err := r.run(ctx, offsets.NoPosition, each, forget)
		if r.info.Restarts += rereads; err != nil || !r.sawGap || r.info.Took <= retention/2 {
			return err
		}
		recount := newReading(r.cl, r.topic, r.partition, r.stallTimeout, slog.New(slog.DiscardHandler))
		recount.fetchBytes, recount.slots, recount.readers = r.fetchBytes, r.slots, r.readers
		if _, err := recount.scan(ctx, r.info.Target); err != nil || recount.info.Records == r.info.Records {
			return err
		}
		err = fmt.Errorf("the log was compacted during a read of %v, so tombstones may have expired; raise delete.retention.ms from %d to over twice that time", r.info.Took, retention.Milliseconds())
		if rereads == maxRereads {
			return r.impossible(err)
		}
		r.log.Warn("recovery is starting over", "error", err)
		forget()
	}
}

// run reads up to target, or to the high watermark of now.
func (r *recovery) run(ctx context.Context, target int64, each func(*kgo.Record) error, forget func()) (err error) {
	r.began, r.epoch = time.Now(), wire.NoEpoch
	r.info = RecoveryInfo{Topic: r.topic.Name, Partition: r.partition, Start: offsets.NoPosition, Position: offsets.NoPosition, Target: offsets.NoPosition}
	r.publish(nil)
	captured := false
	defer func() {
		info := r.publish(err)
		r.info.Took = info.Took
		if captured {
			r.trace.RecoveryDone(*info)
		}
	}()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if err := r.capture(ctx, target); err != nil {
		return err
	}
	captured = true
	r.publish(nil)
	if r.slots != nil {
		if !r.slots.enter(ctx, r.info.Target-r.info.Start) {
			return context.Cause(ctx)
		}
		defer r.slots.leave()
		if r.cl, err = r.readers.take(); err != nil {
			return err
		}
		defer r.readers.give(r.cl)
	}
	r.began = time.Now()
	r.trace.RecoveryStarted(*r.publish(nil))

	var background sync.WaitGroup
	defer background.Wait()
	defer cancel()
	f := newFetcher(r)
	background.Go(func() { f.run(ctx) })
	background.Go(func() { r.warnIfHeld(ctx) })
	progress := time.NewTicker(progressInterval)
	defer progress.Stop()
	told := offsets.NoPosition
	for {
		select {
		case d := <-f.out:
			switch {
			case d.err != nil:
				return d.err
			case d.done:
				r.info.Position = d.pos
				r.log.Info("recovered", "records", r.info.Records, "bytes", r.info.Bytes, "target", r.info.Target, "took", time.Since(r.began))
				return nil
			case d.forget:
				r.info.Restarts++
				r.info.Records, r.info.Tombstones, r.info.Keyless = 0, 0, 0
				forget()
			default:
				if err := r.deliver(ctx, d, each); err != nil {
					return err
				}
				r.publish(nil)
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-progress.C:
			info := r.publish(nil)
			r.logProgress(info, told)
			told = info.Position
			r.trace.RecoveryProgress(*info)
		}
	}
}

// progressInterval is how often a recovery tells how far it is.
const progressInterval = 5 * time.Second

// logProgress tells how far a slow recovery is, compared with the last time.
func (r *recovery) logProgress(info *RecoveryInfo, before int64) {
	sofar := []any{"position", info.Position, "target", info.Target, "records", info.Records, "bytes", info.Bytes, "for", info.Took.Round(time.Second)}
	if info.Position == before {
		r.log.Info("recovery stands still", append(sofar, "fails_after", r.stallTimeout)...)
		return
	}
	rate := func(n int64) int64 { return int64(float64(n) / info.Took.Seconds()) }
	r.log.Info("recovering", append(sofar, "records_per_second", rate(info.Records), "bytes_per_second", rate(info.Bytes),
		"estimate", info.Left().Round(time.Second))...)
}

// publish shows the state of the recovery to Health.
func (r *recovery) publish(err error) *RecoveryInfo {
	info := r.info
	info.Took, info.Err = time.Since(r.began), err
	r.show(&info)
	return &info
}

func (r *recovery) deliver(ctx context.Context, d delivery, each func(*kgo.Record) error) error {
	r.info.Position, r.sawGap = d.pos, r.sawGap || d.gap
	r.info.Bytes += int64(d.bytes)
	for _, rec := range d.records {
		if rec.Offset >= r.info.Target {
			break // appended since the target was captured
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if rec.Key == nil {
			r.info.Keyless++
			continue
		}
		r.info.Records++
		if rec.Value == nil {
			r.info.Tombstones++
		}
		if err := each(rec); err != nil {
			return err
		}
	}
	d.release()
	return nil
}

// capture fixes the target. A broker that has not heard yet that it leads no more says that the log ends below what is
// known of it, and is not believed; if that lasts, the log was truncated.
func (r *recovery) capture(ctx context.Context, target int64) error {
	known := max(target, r.seenEnd)
	clock := newStall(r.stallTimeout, time.Now())
	for pause := 5 * time.Millisecond; ; pause = min(pause*2, time.Second) {
		bounded, cancel := clock.bound(ctx)
		b, err := wire.ReadBounds(bounded, r.list, r.topic.Name, r.partition)
		if err == nil && b.End < known {
			if r.info.Target != known {
				r.info.Target = known
				r.log.Warn("the snapshot partition is said to end below what is known of it; asking again", "end", b.End, "target", known, "waits_at_most", r.stallTimeout)
			}
			err = r.whyShorter(bounded, b.End)
		}
		cancel()
		if err == nil {
			if target == offsets.NoPosition {
				target = b.End
			}
			if r.newest > 0 {
				b.Start = max(b.Start, target-r.newest)
			}
			r.info.Target, r.info.Position, r.info.Start, r.epoch, r.stable = target, b.Start, b.Start, b.Epoch, b.Stable
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if errdefs.IsImpossible(err) || errors.Is(err, cursor.ErrRecreated) {
			return r.impossible(err)
		}
		if clock.left(time.Now()) <= 0 {
			return r.stalled(ctx, clock, r.info.Position, b, err)
		}
		wait.Sleep(ctx, pause)
	}
}

// whyShorter is the error of a log that is said to end below what is known of it.
func (r *recovery) whyShorter(ctx context.Context, end int64) error {
	if t, _, err := wire.Describe(ctx, r.cl, r.topic.Name, 1); err == nil && format.OtherTopic(format.TopicID(t.TopicID), format.TopicID(r.topic.ID)) {
		return cursor.ErrRecreated
	}
	return fmt.Errorf("the log is said to end at %d", end)
}

func (r *recovery) impossible(err error) error {
	return fmt.Errorf("persistence: recovery of partition %d of snapshot topic %s: %w", r.partition, r.topic.Name, err)
}

// warnIfHeld says at once what a recovery will have to wait for.
func (r *recovery) warnIfHeld(ctx context.Context) {
	if r.stable >= r.info.Target {
		return
	}
	d := conclude(diagnose.Collect(ctx, r.cl, r.topic.Name, r.partition, r.info.Target, r.epoch))
	if d.Condition == Readable || ctx.Err() != nil {
		return // over meanwhile
	}
	r.log.Warn("the snapshot partition cannot be read up to its end yet; recovery waits", "target", r.info.Target,
		"last_stable_offset", d.LastStableOffset, "waits_at_most", r.stallTimeout, "condition", d.Condition, "diagnosis", d)
}

// stalled makes the error of a recovery that stands still. seen are the bounds
// that the last fetch told, if it was answered.
func (r *recovery) stalled(ctx context.Context, clock *stall, position int64, seen wire.Bounds, cause error) error {
	f := diagnose.Collect(ctx, r.cl, r.topic.Name, r.partition, r.info.Target, r.epoch)
	if f.Bounds.End < 0 && seen.End >= 0 {
		f.Bounds = seen
		f.Notes = append(f.Notes, "the log's bounds now; they are as of the last fetch")
		if f.Unreachable != nil {
			f.Notes = append(f.Notes, f.Unreachable.Error())
			f.Unreachable = nil
		}
	}
	d := conclude(f)
	if d.Condition == Readable {
		d.Condition = ConditionUnknown
		d.Finding += " now, and yet it was not"
	}
	return &RecoveryStalledError{Topic: r.topic.Name, Partition: r.partition, Target: r.info.Target, Position: position,
		Stalled: clock.stalled(time.Now()), Diagnosis: d, Cause: cause}
}
