package commit

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
)

// Each commit records a lower bound of the snapshot log's end in its metadata, so that a takeover can
// detect lost snapshots. The bound lies above every committed snapshot, including the snapshots of the commit itself.
// This file maintains that bound, and compares it with the offsets that new snapshots get:
//
//	planEnd            before a transaction: where the log should end after it
//	checkEnd           after Produce: lower offsets mean that the log was truncated
//	checkStart         after Produce: a start above all committed snapshots means that it was purged
//	recordedEndCovers  after Produce: higher offsets mean that the commit must be amended
//	onCommitted        after EndTxn: raise the bound
//
// The difficulty is the commit marker. The brokers write it after EndTxn has returned, and never report its offset.

// snapshotLog is what an ownership knows about the end of its partition of the snapshot topic. Only the goroutine that
// commits uses it, except that any goroutine may read end.
type snapshotLog struct {
	cfg *Config
	end atomic.Int64 // lower bound of the log's end offset

	marker        markerState
	markerSize    markerSize       // as observed by this ownership
	markerSession *producerSession // writes the pending marker; nil for the partition's own producer

	// markersMayTakeNoOffset is set while commits must say how many markers they count; see Config.MarkersMayTakeNoOffset.
	markersMayTakeNoOffset bool

	// unconfirmedOffset, if not nil, is the offset that must hold a snapshot for the log to be intact. Its lookup
	// failed, and must succeed before the next transaction.
	unconfirmedOffset *int64
	// truncated is set once the log is known to have lost records.
	truncated bool
}

// txnLogEnd describes the end of the snapshot log after one transaction.
type txnLogEnd struct {
	session   *producerSession // runs the transaction; nil for the partition's own producer
	snapshots int              // number of snapshots in the transaction
	expected  int64            // lower bound of the end after those snapshots
	recorded  int64            // the end in the commit metadata
	markers   int64            // the markers that recorded counts, although they may take no offset
	noMarkers bool             // recorded counts no marker, and markers may take no offset

	recordedTooHigh   bool   // recorded counts a marker that is missing or takes no offset
	unconfirmedOffset *int64 // becomes snapshotLog.unconfirmedOffset if the transaction commits
}

// markerSize is the number of offsets that a transaction marker takes in the snapshot log: one in
// Apache Kafka, and none in some compatible brokers.
type markerSize int

const (
	assumedOneOffset markerSize = iota
	oneOffset
	noOffset
)

// markerState says how snapshotLog.end treats the commit marker that follows the latest snapshots.
type markerState int

const (
	noMarker      markerState = iota // no marker is expected
	markerPending                    // it is not counted yet
	markerCounted                    // it is counted, although no snapshot has followed it yet
)

// init starts from what the takeover has found out about the log.
func (l *snapshotLog) init(cfg *Config) {
	l.cfg = cfg
	l.end.Store(cfg.LogEnd)
	l.markersMayTakeNoOffset = cfg.MarkersMayTakeNoOffset
	if cfg.MarkersTakeNoOffset {
		l.markerSize = noOffset
	}
}

// minEnd returns a lower bound of the log's end at the start of a transaction in the
// given session (nil for the partition's own producer).
func (l *snapshotLog) minEnd(session *producerSession) int64 {
	if l.followsPendingMarker(session) && l.markerSize != noOffset {
		return l.end.Load() + 1
	}
	return l.end.Load()
}

// followsPendingMarker reports whether the log is sure to have a commit marker that l.end does not count yet,
// ahead of the next transaction in the given session. This is certain only if the same producer wrote the
// previous snapshots, because a producer cannot begin a transaction before its previous markers are written.
func (l *snapshotLog) followsPendingMarker(session *producerSession) bool {
	return l.marker == markerPending && l.markerSession == session
}

// planEnd computes two log ends for a transaction with the given number of snapshots: the end that checkEnd
// expects after Produce, and the end to record in the commit metadata for the next takeover. session is nil for
// the partition's own producer.
func (l *snapshotLog) planEnd(snapshots int, session *producerSession) txnLogEnd {
	expected := l.minEnd(session) + int64(snapshots)

	markers := l.minEnd(session) - l.end.Load()
	if l.marker == markerCounted {
		markers++ // l.end includes the previous marker
	}

	recorded := expected
	if expected == l.cfg.LogStart {
		// The log has stayed empty since the takeover, which has accepted any loss of snapshots. The next takeover must not
		// report that loss again.
		recorded = 0
	}
	if session == nil && snapshots > 0 && l.markerSize != noOffset {
		recorded++ // count the commit marker, which the next owner's InitProducerID waits for
		markers++
	}

	txn := txnLogEnd{session: session, snapshots: snapshots, expected: expected}
	l.setRecordedEnd(&txn, recorded, markers)
	return txn
}

