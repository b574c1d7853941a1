package recovery

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// AcquireCopy starts following the partition for this ownership. It must run after a rebuild's tombstones
// have committed, because the copy then adopts the ownership's history.
func (p *Partition) AcquireCopy(copies *localcopy.Set, history string) {
	lease := copies.Acquire(p.ownership.ID, localcopy.LeaseConfig{
		History:   history,
		OnDiscard: p.ownership.Terminate,
		Diagnose:  p.diagnoseCopy,
		OnStall:   p.interruptIfOutage,
		Writing:   func() bool { return p.ownership.Commit.InFlight() > 0 },
		Offsets:   p.inputOffsets,

		// The owner reads its states from the copy, so it would use another program's snapshots immediately.
		OnRecords: func(origins snapshotlog.Origins) { _ = p.checkOrigins(origins) },
	})
	p.ownership.Lease.Store(lease)
	context.AfterFunc(p.ownership.Ctx, func() { lease.Release(context.Cause(p.ownership.Ctx)) })

	// Release the lease of TombstonesInCopy only now, so that the copy keeps the needed tombstones throughout.
	if earlier := p.takeoverLease.Swap(nil); earlier != nil {
		earlier.Release(errdefs.ErrClosed)
	}
}

// inputOffsets returns the ownership's progress in each input, which decides the tombstones that its local copy keeps.
func (p *Partition) inputOffsets() map[string]localcopy.InputOffsets {
	byInput := make(map[string]localcopy.InputOffsets, len(p.ownership.Inputs.All))
	for _, in := range p.ownership.Inputs.All {
		name := in.Topic.Name
		if in == p.ownership.Inputs.Primary {
			name = format.Primary
		}
		byInput[name] = localcopy.InputOffsets{Unfinished: in.Offsets.Committable().Offset, Committed: in.Offsets.Committed().Offset}
	}
	return byInput
}

// diagnoseCopy gives a stalled copy the same error as a stalled read of the log.
func (p *Partition) diagnoseCopy(ctx context.Context, s localcopy.Status, target int64, since time.Time) error {
	facts := diagnose.Collect(ctx, p.ownership.Topics.Reader, p.ownership.Topics.Snapshot.Name, p.ownership.ID, target, wire.NoEpoch)
	return p.cfg.Reader.Hooks.Stalled(facts, s.Position, time.Since(since), s.Err)
}

// OpenCopy waits until the local copy has reached the high watermark, checks the copy, and returns it.
func (p *Partition) OpenCopy(ctx context.Context, withCollections bool) (*localcopy.Lease, error) {
	ctx, cancel := p.ownership.UntilReleased(ctx)
	defer cancel()
	lease := p.ownership.Lease.Load()
	_, err := p.syncCopy(ctx, lease, withCollections)
	return lease, err
}

// recoveryReportInterval is how often syncCopy logs its progress and calls Trace.RecoveryProgress.
const recoveryReportInterval = 5 * time.Second

// syncCopy is the recovery with a local store: it brings the copy up to the high watermark, and checks it
// against the inputs. The result describes the records that were read from Kafka.
func (p *Partition) syncCopy(ctx context.Context, lease *localcopy.Lease, withCollections bool) (snapshotlog.Progress, error) {
	hooks := &p.cfg.Reader.Hooks
	began := time.Now()
	info := snapshotlog.NewProgress(p.ownership.Topics.Snapshot.Name, p.ownership.ID)
	var first *localcopy.Status // the copy's counters include what it read before this recovery
	started := false            // hooks.Started has been called
	reported := began
	isFirstSync := !lease.Recording()

	err := lease.Sync(ctx, p.snapshotsEnd(), func(s localcopy.Status, target int64) {
		if first == nil {
			first = new(s)
			if isFirstSync { // the copy has been loading for this recovery since AcquireCopy
				first.Records, first.Bytes = lease.ReadBefore()
			}
		}
		info.Position = s.Position
		info.Target = target
		info.Took = time.Since(began)
		info.Records = s.Records - first.Records
		info.Bytes = s.Bytes - first.Bytes
		info.Restarts = s.Discards - first.Discards
		info.Start = max(first.Position, s.Start)
		if info.Restarts > 0 {
			info.Start = s.Start // a discarded copy is loaded from the log start
		}
		p.progress.Store(new(info))
		if s.Err != nil || s.Position > first.Position { // the copy has no error before its first fetch either
			p.noteAttempt(time.Now(), s.Err)
		}

		switch {
		case !started && target >= 0:
			started = true
			hooks.Started(info)
		case started && time.Since(reported) >= recoveryReportInterval:
			reported = time.Now()
			p.ownership.Log.Info("restoring the local copy",
				"position", info.Position, "target", info.Target, "records", info.Records, "estimate", info.TimeLeft().Round(time.Second))
			hooks.Progress(info)
		}
	})

	if err == nil {
		p.noteAttempt(time.Now(), nil)
		p.ownership.Log.Info("recovered", "records", info.Records, "bytes", info.Bytes, "target", info.Target, "took", info.Took)
		err = p.checkNotPurged(lease.LogStart())
	}
	if err == nil {
		err = p.checkTombstonesRemain(ctx)
	}
	if err == nil {
		err = p.checkOrigins(lease.Summary().Headers.Origins)
	}
	if err == nil {
		err = p.checkCopy(ctx, lease.Summary(), withCollections)
	}
	if err == nil {
		err = p.sampleCopy(lease)
	}

	info.Took = time.Since(began)
	info.Err = err
	p.progress.Store(new(info))
	if started {
		hooks.Done(info)
	}
	return info, err
}

