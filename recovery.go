package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/recovery"
	"github.com/kafkafence/persistence/internal/state/replica"
	"github.com/kafkafence/persistence/internal/state/restore"
)

// This file recovers an ownership's state. The takeover (fence.go) has fenced the previous owner and ended its
// transaction, so the snapshot log has all the state that the committed offset depends on. A recovery then takes
// these steps:
//
//  1. Capture the log's high watermark as the target. It must not be lower than the end that this
//     ownership already knows, because a former leader can report an old one.
//  2. Wait for one of the RecoveryConcurrency slots. The smallest recovery goes first.
//  3. Fetch with read_committed from the log start, and deliver each snapshot, until the position reaches
//     the target. Start over if a tombstone may have been removed before it was read. Fail if the
//     position stops advancing; see deadline.go.
//  4. Check that the log was not purged, that the handler can interpret all records, and that no source
//     offset lies beyond the end of its input.
//
// The target is not the last stable offset, where a read_committed consumer would stop. Another producer's open
// transaction can hold that below committed snapshots, and the recovery would then return old state without an error:
//
//	offset   40          41          42          43
//	record   committed   open        committed
//	                     ^ last stable offset    ^ high watermark
//
// Here the recovery waits until the transaction at 41 has ended, and so delivers the snapshot at 42.
//
// recoverAll starts a recovery. Steps 1 to 3 are captureTarget, run and readToTarget in
// internal/state/restore/reader.go, as set up by readerConfig below. internal/state/recovery adds step 4. With a local
// store, it instead waits for the partition's copy (internal/state/replica) to reach the high watermark, and reads
// that. Module.Recover looks one key up in the result, which internal/state/pollloop keeps.

// recoverToHighWatermark delivers all committed state of the partition. withCollections says that the caller can
// read a flow's collections. Otherwise a partition that has any is refused.
func (p *Partition) recoverToHighWatermark(ctx context.Context, withCollections bool, each func(replica.Row) error, forget func()) (restore.Progress, error) {
	if err := p.own.ReleaseReason(); err != nil {
		return restore.Progress{}, err
	}
	ctx, cancel := p.own.UntilReleased(ctx) // a rebalance must not wait for a recovery
	defer cancel()

	// A local copy follows the log by itself, so the recovery only has to wait until the copy has caught up.
	if lease := p.own.Lease.Load(); lease != nil {
		return p.recovery.FromCopy(ctx, lease, withCollections, each)
	}

	reader := p.recovery.NewReader() // set up by readerConfig, with the stall deadline
	if err := reader.CaptureHighWatermark(ctx); err != nil {
		return *reader.Publish(err), err
	}
	return p.recovery.Drain(ctx, reader, withCollections, each, forget)
}

// Recover returns the latest snapshot of key in the partition that ctx belongs to, including the acknowledged
// writes of this ownership. It is committed, unless it comes from [Module.Submit]; see [Module.Flush]. ctx
// must be or derive from the Context of a polled record, or a handler's ctx. The caller owns the returned
// bytes. LogOffset and Timestamp are not set.
//
// If the key is deleted or was never written, the result is false, and the snapshot has a nil Value.
// [Snapshot.Contains] and [Snapshot.Update] work in every case.
//
// Process the records of one key in order, one at a time; see [ErrKeyOrder]. Call Recover before a delete too: a write
// without it is repeated in a replay, and so are the key's later records and their outputs.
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
func (m *Module) Recover(ctx context.Context, key []byte) (state Snapshot, found bool, err error) {
	p, err := m.ownershipOf(ctx)
	if err == nil && len(key) == 0 {
		err = fmt.Errorf("%v: %w that is not empty; skip such a record with Done, or choose a key for it", p, errNoKey)
	}
	if err != nil {
		return Snapshot{Key: key, SourceOffset: offsets.NoPosition}, false, fmt.Errorf("persistence: Recover: %w", err)
	}

	s := pollloop.Snapshot{Key: key, SourceOffset: offsets.NoPosition}
	err = p.tracker.Recover(ctx, &s) // waits for loadForLookups
	state.copyFrom(&s)
	return state, s.Value != nil, p.markIfReleased(err)
}

