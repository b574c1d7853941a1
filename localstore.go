package persistence

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/ownerctx"
	"github.com/kafkafence/persistence/internal/reconcile"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/standby"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wire"
)

// This file connects ownerships to the local copies in internal/replica, and reports their status.

// StoreHealth is the status of a member's local store.
type StoreHealth struct {
	DiskBytes int64
	// CacheHits and CacheMisses count a flow's lookups in its cache of decoded states. BlockHits and
	// BlockMisses count the lookups in the store's own cache.
	CacheHits, CacheMisses int64
	BlockHits, BlockMisses int64
	Copies                 []CopyHealth // in ascending order
}

// CopyHealth is the status of the local copy of one snapshot partition. A copy that is neither owned nor a
// standby is not updated, and is removed after [KeepUnusedCopies].
type CopyHealth struct {
	Partition int32
	Owned     bool
	Standby   bool          // the member follows the partition without owning it
	Warm      bool          // the copy is followed, and a takeover would not wait for it
	Restoring bool          // the first read of the partition is not complete
	Start     int64         // the log's start offset
	Position  int64         // the next offset to read
	End       int64         // the last high watermark seen
	Behind    time.Duration // how long ago the copy last had every committed snapshot; -1 if it has not caught up yet
	Keys      int64         // keys with a state; an estimate above 20,000
	Discards  int           // times that this process has discarded the copy
	Err       error         // the error of the last request, which is retried
}

// Lag returns the number of offsets that the copy is known to lack.
func (c CopyHealth) Lag() int64 { return c.End - c.Position }

func (m *Module) storeHealth() *StoreHealth {
	copies := m.copies.Load()
	if copies == nil {
		return nil
	}
	stats, hits, misses := copies.Stats()
	h := &StoreHealth{DiskBytes: stats.DiskBytes, CacheHits: hits, CacheMisses: misses, BlockHits: stats.BlockHits, BlockMisses: stats.BlockMisses}
	for _, s := range copies.Status() {
		c := CopyHealth{Partition: s.Partition, Owned: s.Leased, Standby: s.Standby && !s.Leased, Warm: standby.IsWarm(s, time.Now()), Restoring: s.Loading,
			Start: s.Start, Position: s.Position, End: s.End, Behind: -1, Keys: s.Keys, Discards: s.Discards, Err: asTextError(s.Err)}
		if !s.Reached.IsZero() {
			c.Behind = time.Since(s.Reached)
		}
		h.Copies = append(h.Copies, c)
	}
	return h
}

// openStore opens the local store and starts to maintain its copies. closeStore stops that.
func (m *Module) openStore(ctx context.Context) (closeStore func() error, err error) {
	cl, err := kgo.NewClient(m.cfg.user.ReaderOptions()...) // its fetches wait for records, so it serves nothing else
	if err != nil {
		return nil, err
	}
	local := m.cfg.store
	if m.cfg.storeSet {
		local = m.cfg.substitute.Replace(local, m.cfg.snapshotTopic)
	}
	copies, err := replica.Open(ctx, replica.Config{Store: local, Client: cl, Topic: m.cfg.snapshotTopic, Logger: m.cfg.logger.With("topic", m.cfg.snapshotTopic),
		StallTimeout: m.cfg.stallTimeout, KeepUnused: m.cfg.keepUnused, FetchBytes: m.cfg.recoveryMaxBytes, History: m.committedHistory, IsInput: m.consumes})
	if err != nil {
		cl.Close()
		return nil, fmt.Errorf("persistence: %w", err)
	}
	m.copies.Store(copies)
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := copies.Run(ctx); err != nil {
			m.fail(fmt.Errorf("persistence: %w", err))
		}
	}()
	return func() error {
		stop()
		<-stopped
		cl.Close()
		return copies.Close()
	}, nil
}

// committedHistory returns a value that changes whenever a partition's state may have been rebuilt. If the
// last commit has no history, that is every takeover.
func (m *Module) committedHistory(ctx context.Context, id int32) (string, error) {
	last, err := m.topics.Primary().Committed.Latest(ctx, id)
	if err != nil {
		return "", fmt.Errorf("fetching the committed offset: %w", err)
	}
	meta, _ := format.ParseMetadata(last.Metadata)
	return cmp.Or(meta.History, "owner "+cmp.Or(meta.Owner, m.shared.Name)), nil
}

