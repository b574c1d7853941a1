package commit

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
)

// Each commit records a lower bound of the snapshot log's end in its metadata, so that a takeover can
// detect lost snapshots. This file maintains that bound.

// markerSize is the number of offsets that a transaction marker takes in the snapshot log: one in
// Apache Kafka, and none in some compatible brokers.
type markerSize int

const (
	assumedOneOffset markerSize = iota
	oneOffset
	noOffset
)

// checkLogEnd compares the offset of a transaction's last snapshot with the known end of the log. It
// returns an error if acknowledged snapshots are gone. This also detects a recreated topic below
// transaction.version 2, where Produce addresses topics by name.
//
// If only the previous marker is missing, it corrects a and the transaction goes on. Kafka can skip a marker,
// and this transaction's marker then ends both, so an abort would hide the acknowledged snapshots.
func (g *GroupCommit) checkLogEnd(ctx context.Context, a *attemptResult, snapshots int) error {
	end := a.probeRecord.Offset + 1
	contiguous := g.snapshotsEnd.Load() + int64(snapshots) // the end if no marker precedes the snapshots
	if g.markerCounted {
		contiguous--
	}
	first := end - int64(snapshots)
	switch {
	case end < contiguous, end < a.snapshotsEnd && !g.hasSnapshotAt(ctx, first-1):
		return fmt.Errorf("%w: a snapshot was appended at offset %d, expected at least %d; aborting the transaction", g.Hooks.ErrTruncated, end-1, a.snapshotsEnd-1)
	case end < a.snapshotsEnd:
		a.snapshotsEnd, a.endTooHigh = end, true
		if g.markerSize == oneOffset {
			g.Log.Warn("the snapshot log lacks the previous transaction's commit marker; this transaction's marker ends both", "offset", first)
		} else {
			g.markerSize = noOffset
		}
	case end == contiguous+1 && g.markerPending && g.markerSession == a.session:
		g.markerSize = oneOffset
	}
	return nil
}

// hasSnapshotAt reports whether the log is known to have a snapshot at an offset that is not aborted. After a
// truncation, a marker that the coordinator sends again can take the place of the last snapshot.
func (g *GroupCommit) hasSnapshotAt(ctx context.Context, offset int64) bool {
	status, err := g.Broker.TxnStatus(ctx, &kgo.Record{Topic: g.SnapshotTopic, Partition: g.Partition, Offset: offset})
	return err == nil && (status == cursor.Open || status == cursor.Committed)
}

// recordTruncation makes sure that the next takeover detects the lost snapshots. The aborted
// records, which end at lastOffset, and their marker extend the log to lastOffset+2 and may restore
// its former length. So it schedules a commit that records a log end beyond that.
func (g *GroupCommit) recordTruncation(lastOffset int64) {
	g.snapshotsEnd.Store(max(g.snapshotsEnd.Load(), lastOffset+3))
	g.markerCounted = false
	g.Offsets.markDirty()
	g.CommitSoon()
}

// minLogEnd returns a lower bound of the snapshot log's end at the start of a transaction in the
// given session (nil for the partition's own producer). The pending marker counts only for the same
// producer, which cannot begin a transaction before its previous markers are written.
func (g *GroupCommit) minLogEnd(session *producerSession) int64 {
	if g.markerPending && g.markerSession == session && g.markerSize != noOffset {
		return g.snapshotsEnd.Load() + 1
	}
	return g.snapshotsEnd.Load()
}

// recordedLogEnd returns the snapshot log end to store in the commit metadata. It is 0 while the log
// has stayed empty since the takeover, so that a loss of snapshots that was already accepted is not
// reported again by the next takeover.
func (g *GroupCommit) recordedLogEnd(end int64) int64 {
	if end == g.LogStart {
		return 0
	}
	return end
}
