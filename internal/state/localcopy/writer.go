package localcopy

import (
	"bytes"
	"encoding/json"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
	"github.com/kafkafence/persistence/store"
)

// writer turns one partition's records into store operations. It collects them until commit writes them
// together with their checkpoint. It is not safe for concurrent use.
type writer struct {
	db      store.DB
	id      int32
	summary Summary // includes ops
	ops     []store.Op
	cleared bool // ops deletes all stored rows

	previousKey, previousSources []byte // of the last record that had secondary source offsets
	sweptUntil                   int64  // this process has swept the tombstones below this log offset
	unswept                      int    // about how many tombstones this process has stored and not swept
	aging                        aging  // only with Config.ForView
}

func emptyWriter(db store.DB, id int32) writer {
	return writer{db: db, id: id, summary: newSummary()}
}

// apply adds the operations for records. commit must be called before the next apply. It reports whether
// the records contain the start of a rebuild.
func (w *writer) apply(records []*kgo.Record, needs tombstoneNeeds) (rebuilt bool, err error) {
	rows, rebuilt := w.summarize(records)

	w.ops = slices.Grow(w.ops, len(rows)+1) // one more for the checkpoint
	for i := range rows {
		row := &rows[i]
		deletesSnapshot := row.Value == nil && !row.inCollection()
		if deletesSnapshot && w.summary.actionFor(row, needs) == drop {
			err = w.remove(row)
		} else {
			err = w.put(row)
		}
		if err != nil {
			return rebuilt, err
		}
	}
	return rebuilt, nil
}

// summarize adds the headers of records to the summary, and returns the newest row of each key. If a rebuild starts
// among the records, it clears the copy and returns only the rows after that.
func (w *writer) summarize(records []*kgo.Record) (rows []Row, rebuilt bool) {
	rows = make([]Row, 0, len(records))
	newest := make(map[string]int, len(records)) // from a key to its place in rows
	for _, r := range records {
		if r.Key == nil {
			continue
		}

		wasRebuild := w.summary.Headers.Rebuild
		headers, source := w.summary.Headers.Add(r)
		if w.summary.Headers.Rebuild {
			// A rebuild's first tombstone deletes everything, so the others have nothing to do.
			if !wasRebuild {
				w.clearForRebuild()
				rows = rows[:0]
				clear(newest)
				rebuilt = true
			}
			continue
		}
		if format.IsCheckpoint(r) {
			continue
		}
		w.noteSources(r.Key, headers)

		row := Row{
			Key:       r.Key,
			Value:     r.Value,
			Source:    source,
			Headers:   headers,
			Offset:    r.Offset,
			Timestamp: r.Timestamp,
			ByLibrary: len(headers) < len(r.Headers), // Add has removed the library's headers
		}
		if i, ok := newest[string(r.Key)]; ok {
			rows[i] = row
		} else {
			newest[string(r.Key)] = len(rows)
			rows = append(rows, row)
		}
	}
	return rows, rebuilt
}

// clearForRebuild replaces the pending operations with one that deletes all rows.
func (w *writer) clearForRebuild() {
	w.summary = Summary{Headers: w.summary.Headers} // the rebuild's tombstone has reset Headers
	w.ops = append(w.ops[:0], deleteData(w.id))
	w.cleared = true
	w.previousSources = nil
}

// noteSources compares a record's secondary source offsets with the previous record's, for Summary.CommittedSources.
func (w *writer) noteSources(key []byte, headers []kgo.RecordHeader) {
	sources := format.LastHeader(headers, format.FlowSources)
	if sources == nil {
		return
	}

	if !bytes.Equal(key, w.previousKey) {
		w.summary.addSharedSources(sources, w.previousSources)
	}
	w.previousKey = append(w.previousKey[:0], key...)
	w.previousSources = append(w.previousSources[:0], sources...)
}

// put replaces a key's row.
func (w *writer) put(row *Row) error {
	w.summary.addKind(row)
	if row.inCollection() {
		w.putEntry(row)
		return nil
	}

	key := rowKey(w.id, row.Key)
	if _, err := w.unindexKey(key); err != nil {
		return err
	}
	w.ops = append(w.ops, store.Op{Key: key, Value: encodeRow(row)})
	w.index(row, key[dataKeyLen:])
	return nil
}

// index adds a row to the indexes and the summary. key is a copy of row.Key that the operations may retain.
func (w *writer) index(row *Row, key []byte) {
	if row.Value == nil {
		w.ops = append(w.ops, store.Op{Key: deletedKey(w.id, row.Offset), Value: key})
		w.unswept++
		return
	}

	if format.HasState(row.Value, row.Headers) {
		w.summary.count(row.Key, 1)
	}
	w.summary.addCodec(row.Headers)
	if row.Unreadable {
		w.ops = append(w.ops, store.Op{Key: unreadableKey(w.id, row.Offset), Value: key})
		w.summary.Unreadable++
	}
	if at, ok := format.EarliestTimer(row.Headers); ok {
		w.ops = append(w.ops, store.Op{Key: timerKey(w.id, at, row.Key)})
		w.summary.HasTimers = true
	}
}

// remove applies a tombstone without storing it.
func (w *writer) remove(tombstone *Row) error {
	w.summary.addKind(tombstone)
	w.noteDropped(tombstone)

	key := rowKey(w.id, tombstone.Key)
	mayExist, err := w.unindexKey(key)
	if mayExist {
		w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: key})
	}
	return err
}

