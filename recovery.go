package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/follow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafkaopts"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/wire"
)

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

	seen := restore.Unscanned
	r := p.newRecovery()
	r.Keep = restore.KeepCopies
	if p.m.cfg.uncopied {
		r.Keep = restore.KeepSlices
	}
	err := r.RunVerified(ctx, p.m.topics.TombstoneRetention, func(rec *kgo.Record) error {
		before := seen.Rebuild
		user, source := seen.Add(rec)
		if seen.Rebuild && !before {
			forget() // also what the receiver has of the source offsets before
		}
		return each(Snapshot{Key: rec.Key, Value: rec.Value, SourceOffset: source, Headers: user, LogOffset: rec.Offset, Timestamp: rec.Timestamp})
	}, func() { seen = restore.Unscanned; forget() })
	if err == nil {
		err = p.checkRecovered(ctx, &seen)
	}
	if err != nil {
		r.Publish(err)
	}
	r.Info.Err = err
	return Recovered(r.Info), err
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

// snapshotsEnd is where the snapshot log ends at least, by the takeover and by what was written since.
func (p *Partition) snapshotsEnd() int64 {
	if p.commit == nil {
		return offsets.NoPosition
	}
	return p.commit.SnapshotsEnd()
}

func (p *Partition) newRecovery() *restore.Reader {
	m := p.m
	return &restore.Reader{Config: restore.Config{
		Client: m.reader, List: m.topics.List, Topic: m.topics.Snapshot, Partition: p.id, KnownEnd: p.snapshotsEnd(), StallTimeout: m.cfg.stallTimeout, FetchBytes: m.cfg.fetchBytes,
		Slots: m.recoveries, Pool: m.readers, Log: p.log, OnUpdate: func(i *restore.Progress) { p.recovery.Store((*RecoveryInfo)(i)) },
		Hooks: restore.Hooks{Blocked: warnIfBlocked, Stalled: newStalledError,
			Started:  func(i restore.Progress) { m.cfg.trace.RecoveryStarted(RecoveryInfo(i)) },
			Progress: func(i restore.Progress) { m.cfg.trace.RecoveryProgress(RecoveryInfo(i)) },
			Done:     func(i restore.Progress) { m.cfg.trace.RecoveryDone(RecoveryInfo(i)) },
		},
	}}
}

// newReading is a recovery of nobody's partition, by a client that consumes nothing. A stallTimeout of 0 is the
// default.
func newReading(cl *kgo.Client, topic wire.Topic, partition int32, stallTimeout time.Duration, log *slog.Logger) *restore.Reader {
	d := defaults()
	return &restore.Reader{Config: restore.Config{
		Client: cl, List: wire.NewLister(cl), Topic: topic, Partition: partition, StallTimeout: cmp.Or(stallTimeout, d.stallTimeout), FetchBytes: d.fetchBytes,
		Log: log, Hooks: restore.Hooks{Blocked: warnIfBlocked, Stalled: newStalledError}, OnUpdate: func(*restore.Progress) {},
	}}
}

// checkRecovered restores each input's stream time from the recovered snapshots, in case the last
// commit had none, and verifies that their source offsets lie within the input logs.
func (p *Partition) checkRecovered(ctx context.Context, seen *restore.Summary) error {
	timeout := p.m.cfg.stallTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("all snapshots were read, but listing the input's end offset timed out after %v (RecoveryStallTimeout)", timeout))
	defer cancel()
	for i, in := range p.inputs.All {
		stored := seen.OfInput(i, in.Topic.Name)
		in.Offsets.StreamTime.Raise(0, stored.StreamTime)
		if !isSourceAbove(stored.Source, in.End) {
			continue
		}
		var log wire.Span // may have grown since the takeover
		err := p.rideOut(ctx, "looking up the input log", func() (err error) {
			log, err = in.Topic.Span(ctx, p.id)
			return err
		})
		if err != nil {
			return err
		}
		if !isSourceAbove(stored.Source, log.End) {
			continue
		}
		e := &MismatchError{SourceAboveInput, Agreement{Topic: in.Topic.Name, SnapshotTopic: p.m.topics.Snapshot.Name, Partition: p.id,
			InputStart: log.Start, InputEnd: log.End, Source: stored.Source,
			Committed: in.Resume().Offset, Start: offsets.NoPosition, End: offsets.NoPosition, VouchedEnd: offsets.NoPosition, Committable: offsets.NoPosition}}
		c := p.m.cfg.choice(SourceAboveInput)
		if p.reportMismatch(e, c); c == Fail {
			return e
		}
	}
	return nil
}