// sampleCopy passes the first states of a copy to Config.Keys. Reading all of them would delay the takeover.
func (p *Partition) sampleCopy(lease *localcopy.Lease) error {
	const sampledRows = 64
	rows, err := lease.Rows(nil, sampledRows)
	states := new(placement.StateSample)
	for _, row := range rows {
		states.Add(row.Key, row.Value, row.Source, row.Headers)
	}
	p.cfg.Keys.Recovered(states)
	return err
}

// FromCopy waits until the local copy has reached the high watermark, checks the copy, and delivers its rows.
func (p *Partition) FromCopy(ctx context.Context, lease *localcopy.Lease, withCollections bool, each func(localcopy.Row) error) (snapshotlog.Progress, error) {
	info, err := p.syncCopy(ctx, lease, withCollections)

	info.Records = 0 // from here on it counts the delivered rows, not the records read from Kafka
	deliver := func(rows []localcopy.Row) error {
		for _, row := range rows {
			info.Records++
			if row.Value == nil {
				info.Tombstones++
			}
			if err := context.Cause(ctx); err != nil {
				return err
			}
			if err := each(row); err != nil {
				return err
			}
		}
		return nil
	}

	// Only a flow gets here with collections. As in the log, entries come before their key's snapshot.
	if err == nil {
		err = readEntries(lease, deliver)
	}
	if err == nil {
		err = readSnapshots(lease, deliver)
	}

	info.Err = err
	p.progress.Store(new(info))
	return info, err
}

// pageRows is the number of rows that are read from a copy at a time.
const pageRows = 1024

func readEntries(lease *localcopy.Lease, deliver func([]localcopy.Row) error) error {
	from := []byte(format.KeyPrefix)
	to := format.PrefixEnd([]byte(format.KeyPrefix))
	for from != nil {
		rows, next, err := lease.Entries(from, to, pageRows)
		if err != nil {
			return err
		}
		if err := deliver(rows); err != nil {
			return err
		}
		from = next
	}
	return nil
}

// readSnapshots passes a copy's snapshots and tombstones to deliver, a page at a time.
func readSnapshots(lease *localcopy.Lease, deliver func([]localcopy.Row) error) error {
	var after []byte
	for {
		rows, err := lease.Rows(after, pageRows)
		if err != nil || len(rows) == 0 {
			return err
		}

		// Copy the key before the receiver owns it. Even an empty key must not become nil, which means the first page.
		after = append([]byte{}, rows[len(rows)-1].Key...)
		if err := deliver(rows); err != nil {
			return err
		}
	}
}

// Committed makes a committed batch readable before the local copy has read it back.
func (p *Partition) Committed(batch []*commit.Write) {
	lease := p.ownership.Lease.Load()
	if lease == nil || !lease.Recording() {
		return
	}

	n := 0
	for _, w := range batch {
		n += w.Snapshots.Len()
	}
	if n == 0 {
		return
	}

	rows := make([]localcopy.Row, 0, n)
	for _, w := range batch {
		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)
			row := localcopy.Row{
				Key:       s.Key,
				Value:     s.Value,
				Source:    max(s.SourceOffset, offsets.NoPosition),
				Headers:   s.Headers,
				Offset:    offsets.NoPosition,
				ByLibrary: true,
			}
			rows = append(rows, row.Clone()) // the lease retains the row, but the bytes are the writer's
		}
	}
	lease.Committed(rows, p.ownership.Commit.SnapshotsEnd())
}

// checkCopy checks the kinds of records and the source offsets in a local copy. Its summary also covers records that compaction or
// DeleteRecords has removed, so the log decides whenever the summary would change the outcome.
func (p *Partition) checkCopy(ctx context.Context, copied localcopy.Summary, withCollections bool) error {
	summary := copied.Headers
	summary.Kinds = snapshotlog.Kinds{HasCollections: copied.HasCollections}

	hasUnusableKind := copied.HasUnknownKind() || (copied.HasCollections && !withCollections) || (copied.HasNamed && withCollections)
	if hasUnusableKind || p.isAheadOfInputs(ctx, &summary) {
		var err error
		summary, err = p.NewReader().Scan(ctx, offsets.NoPosition)
		if err != nil {
			return err
		}
	}

	if err := p.checkKinds(summary.Kinds, withCollections); err != nil {
		return err
	}
	return p.checkRecovered(ctx, &summary)
}

// isAheadOfInputs reports whether checkRecovered may raise a stream time or report a mismatch.
func (p *Partition) isAheadOfInputs(ctx context.Context, summary *snapshotlog.Summary) bool {
	for i, in := range p.ownership.Inputs.All {
		stored := summary.Input(i, in.Topic.Name)
		if stored.StreamTime > in.Offsets.StreamTime.At(in.Offsets.Committable().Offset) {
			return true
		}

		if reconcile.IsSourceAbove(stored.Source, in.End) {
			// in.End is from the takeover, and the log may have grown since.
			log, err := in.Topic.Span(ctx, p.ownership.ID)
			if err != nil || reconcile.IsSourceAbove(stored.Source, log.End) {
				return true
			}
		}
	}
	return false
}

// CopyHasValidSources reports whether the local copy shows that no source offset is above its input.
func (p *Partition) CopyHasValidSources(copies *localcopy.Set, facts reconcile.Facts) bool {
	lease := copies.Acquire(p.ownership.ID, localcopy.LeaseConfig{})
	defer lease.Release(errdefs.ErrClosed)
	if err := lease.Sync(p.ownership.TakeoverCtx, facts.Snapshots.End, nil); err != nil {
		return false // the takeover then scans the log, which reports the cause
	}

	summary := lease.Summary().Headers
	for i, in := range facts.Inputs() {
		if reconcile.IsSourceAbove(summary.Input(i, in.Input).Source, in.InputLog.End) {
			return false
		}
	}
	return true
}