// loadForLookups is the recovery that Module.Recover waits for. The tracker calls it to fill its cache. All
// callers of Module.Recover share this recovery, so it runs with the ownership's context instead of a caller's.
func (p *Partition) loadForLookups(each func(replica.Row) error, forget func()) error {
	if p.m.cfg.stateless {
		return errNoState
	}

	return p.recovery.Load(func() error {
		const withCollections = false // only flows have collections, and a flow cannot call Module.Recover
		_, err := p.recoverToHighWatermark(p.own.HandlerCtx, withCollections, each, forget)
		return err
	})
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
//     if progress is impossible. If the cause is an outage, the ownership has ended, the error also matches
//     [ErrLost], and the member takes the partition over again.
//   - A [*MismatchError] if the snapshots do not belong to the input.
//   - [ErrSnapshotFormat] if the partition has records that the handler cannot interpret. The
//     ownership has then ended, and the partition is refused.
//   - [ErrRevoked], [ErrLost], [ErrFenced] or [ErrClosed] as soon as the release begins.
//   - [ErrStateless], ctx's error, or the error returned by each.
func (p *Partition) Recover(ctx context.Context, each func(Snapshot) error, forget func()) (RecoveryInfo, error) {
	withCollections := ownerctx.IsManaged(ctx) // a call from a fold must not refuse the flow's collections
	return p.recoverAll(ctx, withCollections, each, forget)
}

// recoverAll implements Partition.Recover for handlers and flows. It converts between the public types and the
// types of recoverToHighWatermark.
func (p *Partition) recoverAll(ctx context.Context, withCollections bool, each func(Snapshot) error, forget func()) (RecoveryInfo, error) {
	if each == nil || forget == nil {
		return RecoveryInfo{}, errors.New("persistence: Recover: both functions are required")
	}
	if p.m.cfg.stateless {
		return RecoveryInfo{}, errNoState
	}

	deliver := func(r replica.Row) error {
		return each(Snapshot{
			Key:          r.Key,
			Value:        r.Value,
			SourceOffset: r.Source,
			Headers:      r.Headers,
			LogOffset:    r.Offset,
			Timestamp:    r.Timestamp,
		})
	}
	info, err := p.recoverToHighWatermark(ctx, withCollections, deliver, forget)
	return RecoveryInfo(info), err
}

var errNoState = fmt.Errorf("persistence: Recover: %w", ErrStateless)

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

// recoveryConfig sets up the partition's recoveries: the read, and the check that follows it.
func (p *Partition) recoveryConfig() recovery.Config {
	return recovery.Config{
		Reader:           p.readerConfig(),
		Uncopied:         p.m.cfg.uncopied,
		IsOutage:         isStalledByOutage,
		SourceAboveInput: p.onSourceAboveInput,
	}
}

// readerConfig sets up the read of the partition's snapshots up to the high watermark.
func (p *Partition) readerConfig() restore.Config {
	m := p.m
	cfg := restore.Config{
		Topic:     m.topics.Snapshot,
		Partition: p.id,
		Log:       p.log,

		// The high watermark is captured with the module's client.
		Client: m.reader,
		List:   m.topics.List,

		// The read then takes a slot, a client of its own, and a share of RecoveryMaxBytes.
		Slots:      m.recoverySlots,
		Pool:       m.clients.Recovery,
		FetchBytes: m.cfg.fetchBytes,

		Hooks: restore.Hooks{
			Started:  func(i restore.Progress) { m.cfg.trace.RecoveryStarted(RecoveryInfo(i)) },
			Progress: func(i restore.Progress) { m.cfg.trace.RecoveryProgress(RecoveryInfo(i)) },
			Done:     func(i restore.Progress) { m.cfg.trace.RecoveryDone(RecoveryInfo(i)) },
		},
	}
	return withStallDeadline(cfg, m.cfg.stallTimeout)
}

// newStandaloneReader returns a snapshot reader that is not tied to an ownership. cl must not be
// consuming. A stallTimeout of 0 selects the default.
func newStandaloneReader(cl *kgo.Client, topic wire.Topic, partition int32, stallTimeout time.Duration, log *slog.Logger) *restore.Reader {
	d := defaults()
	cfg := restore.Config{
		Client:     cl,
		List:       wire.NewLister(cl),
		Topic:      topic,
		Partition:  partition,
		FetchBytes: d.fetchBytes,
		Log:        log,
		OnUpdate:   func(*restore.Progress) {},
	}
	return &restore.Reader{Config: withStallDeadline(cfg, cmp.Or(stallTimeout, d.stallTimeout))}
}