// setRecordedEnd sets the log end for a transaction's commit metadata. markers is the number of markers that end counts, although
// their offsets have not been seen.
func (l *snapshotLog) setRecordedEnd(txn *txnLogEnd, end, markers int64) {
	txn.recorded = end
	txn.markers = 0
	txn.noMarkers = l.markerSize == noOffset

	if l.markersMayTakeNoOffset && end > 0 {
		txn.markers = markers
		txn.noMarkers = markers == 0 // passes the doubt on to the next owner
	}
}

// recordedEndCovers reports whether a takeover would notice the loss of the transaction's last snapshot. The end was recorded before
// Produce, so it omits aborted records, the marker of another producer, and any offsets that the broker has skipped.
func (l *snapshotLog) recordedEndCovers(txn txnLogEnd, lastOffset int64) bool {
	if l.markerSize == oneOffset {
		return txn.recorded > lastOffset
	}
	return txn.recorded-txn.markers > lastOffset
}

// checkEnd compares the offset of a transaction's last snapshot with the known end of the log. It
// returns an error if acknowledged snapshots are gone. This also detects a recreated topic below
// transaction.version 2, where Produce addresses topics by name.
func (l *snapshotLog) checkEnd(ctx context.Context, txn *txnLogEnd, lastOffset int64) error {
	end := lastOffset + 1
	endWithoutMarker := l.end.Load() + int64(txn.snapshots) // if these snapshots directly follow the previous ones
	if l.marker == markerCounted {
		endWithoutMarker-- // l.end includes the previous marker
	}

	hasRoomForMarker := l.marker != noMarker && end > endWithoutMarker
	if hasRoomForMarker {
		l.markersMayTakeNoOffset = false // if aborted records fill that room, a takeover is too strict, but never too lenient
	}

	switch {
	case end < endWithoutMarker: // more than a marker is missing
		return l.truncationError(txn, lastOffset)
	case end < txn.expected:
		return l.checkMissingMarker(ctx, txn, lastOffset)
	case end == endWithoutMarker+1 && l.followsPendingMarker(txn.session):
		l.markerSize = oneOffset // the one offset before these snapshots is the previous marker
	}
	return nil
}

// checkMissingMarker handles a log that is exactly one offset shorter than expected. Either the previous
// snapshot is gone, which is an error, or only the previous commit marker is missing.
//
// If only the marker is missing, it corrects txn and lets the transaction continue. Kafka can skip a marker,
// and this transaction's marker then ends both transactions, so an abort would hide acknowledged snapshots. For
// the same reason, the transaction continues if the lookup keeps failing; confirmNotTruncated then decides before the next
// transaction.
func (l *snapshotLog) checkMissingMarker(ctx context.Context, txn *txnLogEnd, lastOffset int64) error {
	previous := lastOffset - int64(txn.snapshots)
	found, err := l.awaitSnapshotAt(ctx, previous)
	switch {
	case err != nil:
		l.cfg.Log.WarnContext(repeats.Limited, "cannot confirm that the snapshot log lacks only a commit marker; retrying before the next transaction",
			"offset", previous, "error", err)
		txn.unconfirmedOffset = &previous
	case !found:
		return l.truncationError(txn, lastOffset)
	case l.markerSize == oneOffset:
		l.cfg.Log.Warn("the snapshot log lacks the previous transaction's commit marker; this transaction's marker ends both",
			"offset", previous+1)
	default:
		l.markerSize = noOffset // no marker of this broker has been seen to take an offset
	}

	txn.expected = lastOffset + 1
	txn.recordedTooHigh = true
	return nil
}

// truncationError reports that the transaction's last snapshot got a lower offset than an intact log would have
// given it.
func (l *snapshotLog) truncationError(txn *txnLogEnd, lastOffset int64) error {
	return fmt.Errorf("%w: a snapshot was appended at offset %d, expected at least %d; aborting the transaction",
		l.cfg.Hooks.ErrTruncated, lastOffset, txn.expected-1)
}

// ErrPurged ends an ownership whose snapshots were deleted from the log. It matches errdefs.ErrLost.
var ErrPurged = fmt.Errorf("%w: its snapshots were deleted from the log", errdefs.ErrLost)