// acquireCopy starts following the partition for this ownership. It must run after a rebuild's tombstones
// have committed, because the copy then adopts the ownership's history.
func (p *Partition) acquireCopy(copies *replica.Set) {
	lease := copies.Acquire(p.id, replica.LeaseConfig{History: p.history, OnDiscard: p.terminate, Diagnose: p.diagnoseCopy,
		Writing: func() bool { return p.commit.InFlight() > 0 }, Offsets: p.inputOffsets})
	p.lease.Store(lease)
	context.AfterFunc(p.ctx, func() { lease.Release(context.Cause(p.ctx)) })
}

// inputOffsets implements replica.LeaseConfig.Offsets.
func (p *Partition) inputOffsets() map[string]replica.InputOffsets {
	byInput := make(map[string]replica.InputOffsets, len(p.inputs.All))
	for _, in := range p.inputs.All {
		name := in.Topic.Name
		if in == p.inputs.Primary {
			name = format.Primary
		}
		byInput[name] = replica.InputOffsets{Unfinished: in.Offsets.Committable().Offset, Committed: in.Offsets.Committed().Offset}
	}
	return byInput
}

// consumes reports whether a topic is one of the module's inputs.
func (m *Module) consumes(topic string) bool {
	return slices.ContainsFunc(m.topics.Inputs(), func(in *topics.InputTopic) bool { return in.Name == topic })
}

func (p *Partition) diagnoseCopy(ctx context.Context, s replica.Status, target int64, since time.Time) error {
	return newStalledError(diagnose.Collect(ctx, p.m.reader, p.m.cfg.snapshotTopic, p.id, target, wire.NoEpoch), s.Position, time.Since(since), s.Err)
}

// openCopy implements replica.Opener.
func (p *Partition) openCopy(ctx context.Context) (*replica.Lease, error) {
	ctx, cancel := p.untilReleased(ctx)
	defer cancel()
	lease := p.lease.Load()
	_, err := p.syncCopy(ctx, lease)
	return lease, err
}

// recoveryReportInterval is how often syncCopy logs its progress and calls Trace.RecoveryProgress.
const recoveryReportInterval = 5 * time.Second

// syncCopy is the recovery with a local store: it brings the copy up to the high watermark, and checks it
// against the inputs. The result describes the records that were read from Kafka.
func (p *Partition) syncCopy(ctx context.Context, lease *replica.Lease) (RecoveryInfo, error) {
	trace, began := &p.m.cfg.trace, time.Now()
	info := RecoveryInfo{Topic: p.m.cfg.snapshotTopic, Partition: p.id, Start: offsets.NoPosition, Position: offsets.NoPosition, Target: offsets.NoPosition}
	var first *replica.Status
	started, reported := false, began
	err := lease.Sync(ctx, p.snapshotsEnd(), func(s replica.Status, target int64) {
		first = cmp.Or(first, &s)
		info.Start, info.Position, info.Target, info.Took = max(first.Position, s.Start), s.Position, target, time.Since(began)
		info.Records, info.Bytes, info.Restarts = s.Records-first.Records, s.Bytes-first.Bytes, s.Discards-first.Discards
		if info.Restarts > 0 {
			info.Start = s.Start
		}
		p.recovery.Store(new(info))
		switch {
		case !started && target >= 0:
			started = true
			trace.RecoveryStarted(info)
		case started && time.Since(reported) >= recoveryReportInterval:
			reported = time.Now()
			p.log.Info("restoring the local copy", "position", info.Position, "target", info.Target, "records", info.Records, "estimate", info.Left().Round(time.Second))
			trace.RecoveryProgress(info)
		}
	})
	if err == nil {
		p.log.Info("recovered", "records", info.Records, "bytes", info.Bytes, "target", info.Target, "took", info.Took)
		err = p.checkNotPurged(lease.LogStart())
	}
	if err == nil {
		err = p.checkCopy(ctx, lease.Summary())
	}
	info.Took, info.Err = time.Since(began), err
	if p.recovery.Store(new(info)); started {
		trace.RecoveryDone(info)
	}
	return info, err
}

