package views

import (
	"bytes"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/views/viewrows"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// memorySink implements follow.Sink for Memory.
type memorySink struct {
	*Memory
	ctx context.Context
}

// Apply updates the view with a partition's snapshots and collection entries, and ignores its other records.
// It fails if a record has an unknown kind, or the view is stopping.
func (v memorySink) Apply(partition int32, records []*kgo.Record) error {
	if err := localcopy.CheckKinds(partition, records); err != nil {
		return err
	}

	for _, r := range records {
		if err := v.ctx.Err(); err != nil {
			return err
		}

		// A ledger is a flow's own record, although it has the key of an entry.
		if r.Key == nil || format.BelongsToPartition(r.Key) {
			continue
		}
		switch format.KindOf(r.Headers) {
		case format.KindSnapshot:
			v.applySnapshot(partition, r)
		case format.KindEntry:
			v.applyEntry(partition, r)
		}
	}
	return v.ctx.Err() // the last row may have been left out
}

// applySnapshot decodes a key's record and updates its row.
func (v memorySink) applySnapshot(partition int32, r *kgo.Record) {
	if v.failureCtx.Err() != nil {
		return
	}

	key := string(r.Key)
	row := viewrows.Record[codecs.Pointer]{Partition: partition, Offset: r.Offset, Timestamp: r.Timestamp.UnixMilli(), Tombstone: !format.HasState(r.Value, r.Headers)}
	var collections []byte
	if !row.Tombstone {
		row.State, row.Err = decodeRow(v.ctx, v.viewBase, &v.cfg, key, bytes.Clone(r.Value), r.Headers) // the state may alias its input
		if failure.SparesRecord(row.Err) {                                                              // the view is stopping
			return
		}
		row.Err = keepForRetry(row.Err, r)
		collections = format.LastHeader(r.Headers, format.FlowCollections)
	}

	v.update(func() {
		v.collections.PutHeader(key, partition, r.Offset, collections)

		// A tombstone with this library's headers applies only to its own partition.
		isLibraryTombstone := row.Tombstone && slices.ContainsFunc(r.Headers, func(h kgo.RecordHeader) bool { return format.Reserved(h.Key) })
		if isLibraryTombstone {
			v.rows.Remove(key, partition) // after a repartition, the key may be live in another partition
		} else {
			v.rows.Put(key, row)
		}
	})
}

// applyEntry stores an entry of a user's collection. Waiting events and timers are the engine's own, so a view leaves them out.
func (v memorySink) applyEntry(partition int32, r *kgo.Record) {
	if id, subkey, err := format.ParseKey(format.KindEntry, r.Key); err == nil && id.Name != format.WaitingCollection && id.Name != format.TimerCollection { // CheckKinds has reported any error that matters
		e := viewrows.Entry{Subkey: subkey, Value: r.Value, Tag: codecs.TagIn(r.Headers), Offset: r.Offset, Timestamp: r.Timestamp.UnixMilli()}
		v.update(func() { v.collections.Put(id, partition, e) })
	}
}

func (v memorySink) Trim(partition int32, logStart int64) bool {
	v.update(func() { v.rows.Trim(partition, logStart); v.collections.Trim(partition, logStart) })
	return true
}

func (v memorySink) Discard(partition int32) {
	v.update(func() { v.rows.BeginReload(partition); v.collections.BeginReload(partition) })
}

func (v memorySink) Loaded(partition int32) {
	v.update(func() { v.rows.EndReload(partition); v.collections.EndReload(partition) })
}

func (v memorySink) Progress(partition int32, p follow.Progress) {
	v.retryUnknownSchemas(partition)
	v.recordProgress(partition, p)
}

func (v memorySink) Ready() {
	v.update(v.endFirstLoad)
	v.markReady()
}
