package localcopy

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/store"
)

// This file encodes the keys and rows in the store. docs/internals/format.md specifies them.

// layoutVersion changes with any incompatible change of this file or of checkpoint.
const layoutVersion = "1"

// sparseLayoutVersion replaces layoutVersion once a copy has Summary.Dropped. Nothing else differs.
const sparseLayoutVersion = "2"

// viewLayoutVersion changes with layoutVersion, and with the rows and headers that a view keeps.
const viewLayoutVersion = "view 2"

// First bytes of keys.
const (
	versionPrefix    = 'v'
	checkpointPrefix = 'c' // followed by the partition
	dataPrefix       = 'p' // followed by the partition and a kind
)

// Kinds of a partition's data.
const (
	kindDeleted    = 'd' // log offset of a tombstone -> its key
	kindEntry      = 'e' // key -> row, for a live record of a collection
	kindRow        = 'r' // key -> row
	kindTimer      = 't' // earliest due time and key -> nothing
	kindUnreadable = 'u' // log offset of a row that Config.Inspect has marked -> its key
)

// dataKeyLen is the length of the result of dataKey.
const dataKeyLen = 6

func checkpointKey(id int32) []byte {
	return binary.BigEndian.AppendUint32([]byte{checkpointPrefix}, uint32(id))
}

// dataKey returns the prefix of one kind of a partition's keys, with capacity for more bytes.
func dataKey(id int32, kind byte, more int) []byte {
	b := make([]byte, 0, dataKeyLen+more)
	b = append(b, dataPrefix)
	b = binary.BigEndian.AppendUint32(b, uint32(id))
	return append(b, kind)
}

func rowKey(id int32, key []byte) []byte { return append(dataKey(id, kindRow, len(key)), key...) }

func entryKey(id int32, key []byte) []byte { return append(dataKey(id, kindEntry, len(key)), key...) }

// signBit is flipped in a timer's key, so that negative times sort before positive ones.
const signBit = 1 << 63

func timerKey(id int32, at int64, key []byte) []byte {
	b := dataKey(id, kindTimer, 8+len(key))
	b = binary.BigEndian.AppendUint64(b, uint64(at)^signBit)
	return append(b, key...)
}

// parseTimerKey decodes a result of timerKey. The Timer shares no bytes with it.
func parseTimerKey(key []byte) Timer {
	at := binary.BigEndian.Uint64(key[dataKeyLen:]) ^ signBit
	return Timer{At: int64(at), Key: bytes.Clone(key[dataKeyLen+8:])}
}

func deletedKey(id int32, offset int64) []byte {
	return binary.BigEndian.AppendUint64(dataKey(id, kindDeleted, 8), uint64(offset))
}

func unreadableKey(id int32, offset int64) []byte {
	return binary.BigEndian.AppendUint64(dataKey(id, kindUnreadable, 8), uint64(offset))
}

// indexedOffset returns the log offset in a result of deletedKey or unreadableKey.
func indexedOffset(key []byte) int64 {
	return int64(binary.BigEndian.Uint64(key[dataKeyLen:]))
}

// deleteData returns the operation that removes a partition's rows and indexes.
func deleteData(id int32) store.Op {
	return store.Op{Kind: store.DeleteRange, Key: dataKey(id, 0, 0), Value: dataKey(id, 0xff, 0)}
}

// Row is the newest record of a key.
type Row struct {
	Key        []byte
	Value      []byte             // nil for a tombstone
	Source     int64              // the source offset, or -1
	Headers    []kgo.RecordHeader // without the library's, except for format.KindHeader
	Offset     int64              // offset in the log; -1 for a write that has not been read back
	Timestamp  time.Time          // zero for a write that has not been read back
	ByLibrary  bool               // the record has headers of this library
	Unreadable bool               // set by Config.Inspect
}

// inCollection reports whether the row is an entry or a cleanup record. Such rows are kept apart from the others,
// and their tombstones are not kept, because they have no source offsets.
func (r *Row) inCollection() bool {
	return format.HasKeyPrefix(r.Key) && !format.KindOf(r.Headers).IsState()
}

func (r *Row) size() int {
	n := 160 + len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		n += 40 + len(h.Value)
	}
	return n
}

func encodeRow(r *Row) []byte {
	size := 24 + len(r.Value)
	for _, h := range r.Headers {
		size += 3 + len(h.Key) + len(h.Value)
	}
	return appendRow(make([]byte, 0, size), r)
}

// Bits of the first byte of an encoded row.
const (
	flagByLibrary  = 1
	flagUnreadable = 2
)

// appendRow encodes all fields but the key.
func appendRow(b []byte, r *Row) []byte {
	flags := byte(0)
	if r.ByLibrary {
		flags |= flagByLibrary
	}
	if r.Unreadable {
		flags |= flagUnreadable
	}
	b = append(b, flags)

	for _, n := range [...]int64{r.Offset, r.Timestamp.UnixMilli(), r.Source} {
		b = binary.AppendVarint(b, n)
	}
	b = format.AppendHeaders(b, r.Headers)
	return format.AppendNullable(b, r.Value)
}

// parseRow decodes the result of appendRow. The row aliases key and data.
func parseRow(key, data []byte) (Row, error) {
	if len(data) == 0 {
		return Row{}, damagedRowError(key)
	}
	flags := data[0]
	r := Row{Key: key, ByLibrary: flags&flagByLibrary != 0, Unreadable: flags&flagUnreadable != 0}

	f := format.NewFields(data[1:])
	r.Offset = f.Int()
	r.Timestamp = time.UnixMilli(f.Int())
	r.Source = f.Int()
	r.Headers = f.Headers()
	r.Value = f.Nullable()

	if !f.IsComplete() {
		return Row{}, damagedRowError(key)
	}
	return r, nil
}

func damagedRowError(key []byte) error {
	return fmt.Errorf("%w: the row of key %.64q cannot be decoded", store.ErrDamaged, key)
}