// unindexKey calls unindex for the row under a result of rowKey. It reads the row only if an index or the key count
// needs it.
func (w *writer) unindexKey(key []byte) (mayExist bool, err error) {
	if w.cleared {
		return false, nil
	}

	// Once the key count is an estimate, it covers only the sampled keys.
	hasIndexes := w.summary.HasTimers || w.summary.Unreadable != 0
	if !hasIndexes && w.summary.Estimated && !isSampled(key[dataKeyLen:]) {
		return true, nil
	}

	old, found, err := getRow(w.db, key)
	if found {
		w.unindex(&old)
	}
	return found, err
}

// putEntry replaces or deletes the row of a collection's record.
func (w *writer) putEntry(row *Row) {
	if row.Value == nil {
		w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: entryKey(w.id, row.Key)})
		return
	}
	w.ops = append(w.ops, store.Op{Key: entryKey(w.id, row.Key), Value: encodeRow(row)})
	w.summary.addCodec(row.Headers)
}

// unindex removes a row from the indexes and the key count. sweep removes stale index entries of
// tombstones.
func (w *writer) unindex(old *Row) {
	if old.Value == nil {
		return
	}

	if format.HasState(old.Value, old.Headers) {
		w.summary.count(old.Key, -1)
	}
	if old.Unreadable {
		w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: unreadableKey(w.id, old.Offset)})
		w.summary.Unreadable--
	}
	if at, ok := format.EarliestTimer(old.Headers); ok {
		w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: timerKey(w.id, at, old.Key)})
	}
}

// commit writes the collected operations and their checkpoint atomically.
func (w *writer) commit(c follow.Checkpoint) error {
	encoded, err := json.Marshal(checkpoint{c.ToStored(time.Now()), w.summary})
	if err == nil {
		err = w.db.Write(append(w.ops, store.Op{Key: checkpointKey(w.id), Value: encoded}))
	}

	w.ops = nil
	w.cleared = false
	return err
}

// discard deletes the copy and its checkpoint.
func (w *writer) discard() error {
	*w = emptyWriter(w.db, w.id)
	return w.db.Write([]store.Op{deleteData(w.id), {Kind: store.Delete, Key: checkpointKey(w.id)}})
}

// trim deletes the rows below logStart, in several writes. c must have the previous log start, so that an
// interrupted trim is repeated. If no row remains, it also resets the summary, for the caller to commit.
func (w *writer) trim(logStart int64, c follow.Checkpoint) error {
	empty := true
	err := w.eachPage(func(kind byte, rows []Row) (bool, error) {
		for i := range rows {
			row := &rows[i]
			if row.Offset >= logStart {
				empty = false
				continue
			}
			if kind == kindRow {
				w.unindex(row)
			}
			key := append(dataKey(w.id, kind, len(row.Key)), row.Key...)
			w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: key})
		}

		if len(w.ops) == 0 {
			return true, nil
		}
		return true, w.commit(c)
	})

	if err == nil && empty {
		// Dropped stays, because the log may still have tombstones that the copy has dropped.
		w.summary = Summary{Headers: snapshotlog.EmptySummary, Dropped: w.summary.Dropped}
		w.previousSources = nil
	}
	return err
}

// hasRowBelow reports whether trim would delete anything.
func (w *writer) hasRowBelow(logStart int64) (found bool, err error) {
	err = w.eachPage(func(_ byte, rows []Row) (bool, error) {
		found = slices.ContainsFunc(rows, func(r Row) bool { return r.Offset < logStart })
		return !found, nil
	})
	return found, err
}

// eachPage calls visit for all stored entries and rows, some at a time, until it returns false or an error.
func (w *writer) eachPage(visit func(kind byte, rows []Row) (more bool, err error)) error {
	for _, kind := range [...]byte{kindEntry, kindRow} {
		var after []byte
		for {
			rows, err := scanRows(w.db, w.id, kind, after, scanRowLimit)
			if err != nil {
				return err
			}
			if len(rows) == 0 {
				break
			}

			if more, err := visit(kind, rows); !more || err != nil {
				return err
			}
			after = rows[len(rows)-1].Key
		}
	}
	return nil
}

// getRow reads the row under a result of rowKey.
func getRow(db store.DB, key []byte) (Row, bool, error) {
	data, found, err := db.Get(key)
	if !found || err != nil {
		return Row{}, false, err
	}
	row, err := parseRow(key[dataKeyLen:], data)
	return row, err == nil, err
}

// Limits of one scan, so that no iterator stays open while the caller works.
const (
	scanRowLimit  = 1024
	scanByteLimit = 1 << 20
)

// scanRows returns up to limit rows whose keys follow after, or the first rows if after is nil. It returns
// fewer if they are large, and none only at the end. The caller owns them.
func scanRows(db store.DB, id int32, kind byte, after []byte, limit int) ([]Row, error) {
	from := append(dataKey(id, kind, len(after)+1), after...)
	if after != nil {
		from = append(from, 0) // the lowest key above it
	}
	rows, _, err := scanRange(db, from, dataKey(id, kind+1, 0), limit)
	return rows, err
}

// scanRange returns up to limit rows whose store keys are in [from, to). more is set if it stopped at a limit.
func scanRange(db store.DB, from, to []byte, limit int) (rows []Row, more bool, err error) {
	size := 0
	scanErr := db.Scan(from, to, func(key, data []byte) bool {
		// key and data are valid only during this call. Their copies share one allocation.
		n := len(key) - dataKeyLen
		both := slices.Concat(key[dataKeyLen:], data)
		var row Row
		row, err = parseRow(both[:n:n], both[n:])
		rows = append(rows, row)

		size += len(both)
		more = len(rows) >= limit || size >= scanByteLimit
		return err == nil && !more
	})
	if scanErr != nil {
		return nil, false, scanErr
	}
	return rows, more, err
}
