package format

import (
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// A position record ends each transaction of a job's step, so that the snapshot log can replace an offset commit that has
// expired. It is the cleanup record of a collection that no key has. Every flow deletes such a record in its first
// transaction, so an owner that does not write positions cannot leave a stale one behind.

// PositionKey is the key of a position record: the empty key's collection "flow:position", in generation 0.
const PositionKey = CleanupPrefix + "\x00\x0dflow:position\x00\x00\x00\x00\x00\x00\x00\x00"

// Any other service ends a transaction that has only outputs with a checkpoint record, which carries the headers of a transaction's last
// snapshot. It is a tombstone of PositionKey without a kind, so a reader that does not know it sees the deletion of a state that never existed.

// IsCheckpoint reports whether a record is a checkpoint record.
func IsCheckpoint(r *kgo.Record) bool {
	return r.Value == nil && IsPosition(r.Key) && KindOf(r.Headers) == KindSnapshot && !IsRebuild(r.Headers)
}

// positionCommit is the header with the metadata of the primary input's commit.
const positionCommit = "persistence.commit"

// positionWritten is the header with the time of writing in Unix milliseconds. A backup may not keep the record's timestamp.
const positionWritten = "persistence.written"

// kindPosition is the kind of a position record with Metadata.JobFormat2. It reads as KindCleanup. Like the sentinel, it makes
// a reader that does not know it refuse the partition, but also after the offset has expired.
const kindPosition Kind = "position"

// IsPosition reports whether a key is that of a position record, or of its tombstone.
func IsPosition(key []byte) bool { return string(key) == PositionKey }

// PositionHeaders returns the headers of a position record, apart from the checkpoint. They leave out the fields of the
// commit that only identify its owner and its topics.
func PositionHeaders(commit Metadata, written time.Time) []kgo.RecordHeader {
	commit.Owner, commit.Transaction, commit.Address, commit.Shared = "", "", "", ""
	commit.Member = ""
	commit.Generation, commit.Since = 0, 0
	commit.Input, commit.Snapshots = "", ""
	commit.HasStart = false   // a backup has other offsets
	commit.Needs = TimeNeed{} // no takeover inherits it

	kind := KindCleanup
	if commit.JobFormat2 {
		kind = kindPosition
	}
	return []kgo.RecordHeader{
		kind.Header(),
		{Key: FlowCodec, Value: []byte(CleanupTag)},
		{Key: positionCommit, Value: []byte(commit.String())},
		{Key: positionWritten, Value: strconv.AppendInt(nil, written.UnixMilli(), 10)},
	}
}

// PositionTime returns when a position record was written, and whether a header says so. Otherwise it returns the record's
// timestamp, which can be the time of a copy.
func PositionTime(r *kgo.Record) (written time.Time, isFromHeader bool) {
	millis := parseOffset(LastHeader(r.Headers, positionWritten))
	if millis == Unknown {
		return r.Timestamp, false
	}
	return time.UnixMilli(millis), true
}

// PositionOf returns the commit metadata in a position record, and "" for any other record.
func PositionOf(r *kgo.Record) string {
	if r.Value == nil || !IsPosition(r.Key) {
		return ""
	}
	return string(LastHeader(r.Headers, positionCommit))
}
