package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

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
		Client: m.reader, List: m.topics.List, Topic: m.topics.Snapshot, Partition: p.id, SeenEnd: p.snapshotsEnd(), StallTimeout: m.cfg.stallTimeout, FetchBytes: m.cfg.fetchBytes,
		Slots: m.recoveries, Readers: m.readers, Log: p.log, Show: func(i *restore.Progress) { p.recovery.Store((*RecoveryInfo)(i)) },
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
		Log: log, Hooks: restore.Hooks{Blocked: warnIfBlocked, Stalled: newStalledError}, Show: func(*restore.Progress) {},
	}}
}
