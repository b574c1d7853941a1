package persistence

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/ownerctx"
	"github.com/kafkafence/persistence/internal/reconcile"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/snapshotcache"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// This file recovers an ownership's state. Partition.Recover reads all of it through internal/restore, and
// Module.Recover looks one key up in internal/snapshotcache.

// Recover returns the latest snapshot of key in the partition that ctx belongs to, including the acknowledged
// writes of this ownership. It is committed, unless it comes from [Module.Submit]; see [Module.Flush]. ctx
// must be or derive from the Context of a polled record, or a handler's ctx. The caller owns the returned
// bytes. LogOffset and Timestamp are not set.
//
// If the key is deleted or was never written, the result is false, and the snapshot has a nil Value.
// [Snapshot.Contains] and [Snapshot.Update] work in every case.
//
// Process the records of one key in order, one at a time; see [ErrKeyOrder].
//
// Each ownership runs [Partition.Recover] once, and keeps the snapshots in memory or in the [LocalStore].
// [RecoverAtTakeover] describes when that starts. Recover blocks until it has finished or ctx ends; the
// recovery continues for the other callers. Later calls are local lookups, so call Recover for every event
// instead of keeping state that could outlive the ownership. After [ErrUnknownOutcome], it blocks until the
// outcome is certain.
//
// If the ownership has ended, the error matches [ErrNotOwned]. Other errors are those of
// Partition.Recover. A failed recovery is repeated, in the background and by the next call, and the member
// is not ready until it succeeds. Recover also fails inside a flow.
func (m *Module) Recover(ctx context.Context, key []byte) (Snapshot, bool, error) {
	s := Snapshot{Key: key, SourceOffset: offsets.NoPosition}
	p, err := m.ownershipOf(ctx)
	if err == nil && len(key) == 0 {
		err = fmt.Errorf("%v: %w that is not empty; skip such a record with Done, or choose a key for it", p, errNoKey)
	}
	if err != nil {
		return s, false, fmt.Errorf("persistence: Recover: %w", err)
	}
	p.activeCalls.Add(1)
	defer p.activeCalls.Add(-1)
	ready := p.cache.Ready()
	if !m.loopRecovers.Load() || !ready {
		defer p.prepareToRecover()()
	}
	read := p.order.BeginRead(key)
	if !ready { // a write that is in doubt may be newer than a submitted snapshot
		_, _, err = p.cache.Get(ctx, key)
	}
	var found bool
	if err == nil {
		found, err = p.fillSubmitted(&s)
	}
	if err == nil && !found {
		var cached cachedSnapshot
		if cached, found, err = p.cache.Get(ctx, key); err == nil {
			err = p.fill(&s, cached.clone(), found)
		}
	}
	if err != nil {
		return s, false, p.markIfReleased(err)
	}
	s.read, read.Source, read.Sources = read, s.SourceOffset, bytes.Clone(format.MergeSources(nil, s.Headers))
	p.meet(ctx, &s, false)
	return s, s.Value != nil, nil
}

// fillSubmitted sets the state of s.Key if it has a submitted snapshot that is not committed. Call it before
// the lookup of the committed state, to which a snapshot moves without a gap.
func (p *Partition) fillSubmitted(s *Snapshot) (found bool, err error) {
	submitted, found, err := p.submitter.Get(s.Key)
	if found {
		s.Value, s.SourceOffset, s.Headers = submitted.Value, max(submitted.SourceOffset, offsets.NoPosition), submitted.Headers
	}
	return found, err
}

// fill sets the state of s.Key, given the result of its lookup in the loaded cache. With a local store the
// cache has no rows, and has only waited for the copy.
func (p *Partition) fill(s *Snapshot, cached cachedSnapshot, found bool) error {
	if lease := p.lease.Load(); lease != nil {
		row, stored, err := lease.Get(s.Key)
		if err != nil {
			return err
		}
		cached, found = cachedSnapshot{row.Value, row.Source, row.Headers}, stored
	}
	if found {
		s.Value, s.SourceOffset, s.Headers = cached.value, cached.source, cached.headers
	}
	return nil
}

