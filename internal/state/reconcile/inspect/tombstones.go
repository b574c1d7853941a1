package inspect

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/commit/tombstones"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// ReadTombstones answers a query of reconcile.Decide, for an inspection or a takeover. retention is the topic's delete.retention.ms.
//
// It reads the queried range of the snapshot log, and collects the tombstones that a replay from query.Resume
// needs.
func ReadTombstones(ctx context.Context, reader *snapshotlog.Reader, query reconcile.TombstoneQuery, retention time.Duration) (*reconcile.FoundTombstones, error) {
	found := &reconcile.FoundTombstones{Query: query, Set: tombstones.NewSet(query.Secondary)}
	if query.From >= query.To {
		return found, nil
	}

	now := time.Now()
	beginsTransaction := true
	receive := func(r *kgo.Record) error {
		found.Set.AddRecord(r, query.Resume, now)
		if query.HasCounts {
			return nil
		}

		// A commit may have no counts of tombstones to compare with. Note whether the last transaction has a
		// snapshot that may have replaced a tombstone, which would then be missing without having expired.
		if beginsTransaction {
			found.MayBeReplaced = false
		}
		headers, source, committable := format.SplitHeaders(r.Headers)
		isAhead := found.Set.IsNeeded(&tombstones.Tombstone{SourceOffset: source, Headers: headers}, query.Resume)
		if isAhead && r.Value != nil {
			found.MayBeReplaced = true
		}
		beginsTransaction = committable != format.Unknown // only a transaction's last snapshot has that offset
		return nil
	}
	isCompacted, err := reader.ReadTail(ctx, query.From, query.To, receive, found.Set.Clear)
	if err != nil {
		return nil, err
	}

	found.IsCompacted = isCompacted
	found.MayHaveExpired = isCompacted && time.Since(query.Since) > retention
	return found, nil
}