// Table keeps a copy of a compacted topic that another application writes, such as a service's snapshots. The copy is
// the caller's; flow.View is a ready-made one.
//
// Calls for one partition are sequential, calls for different partitions concurrent. A slow call delays other partitions.
type Table struct {
	Topic string // required
	// Each gets the committed records of a partition, oldest first: a later one of a key replaces an earlier
	// one, and a nil Value deletes the key. It may keep the bytes. Its error ends Follow. Required.
	Each func(partition int32, s Snapshot) error
	// Forget is called when the copy of a partition may be wrong: the log was truncated or recreated, or tombstones
	// may have expired unread. The whole partition is then delivered again. Required.
	Forget func(partition int32)
	// CaughtUp is called when a partition is loaded, at first and after Forget. May be nil.
	CaughtUp func(partition int32)
	// Ready is called once, when all partitions have caught up. May be nil.
	Ready func()
	// StallTimeout is how long Follow retries without progress before Ready. The default is that of RecoveryStallTimeout.
	StallTimeout time.Duration
	// Logger is slog.Default() by default.
	Logger *slog.Logger
	// Trim is called when retention or DeleteRecords has raised the log start. It must drop the partition's rows whose
	// LogOffset is lower. If it is nil, Forget is called instead.
	Trim func(partition int32, logStart int64)
	// Remove, if set, is called instead of Each for tombstones that carry this library's headers. They apply to their
	// partition only: after a repartition, the key may be live in another one.
	Remove func(partition int32, key []byte)
	// Progress is called for each new partition and after each fetch, also an empty or failed one. May be nil.
	Progress func(partition int32, p TableProgress)
}

// TableProgress says how current the copy of a partition is.
type TableProgress struct {
	Position int64 // the next offset to read
	End      int64 // the last high watermark seen
	// AsOf is a time before which all committed records were delivered and all added partitions reported. It is zero
	// until the partition is first loaded.
	AsOf    time.Time
	Loading bool  // CaughtUp is still to come
	Removed bool  // the topic was recreated without this partition
	Err     error // of the last attempt, which is retried
}

// Follow loads the table and delivers its changes until ctx ends, or that of kgo.WithContext. Then it returns nil. The
// options say how the cluster is reached, as those of Kafka; group and topic options are ignored. Hooks that register
// something with a client, as kprom does, need an instance of their own. ACLs: Read and DescribeConfigs on the topic.
//
// Before Ready it fails if the topic does not exist, is not compacted or may not be read, and after StallTimeout (with a
// *RecoveryStalledError once the partitions are known). After Ready it retries all broker errors, and reports them to
// Progress and the log. An error of Each and kgo.ErrMaxDecompress end it at any time.
func (t Table) Follow(ctx context.Context, kafka ...kgo.Opt) error {
	if t.Topic == "" || t.Each == nil || t.Forget == nil || t.StallTimeout < 0 {
		return fmt.Errorf("persistence: Table: Topic, Each and Forget are required, and StallTimeout must not be negative; got Topic %q, Each set: %t, Forget set: %t, StallTimeout %v", t.Topic, t.Each != nil, t.Forget != nil, t.StallTimeout)
	}
	cl, err := kafkaopts.NewTableClient(kafka)
	if err != nil {
		return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
	}
	defer cl.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(cl.Context(), cancel)() // which the options may have set
	log, timeout := cmp.Or(t.Logger, slog.Default()).With("topic", t.Topic), cmp.Or(t.StallTimeout, defaults().stallTimeout)
	err = follow.Run(ctx, follow.Config{Client: cl, Topic: t.Topic, Sink: tableSink{ctx, t}, Logger: log, StallTimeout: timeout})
	if ctx.Err() != nil {
		return nil
	}
	if s, ok := errors.AsType[*follow.StalledError](err); ok {
		err = newStalledError(diagnose.Collect(ctx, cl, t.Topic, s.Partition, s.Target, s.LeaderEpoch), s.Position, time.Since(s.Since), s.Cause)
	}
	return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
}

// tableSink adapts a Table's functions to follow.Sink.
type tableSink struct {
	ctx   context.Context
	table Table
}

func (s tableSink) Apply(partition int32, records []*kgo.Record) error {
	restore.CopyBytes(records)
	reserved := func(h kgo.RecordHeader) bool { return format.Reserved(h.Key) }
	for _, r := range records {
		switch {
		case s.ctx.Err() != nil:
			return s.ctx.Err()
		case r.Key == nil:
		case r.Value == nil && s.table.Remove != nil && slices.ContainsFunc(r.Headers, reserved):
			s.table.Remove(partition, r.Key)
		default:
			user, source, _ := format.SplitHeaders(r.Headers)
			if err := s.table.Each(partition, Snapshot{Key: r.Key, Value: r.Value, SourceOffset: source, Headers: user, LogOffset: r.Offset, Timestamp: r.Timestamp}); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s tableSink) Trim(partition int32, logStart int64) bool {
	if s.table.Trim == nil {
		return false
	}
	s.table.Trim(partition, logStart)
	return true
}

func (s tableSink) Discard(partition int32) { s.table.Forget(partition) }

func (s tableSink) Loaded(partition int32) {
	if s.table.CaughtUp != nil {
		s.table.CaughtUp(partition)
	}
}

func (s tableSink) Progress(partition int32, p follow.Progress) {
	if s.table.Progress != nil {
		s.table.Progress(partition, TableProgress{Position: p.Next, End: p.End, AsOf: p.AsOf, Loading: p.Loading, Removed: p.Removed, Err: p.Err})
	}
}

func (s tableSink) Ready() {
	if s.table.Ready != nil {
		s.table.Ready()
	}
}