// meet tells package keyorder that the program uses s, which derives from Module.Recover, for the polled
// record that ctx belongs to, if any. tested is set for Snapshot.Contains.
func (p *Partition) meet(ctx context.Context, s *Snapshot, tested bool) {
	c := p.outstanding.From(ctx)
	if r := c.Order(); r != nil {
		p.order.Meet(s.read, r, r.Offset <= s.sourceOf(r.Topic, r.Input == 0) && !c.Finished(), tested)
	}
}

// prepareToRecover starts the recoveries that a call of Module.Recover shows to be needed, and notes that the
// call may block until the result is called. A poll loop's first call starts those of all partitions, because
// the loop would otherwise wait for one after the other.
func (p *Partition) prepareToRecover() (end func()) {
	m := p.m
	if !p.cache.Used() {
		p.startRecovery()
	}
	if !p.inLoop.Load() {
		return func() {}
	}
	if !m.loopRecovers.Swap(true) {
		for _, other := range m.assigned.Handles() {
			if other.inLoop.Load() {
				other.startRecovery()
			}
		}
	}
	m.blockingPartition.Store(p.id)
	m.blockingRecovers.Begin()
	return m.blockingRecovers.End
}

func (p *Partition) startRecovery() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.startRecoveryLocked()
}

// startRecoveryLocked loads the cache of Module.Recover in the background, and retries until that succeeds or
// the release begins. Only the first call has an effect.
func (p *Partition) startRecoveryLocked() {
	if p.m.cfg.stateless || p.mu.state != stateOwned || !p.cache.Want() {
		return
	}
	p.m.handlers.Go(func() {
		for pause := time.Second; ; pause = wait.Backoff(pause, time.Minute) {
			_, _, err := p.cache.Get(context.Background(), nil) // the load ends with the release
			if err == nil || p.releaseReason() != nil {
				return
			}
			p.log.Error("recovery failed; retrying", "error", err)
			wait.Sleep(p.takeoverCtx, pause)
		}
	})
}

// recoveryHint returns the source of format.Metadata.RecoversKeys for this ownership's commits, given its
// value in the previous owner's last commit. An inherited hint lapses if the program polls a record without
// calling Recover, so that it does not outlive the last version that needed it.
func (p *Partition) recoveryHint(inherited bool) func() bool {
	m := p.m
	if m.cfg.stateless || !m.isPolled() {
		return nil
	}
	p.expectsRecover = inherited
	return func() bool { return m.loopRecovers.Load() || inherited && !p.outstanding.HasPolled(p.Resume()) }
}

// cachedSnapshot is the part of a snapshot that Module.Recover returns.
type cachedSnapshot struct {
	value   []byte
	source  int64
	headers []kgo.RecordHeader
}

func (s cachedSnapshot) clone() cachedSnapshot {
	s.value, s.headers = bytes.Clone(s.value), slices.Clone(s.headers)
	for i := range s.headers {
		s.headers[i].Value = bytes.Clone(s.headers[i].Value)
	}
	return s
}

// cacheSource connects the cache of Module.Recover to the partition.
func (p *Partition) cacheSource() snapshotcache.Source[cachedSnapshot] {
	return snapshotcache.Source[cachedSnapshot]{
		Load: func(put func([]byte, cachedSnapshot), reset func()) error {
			defer p.markProgress()
			if p.failedLoad.Load() != nil {
				wait.Sleep(p.takeoverCtx, time.Second) // callers may retry without a pause
			}
			var err error
			if p.lease.Load() != nil {
				_, err = p.openCopy(p.handlerCtx)
			} else {
				_, err = p.Recover(p.handlerCtx, func(s Snapshot) error {
					put(s.Key, cachedSnapshot{s.Value, s.SourceOffset, s.Headers}.clone())
					return nil
				}, reset)
			}
			if reason := p.releaseReason(); err != nil && reason != nil {
				return reason
			}
			if info := p.recovery.Load(); err != nil && info != nil {
				p.failedLoad.Store(&RecoveryInfo{Position: info.Position, Err: err})
			} else {
				p.failedLoad.Store(nil)
			}
			return err
		},
		Barrier: func() error {
			return p.onceJoined(p.handlerCtx, func() error {
				return p.queue.Submit(p.handlerCtx, p.handlerCtx, &commit.Write{Snapshots: new(snapshotList)}, p.writeError)
			})
		},
		Deleted: func(s cachedSnapshot) bool { return s.value == nil },
		Obsolete: func(s cachedSnapshot) bool {
			for topic := range format.Sources(format.LastHeader(s.headers, format.FlowSources)) {
				if !p.m.consumes(string(topic)) {
					return false // the key's next state inherits the offset, in case the input is added again
				}
			}
			return s.source < p.inputs.Primary.Offsets.Committable().Offset && !slices.ContainsFunc(p.inputs.All[1:], func(in *consumer.InputPartition) bool {
				return format.SourceOf(s.headers, in.Topic.Name) >= in.Offsets.Committable().Offset
			})
		},
	}
}

