package commit

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"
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

// observeMarker learns the marker size from where a transaction's snapshots were written.
// contiguous is where they end if they directly follow the previous transaction's.
func (g *GroupCommit) observeMarker(a *attemptResult, contiguous int64) {
	switch end := a.probeRecord.Offset + 1; {
	case end == contiguous+1:
		g.markerSize = oneOffset
	case end == contiguous && g.markerSize == assumedOneOffset:
		g.markerSize, a.snapshotsEnd, a.endTooHigh = noOffset, end, true
	}
}

// checkTruncation returns an error if the transaction's last snapshot was appended below minOffset,
// which means that the log has lost records. This also detects a recreated topic below
// transaction.version 2, where Produce addresses topics by name.
func (g *GroupCommit) checkTruncation(last *kgo.Record, minOffset int64) error {
	if last == nil || last.Topic != g.SnapshotTopic || last.Offset >= minOffset {
		return nil
	}
	return fmt.Errorf("%w: a snapshot was appended at offset %d, expected at least %d; aborting the transaction", g.Hooks.ErrTruncated, last.Offset, minOffset)
}

// recordTruncation makes sure that the next takeover detects the lost snapshots. The aborted
// records, which end at lastOffset, and their marker extend the log to lastOffset+2 and may restore
// its former length. So it schedules a commit that records a log end beyond that.
func (g *GroupCommit) recordTruncation(lastOffset int64) {
	g.snapshotsEnd.Store(max(g.snapshotsEnd.Load(), lastOffset+3))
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