// checkCopy is checkKinds and checkRecovered for a local copy. Its summary also covers records that compaction or
// DeleteRecords has removed, so the log decides whenever the summary would change the outcome.
func (p *Partition) checkCopy(ctx context.Context, copied replica.Summary) error {
	summary := copied.Headers
	summary.Kinds = restore.Kinds{HasCollections: copied.HasCollections}
	if copied.UnknownKind != "" || copied.HasCollections && !ownerctx.IsManaged(ctx) || p.isAheadOfInputs(ctx, &summary) {
		var err error
		if summary, err = p.newSnapshotReader().Scan(ctx, offsets.NoPosition); err != nil {
			return err
		}
	}
	if err := p.checkKinds(ctx, summary.Kinds); err != nil {
		return err
	}
	return p.checkRecovered(ctx, &summary)
}

// isAheadOfInputs reports whether checkRecovered may raise a stream time or report a mismatch.
func (p *Partition) isAheadOfInputs(ctx context.Context, summary *restore.Summary) bool {
	for i, in := range p.inputs.All {
		stored := summary.Input(i, in.Topic.Name)
		if stored.StreamTime > in.Offsets.StreamTime.At(in.Offsets.Committable().Offset) {
			return true
		}
		if reconcile.IsSourceAbove(stored.Source, in.End) { // the input may have grown since the takeover
			if log, err := in.Topic.Span(ctx, p.id); err != nil || reconcile.IsSourceAbove(stored.Source, log.End) {
				return true
			}
		}
	}
	return false
}

// recoverFromCopy implements Partition.Recover with a local store.
func (p *Partition) recoverFromCopy(ctx context.Context, lease *replica.Lease, each func(Snapshot) error) (RecoveryInfo, error) {
	info, err := p.syncCopy(ctx, lease)
	info.Records = 0
	var rows []replica.Row
	deliver := func() {
		for i := 0; i < len(rows) && err == nil; i++ {
			r := &rows[i]
			if info.Records++; r.Value == nil {
				info.Tombstones++
			}
			if err = context.Cause(ctx); err == nil {
				err = each(Snapshot{Key: r.Key, Value: r.Value, SourceOffset: r.Source, Headers: r.Headers, LogOffset: r.Offset, Timestamp: r.Timestamp})
			}
		}
	}
	// Only a flow gets here with collections. As in the log, entries come before their key's snapshot.
	for from := []byte(format.KeyPrefix); err == nil && from != nil; deliver() {
		rows, from, err = lease.Entries(from, format.PrefixEnd([]byte(format.KeyPrefix)), 1024)
	}
	for after := []byte(nil); err == nil; deliver() {
		if rows, err = lease.Rows(after, 1024); len(rows) == 0 {
			break
		}
		after = append([]byte{}, rows[len(rows)-1].Key...)
	}
	info.Err = err
	p.recovery.Store(new(info))
	return info, err
}

// overlayCommitted makes a committed batch readable before the local copy has read it back.
func (p *Partition) overlayCommitted(lease *replica.Lease, batch []*commit.Write) {
	if !lease.Recording() {
		return
	}
	n := 0
	for _, w := range batch {
		n += w.Snapshots.Len()
	}
	rows := make([]replica.Row, 0, n)
	for _, w := range batch {
		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)
			rows = append(rows, replica.Row{Key: s.Key, Value: s.Value, Source: max(s.SourceOffset, offsets.NoPosition), Headers: s.Headers, Offset: offsets.NoPosition, ByLibrary: true}.Clone())
		}
	}
	if n > 0 {
		lease.Committed(rows, p.commit.SnapshotsEnd())
	}
}

// copyHasValidSources reports whether the takeover would scan the snapshots only for SourceAboveInput, and
// the local copy shows that no source offset is above its input.
func (t *takeover) copyHasValidSources(facts reconcile.Facts) bool {
	copies := t.m.copies.Load()
	if copies == nil || decide(facts, t.m.cfg.choiceWithoutSourceScan).NeedScan {
		return false
	}
	lease := copies.Acquire(t.id, replica.LeaseConfig{})
	defer lease.Release(ErrClosed)
	if lease.Sync(t.takeoverCtx, facts.Snapshots.End, nil) != nil {
		return false // the scan reports the cause
	}
	summary := lease.Summary().Headers
	for i, in := range facts.Inputs() {
		if reconcile.IsSourceAbove(summary.Input(i, in.Input).Source, in.InputLog.End) {
			return false
		}
	}
	return true
}

// choiceWithoutSourceScan is like choice, but leaves SourceAboveInput to the recovery.
func (c *config) choiceWithoutSourceScan(m Mismatch) Choice {
	if m == SourceAboveInput {
		return Fail
	}
	return c.choice(m)
}