// cacheCommitted records a committed batch for Module.Recover.
func (p *Partition) cacheCommitted(batch []*commit.Write) {
	if lease := p.lease.Load(); lease != nil {
		p.overlayCommitted(lease, batch)
		return
	}
	if !p.cache.Used() {
		return
	}
	for _, w := range batch {
		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)
			p.cache.Put(s.Key, cachedSnapshot{s.Value, max(s.SourceOffset, offsets.NoPosition), s.Headers}.clone())
		}
	}
}

// Recover reads all committed snapshots of the partition, including those written through this
// handle, and calls each for them sequentially, oldest first. A later snapshot of a key replaces an
// earlier one. A nil Value means that the key was deleted; as for any key, events up to its
// SourceOffset may still be replayed. The callback may retain the snapshot and its bytes, which are
// copies unless [UncopiedSnapshots] is set.
//
// With a [LocalStore] or [Standbys], Recover first updates the local copy, and then delivers only the newest snapshot
// of each key, in key order. It may omit a tombstone whose events cannot be replayed.
//
// forget must discard everything delivered so far, including source offsets. It is called if unread
// records were removed by DeleteRecords, or compaction may have removed an unread tombstone;
// delivery then restarts from the beginning. It is also called at the point in the log where a
// [Rebuild] deleted all earlier snapshots. Both callbacks are required.
//
// Recover blocks until it has read up to the high watermark. It waits for other producers' open
// transactions and retries transient broker errors. [RecoveryConcurrency] and [RecoveryMaxBytes]
// limit concurrent recoveries.
//
// After an error, treat the delivered state as incomplete. The errors are:
//
//   - A [*RecoveryStalledError] after [RecoveryStallTimeout] without progress, or at once
//     if progress is impossible.
//   - A [*MismatchError] if the snapshots do not belong to the input, or a timeout if the
//     lookup for that check fails for RecoveryStallTimeout.
//   - [ErrSnapshotFormat] if the partition has records that the handler cannot interpret. The
//     ownership has then ended, and the partition is refused.
//   - [ErrRevoked], [ErrLost], [ErrFenced] or [ErrClosed] as soon as the release begins.
//   - [ErrStateless], ctx's error, or the error returned by each.
func (p *Partition) Recover(ctx context.Context, each func(Snapshot) error, forget func()) (RecoveryInfo, error) {
	if each == nil || forget == nil {
		return RecoveryInfo{}, errors.New("persistence: Recover: both functions are required")
	}
	if p.m.cfg.stateless {
		return RecoveryInfo{}, fmt.Errorf("persistence: Recover: %w", ErrStateless)
	}
	if err := p.releaseReason(); err != nil {
		return RecoveryInfo{}, err
	}
	ctx, cancel := p.untilReleased(ctx)
	defer cancel()
	if lease := p.lease.Load(); lease != nil {
		return p.recoverFromCopy(ctx, lease, each)
	}

	summary, kinds, isFlow := restore.Unscanned, restore.Kinds{}, ownerctx.IsManaged(ctx)
	r := p.newSnapshotReader()
	r.Keep = restore.KeepCopies
	if p.m.cfg.uncopied {
		r.Keep = restore.KeepSlices
	}
	err := r.RunVerified(ctx, p.m.topics.TombstoneRetention, func(rec *kgo.Record) error {
		wasRebuild := summary.Rebuild
		headers, source := summary.Add(rec)
		if summary.Rebuild && !wasRebuild {
			forget() // source offsets from before the rebuild would make the fold skip the replay
		}
		switch kind, known := kinds.Add(rec); {
		case !known || kind != format.KindSnapshot && !isFlow:
			return nil // not an error yet, because a rebuild later in the log may have deleted the record
		case summary.Rebuild && format.HasKeyPrefix(rec.Key):
			return nil // forget has dropped the entry; a rebuild by an earlier release omits the kind
		}
		return each(Snapshot{Key: rec.Key, Value: rec.Value, SourceOffset: source, Headers: headers, LogOffset: rec.Offset, Timestamp: rec.Timestamp})
	}, func() { summary, kinds = restore.Unscanned, restore.Kinds{}; forget() })
	if err == nil {
		err = p.checkNotPurged(r.LogStart)
	}
	if err == nil {
		err = p.checkKinds(ctx, kinds)
	}
	if err == nil {
		err = p.checkRecovered(ctx, &summary)
	}
	if err != nil {
		r.Publish(err)
	}
	r.Info.Err = err
	return RecoveryInfo(r.Info), err
}

