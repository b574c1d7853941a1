package cdc

import (
	"hash/maphash"
	"sync/atomic"
)

// This file notices a deletion that names another row than its key has. A deferrable primary key lets a transaction move a row to a
// key before the key's earlier row has left. The deletion of that earlier row then removes the new one.
//
// A job cannot keep the row: a tombstone follows the deletion, and compaction leaves only that.

// Change is an insertion or a deletion. Its bytes may alias the record.
type Change struct {
	IsDeletion bool
	Columns    []Column // of the row that it inserts or deletes

	// LSN is the position in PostgreSQL's log, and Transaction is equal for the changes of one transaction. Without an LSN, a replay
	// could not be told from a later change, so Transaction must then be the whole position.
	LSN         uint64
	Transaction []byte
}

// Column is a column of a Change, in any encoding. It is the zero value if it has the placeholder.
type Column struct {
	Name, Value []byte
	Origin      ColumnOrigin
}

// ColumnOrigin says whether a deletion has a column's value from the database. Without REPLICA IDENTITY FULL, Debezium fills the
// columns outside the key, with the same values in each deletion.
type ColumnOrigin int

const (
	UnknownOrigin ColumnOrigin = iota // the value is real if the previous deletion has had another
	FromDatabase
	MayBeFiller
)

// WatchReusedKeys returns a function for the records of one topic. It reports true for the first such deletion of a transaction.
// It needs the records of each key in order, and is safe for concurrent use. changeIn returns nil for a record of any other kind.
func WatchReusedKeys(changeIn func(data []byte) *Change) func(key, data []byte) bool {
	w := &reuseWatch{seed: maphash.MakeSeed()}
	return func(key, data []byte) bool { return w.observe(key, changeIn(data)) }
}

// reuseWatch remembers recent insertions by hashes. Of a large transaction it keeps a sample, which suffices for one report.
type reuseWatch struct {
	seed maphash.Seed

	insertions   [4096]atomic.Pointer[hashedChange] // by the hash of the key
	lastDeletion atomic.Pointer[hashedChange]
	reported     atomic.Uint64 // the transaction of the last report
}

type hashedChange struct {
	key, transaction uint64
	lsn              uint64
	columns          []columnHash
}

type columnHash struct{ name, value uint64 }

// observe reports whether a record deletes a different row than the one that the same database transaction has
// just inserted under its key, as a deferrable primary key allows. It reports only the first such deletion of a
// transaction. c is nil for a record that is neither an insertion nor a deletion.
func (w *reuseWatch) observe(key []byte, c *Change) bool {
	keyHash := maphash.Bytes(w.seed, key)
	slot := &w.insertions[keyHash%uint64(len(w.insertions))]

	// An insertion counts only for the next record of its key.
	var inserted *hashedChange
	if seen := slot.Load(); seen != nil && seen.key == keyHash {
		inserted = seen
		slot.CompareAndSwap(seen, nil)
	}
	if c == nil {
		return false
	}

	hashed := w.hash(keyHash, c)
	if !c.IsDeletion {
		// If keys of one transaction share a slot, the first keeps it. A sample suffices for one report.
		if other := slot.Load(); other == nil || other.transaction != hashed.transaction {
			slot.Store(hashed)
		}
		return false
	}

	previous := w.lastDeletion.Swap(hashed)
	isMisplaced := hashed.follows(inserted) && hashed.namesOtherRow(inserted, previous, c.Columns)
	return isMisplaced && w.reported.Swap(hashed.transaction) != hashed.transaction
}

func (w *reuseWatch) hash(key uint64, c *Change) *hashedChange {
	hashed := &hashedChange{key: key, transaction: maphash.Bytes(w.seed, c.Transaction), lsn: c.LSN, columns: make([]columnHash, len(c.Columns))}
	for i, column := range c.Columns {
		if column.Name != nil {
			hashed.columns[i] = columnHash{maphash.Bytes(w.seed, column.Name), maphash.Bytes(w.seed, column.Value)}
		}
	}
	return hashed
}

// differsAt reports whether c, which may be nil, has another value in the same column.
func (c *hashedChange) differsAt(i int, column columnHash) bool {
	return c != nil && i < len(c.columns) && c.columns[i].name == column.name && c.columns[i].value != column.value
}

// follows reports whether c is a later change in the transaction of earlier, which may be nil. A connector's replay goes back in the log.
func (c *hashedChange) follows(earlier *hashedChange) bool {
	return earlier != nil && c.transaction == earlier.transaction && (c.lsn == 0 || c.lsn > earlier.lsn)
}

// namesOtherRow reports whether the deletion c, which has the given columns, differs from an insertion in a
// column whose value comes from the database. Debezium may fill the other columns, with the same values in each
// deletion. A value of unknown origin therefore counts only if the previous deletion had a different one.
func (c *hashedChange) namesOtherRow(inserted, previousDeletion *hashedChange, columns []Column) bool {
	for i, column := range columns {
		isReal := column.Origin == FromDatabase
		if column.Origin == UnknownOrigin {
			isReal = previousDeletion.differsAt(i, c.columns[i])
		}

		if isReal && inserted.differsAt(i, c.columns[i]) {
			return true
		}
	}
	return false
}