// checkStart returns ErrPurged if the log starts after everything that was committed, including the last marker.
// The open transaction must then not commit: it would record a log end above the start, and no takeover could detect
// the loss. A takeover makes the same comparison, so it reports whatever this finds.
func (l *snapshotLog) checkStart(ctx context.Context) error {
	end := l.minEnd(l.markerSession)
	wasEmpty := end <= l.cfg.LogStart
	if wasEmpty || l.cfg.CurrentLogStart == nil {
		return nil
	}

	start, err := l.cfg.CurrentLogStart(ctx)
	if err == nil && start >= end {
		return ErrPurged
	}
	return err
}

// onCommitted raises the known end of the log after a transaction has committed. last is the transaction's last
// snapshot. For a transaction without snapshots, last is an output or nil.
func (l *snapshotLog) onCommitted(txn txnLogEnd, last *kgo.Record) {
	l.unconfirmedOffset = txn.unconfirmedOffset
	if l.followsPendingMarker(txn.session) {
		l.marker = noMarker // txn.expected includes the marker
	}

	end := max(l.end.Load(), txn.expected)
	wroteSnapshots := last != nil && last.Topic == l.cfg.SnapshotTopic
	switch {
	case wroteSnapshots:
		end = max(end, last.Offset+1)
		l.marker = markerPending
		l.markerSession = txn.session
	case end > l.end.Load():
		l.marker = markerCounted // without snapshots, only the previous marker can have raised the end
	}
	l.end.Store(end)
}

// markTruncated raises the known end beyond the real end of the log. Once a commit has recorded this end, the
// next takeover detects that snapshots were lost.
//
// The aborted records end at lastOffset. Together with their marker they extend the log to lastOffset+2, which
// may restore its former length, so the recorded end must be at least lastOffset+3.
func (l *snapshotLog) markTruncated(lastOffset int64) {
	l.truncated = true
	l.end.Store(max(l.end.Load(), lastOffset+3))
	if l.marker == markerCounted {
		l.marker = noMarker
	}
}

// confirmNotTruncated repeats the lookup that failed in checkMissingMarker, if any. Until it succeeds, the last commit
// keeps a log end that makes a takeover report a truncation. If the snapshot is gone, it marks the log as truncated,
// and returns true with the error.
func (l *snapshotLog) confirmNotTruncated(ctx context.Context) (gone bool, err error) {
	if l.unconfirmedOffset == nil {
		return false, nil
	}

	offset := *l.unconfirmedOffset
	found, err := l.hasSnapshotAt(ctx, offset)
	if err != nil {
		return false, fmt.Errorf("reading offset %d of the snapshot log to rule out a truncation: %w", offset, err)
	}

	l.unconfirmedOffset = nil
	if found {
		return false, nil
	}
	l.markTruncated(l.end.Load() - 1)
	return true, fmt.Errorf("%w: the snapshot at offset %d is gone", l.cfg.Hooks.ErrTruncated, offset)
}

// hasSnapshotAt reports whether the log has a snapshot at an offset that is not aborted. After a
// truncation, a marker that the coordinator sends again can take the place of the last snapshot.
func (l *snapshotLog) hasSnapshotAt(ctx context.Context, offset int64) (bool, error) {
	if offset < 0 {
		return false, nil
	}

	snapshot := &kgo.Record{Topic: l.cfg.SnapshotTopic, Partition: l.cfg.Partition, Offset: offset, ProducerID: cursor.AnyProducer}
	status, err := l.cfg.Broker.TxnStatus(ctx, snapshot)
	if errors.Is(err, kerr.OffsetOutOfRange) { // the record was deleted
		return false, nil
	}
	return status == cursor.Open || status == cursor.Committed, err
}

// maxSnapshotWait limits how long awaitSnapshotAt keeps a transaction open.
const maxSnapshotWait = time.Second

// awaitSnapshotAt reports whether the log has a snapshot at offset that is not aborted, and retries failed
// lookups for up to maxSnapshotWait. ctx must have a deadline. At least half of the remaining time is left for
// ending the transaction.
func (l *snapshotLog) awaitSnapshotAt(ctx context.Context, offset int64) (bool, error) {
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, min(time.Until(deadline)/2, maxSnapshotWait))
	defer cancel()

	var found bool
	var err error
	for range wait.Attempts(ctx, 5*time.Millisecond, 100*time.Millisecond) {
		found, err = l.hasSnapshotAt(ctx, offset)
		if err == nil {
			return found, nil
		}
	}
	return false, err
}