// checkNotPurged ends the ownership if a recovery found that all snapshots were deleted after the takeover had
// checked them. The next takeover reports the mismatch.
func (p *Partition) checkNotPurged(logStart int64) error {
	if !p.commit.IsPurgedAt(logStart) {
		return nil
	}
	if p.releaseReason() == nil {
		p.onFenced(commit.ErrPurged)
	}
	return p.releaseReason()
}

var errNeedsFlow = errors.New("the state has collections, which only a flow can read; run the flow, or rebuild the partition")

// checkKinds ends the ownership if the recovery found records that the handler cannot interpret, so that a handler
// that ignores the error cannot write either. It also restores a format that the last commit has lost.
func (p *Partition) checkKinds(ctx context.Context, kinds restore.Kinds) error {
	cause := kinds.Unknown
	if cause == nil && kinds.HasCollections {
		if ownerctx.IsManaged(ctx) {
			p.commit.SetFormat(format.CollectionsFormat)
			return nil
		}
		cause = errNeedsFlow
	}
	if cause == nil {
		return nil
	}
	if p.releaseReason() == nil {
		p.terminate(p.formatError(cause))
	}
	return p.releaseReason()
}

func (p *Partition) formatError(cause error) error {
	return fmt.Errorf("persistence: %v: %w: %w", p, ErrSnapshotFormat, cause)
}

