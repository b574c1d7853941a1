// Package store defines the storage behind [github.com/kafkafence/persistence.LocalStore]: an ordered
// key-value database that holds local copies of snapshot partitions. Most programs use the Pebble
// implementation in module github.com/kafkafence/persistence/pebblestore. Package storetest checks other
// implementations.
//
// Kafka remains the source of truth, so a store may lose its newest writes in a crash. It must never
// keep a write without all earlier ones, or part of a write.
package store

import (
	"context"
	"errors"
)

// Store is the location and configuration of a database. One Module or view uses it at a time.
type Store interface {
	// Open opens the database, and creates it if there is none. It blocks until that is done or ctx ends.
	// It fails if the database is in use or cannot be written. If the data is damaged, it returns a DB
	// whose methods fail with ErrDamaged until Clear is called.
	Open(ctx context.Context) (DB, error)
}

// DB is an open database whose keys are ordered bytewise. All methods are safe for concurrent use, also
// with Clear and Close. None may block indefinitely, for example on a full disk.
//
// After ErrDamaged, the library calls Clear and restores the data from Kafka. Any other error ends the
// service.
type DB interface {
	// Get returns a key's value, which the caller owns.
	Get(key []byte) (value []byte, found bool, err error)
	// Scan calls each for the keys in [from, to) in ascending order, until it returns false. The bytes are
	// valid only during the call, and each must not call the DB.
	Scan(from, to []byte, each func(key, value []byte) bool) error
	// Write applies operations atomically and in order. It does not retain them or their bytes.
	Write(ops []Op) error
	// Flush blocks until all earlier writes would survive a crash.
	Flush() error
	// Clear deletes all data, even if it is damaged.
	Clear() error
	// Stats returns the current statistics. It does not block.
	Stats() Stats
	// Close flushes and closes the database. Later calls fail with ErrClosed.
	Close() error
}

// MultiGetter is an optional interface of a [DB] that reads several keys faster than one Get for each. A flow
// uses it for the keys of the events that it is about to fold, and calls Get if a DB lacks it. So a wrapper
// around a DB must forward the method. One read ahead covers up to 1,024 keys, and stops after about 50 ms. Each key
// counts as one cache miss.
type MultiGetter interface {
	// GetMany calls each once for every key, in order, until it returns false. The keys are distinct and
	// ascending, and GetMany does not retain them. The results include all writes that returned before the
	// call. A value is valid only during the call of each, which must not call the DB. Concurrency and errors
	// are as for Get.
	GetMany(keys [][]byte, each func(value []byte, found bool) bool) error
}

// Op is one change in a [DB.Write].
type Op struct {
	Kind  Kind
	Key   []byte
	Value []byte // the value to put, or the exclusive end of the range to delete
}

// Kind is the type of an [Op].
type Kind int

const (
	Put         Kind = iota // sets Key to Value, which may be empty
	Delete                  // removes Key
	DeleteRange             // removes the keys in [Key, Value), without visiting them
)

// Stats describes an open database.
type Stats struct {
	DiskBytes int64 // size of the files; 0 for a store in memory
	// CacheBudget is the part of the store's memory budget that the library may use for decoded states and
	// for writes that it has not read back yet. It does not change.
	CacheBudget int64
	// BlockHits and BlockMisses count the lookups in the store's own cache, if it has one.
	BlockHits, BlockMisses int64
}

var (
	// ErrDamaged means that stored data is corrupt or missing.
	ErrDamaged = errors.New("the local store is damaged")
	// ErrClosed means that the DB was closed.
	ErrClosed = errors.New("the local store is closed")
)