// untilReleased returns a context that also ends when the release of the partition begins.
func (p *Partition) untilReleased(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(p.takeoverCtx, func() { cancel(context.Cause(p.takeoverCtx)) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// RecoverMap calls [Partition.Recover] and returns the newest snapshot of each key, omitting deleted
// keys. The whole state is held in memory, and the caller owns the map.
//
// Use Recover instead if snapshots can be ahead of the committed offset. Events of a deleted key may
// then be replayed, and only its tombstone's SourceOffset identifies them.
func (p *Partition) RecoverMap(ctx context.Context) (map[string]Snapshot, RecoveryInfo, error) {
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

// Recovered is the earlier name of [RecoveryInfo].
//
// Deprecated: Use [RecoveryInfo].
type Recovered = RecoveryInfo

// snapshotsEnd returns a lower bound on the end of the snapshot log, based on the takeover and later
// writes. It returns NoPosition before the claim.
func (p *Partition) snapshotsEnd() int64 {
	if p.commit == nil {
		return offsets.NoPosition
	}
	return p.commit.SnapshotsEnd()
}

// newSnapshotReader returns a reader for the partition's snapshots. It observes the module's
// recovery limits, and reports its progress to Health and Trace.
func (p *Partition) newSnapshotReader() *restore.Reader {
	m := p.m
	return &restore.Reader{Config: restore.Config{
		Client: m.reader, List: m.topics.List, Topic: m.topics.Snapshot, Partition: p.id, KnownEnd: p.snapshotsEnd(), StallTimeout: m.cfg.stallTimeout, FetchBytes: m.cfg.fetchBytes,
		Slots: m.recoverySlots, Pool: m.readers, Log: p.log, OnUpdate: func(i *restore.Progress) { p.recovery.Store((*RecoveryInfo)(i)) },
		Hooks: restore.Hooks{Blocked: warnIfBlocked, Stalled: newStalledError,
			Started:  func(i restore.Progress) { m.cfg.trace.RecoveryStarted(RecoveryInfo(i)) },
			Progress: func(i restore.Progress) { m.cfg.trace.RecoveryProgress(RecoveryInfo(i)) },
			Done:     func(i restore.Progress) { m.cfg.trace.RecoveryDone(RecoveryInfo(i)) },
		},
	}}
}

// newStandaloneReader returns a snapshot reader that is not tied to an ownership. cl must not be
// consuming. A stallTimeout of 0 selects the default.
func newStandaloneReader(cl *kgo.Client, topic wire.Topic, partition int32, stallTimeout time.Duration, log *slog.Logger) *restore.Reader {
	d := defaults()
	return &restore.Reader{Config: restore.Config{
		Client: cl, List: wire.NewLister(cl), Topic: topic, Partition: partition, StallTimeout: cmp.Or(stallTimeout, d.stallTimeout), FetchBytes: d.fetchBytes,
		Log: log, Hooks: restore.Hooks{Blocked: warnIfBlocked, Stalled: newStalledError}, OnUpdate: func(*restore.Progress) {},
	}}
}

// warnIfBlocked logs why a recovery is waiting, unless the partition has become readable.
func warnIfBlocked(log *slog.Logger, f diagnose.Facts, timeout time.Duration) {
	if d := newDiagnosis(f); d.Condition != Readable {
		log.Warn("recovery is waiting for the snapshot partition to become readable", "target", f.Target,
			"last_stable_offset", d.LastStableOffset, "waits_at_most", timeout, "condition", d.Condition, "diagnosis", d)
	}
}

// newStalledError returns a *RecoveryStalledError with a diagnosis of the facts.
func newStalledError(f diagnose.Facts, position int64, stalled time.Duration, cause error) error {
	d := newDiagnosis(f)
	if d.Condition == Readable {
		d.Condition = ConditionUnknown
		d.Finding += " now; the cause of the stall is unknown"
	}
	return &RecoveryStalledError{Topic: f.Topic, Partition: f.Partition, Target: f.Target, Position: position, Stalled: stalled, Diagnosis: d, Cause: cause}
}

// checkRecovered restores each input's stream time from the recovered snapshots, in case the last
// commit had none, and verifies that their source offsets lie within the input logs.
func (p *Partition) checkRecovered(ctx context.Context, summary *restore.Summary) error {
	timeout := p.m.cfg.stallTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("all snapshots were read, but listing the input's end offset timed out after %v (RecoveryStallTimeout)", timeout))
	defer cancel()
	for i, in := range p.inputs.All {
		stored := summary.Input(i, in.Topic.Name)
		in.Offsets.StreamTime.Raise(0, stored.StreamTime)
		if !reconcile.IsSourceAbove(stored.Source, in.End) {
			continue
		}
		var log wire.Span // the log may have grown since the takeover
		err := p.retry(ctx, "looking up the input log", func() (err error) {
			log, err = in.Topic.Span(ctx, p.id)
			return err
		})
		if err != nil {
			return err
		}
		if !reconcile.IsSourceAbove(stored.Source, log.End) {
			continue
		}
		e := &MismatchError{SourceAboveInput, Agreement{Topic: in.Topic.Name, SnapshotTopic: p.m.topics.Snapshot.Name, Partition: p.id,
			InputStart: log.Start, InputEnd: log.End, Source: stored.Source,
			Committed: in.ResumePosition().Offset, Start: offsets.NoPosition, End: offsets.NoPosition, VouchedEnd: offsets.NoPosition, Committable: offsets.NoPosition}}
		c := p.m.cfg.choice(SourceAboveInput)
		if p.reportMismatch(e, c); c == Fail {
			return e
		}
	}
	return nil
}
