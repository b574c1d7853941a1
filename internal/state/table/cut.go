package table

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Cut contains the snapshots of the rows that have changed between two calls of Table.Cut. They never change again.
type Cut struct {
	first   int64      // the number of the first change; the numbers continue from cut to cut
	changes [][]change // in blocks of blockChanges, so that a large cut neither copies them nor has much spare room
	causes  []Cause    // for each change; apart from it, because each write replaces its cause
	bytes   []byte     // the newest block of copied bytes
}

const (
	blockChanges  = 128
	maxBlockBytes = 8 << 10
)

type change struct {
	Snapshot // only the key until the cut
	row      *Row
	before   Row // the row as of the previous cut
}

// Snapshot is a record for the snapshot topic.
type Snapshot struct {
	Key, Value []byte
	Source     int64
	Headers    []kgo.RecordHeader
}

func (c *Cut) Len() int { return len(c.causes) }

// At returns a snapshot, which must not be modified.
func (c *Cut) At(i int) *Snapshot { return &c.change(i).Snapshot }

// CauseOf returns the last write of a snapshot.
func (c *Cut) CauseOf(i int) Cause { return c.causes[i] }

func (c *Cut) change(i int) *change { return &c.changes[i/blockChanges][i%blockChanges] }

// end returns the number that follows the cut's last change.
func (c *Cut) end() int64 { return c.first + int64(c.Len()) }

// copyBytes returns a copy of b that is not nil.
func (c *Cut) copyBytes(b []byte) []byte {
	if len(b) >= cap(c.bytes)-len(c.bytes) {
		c.bytes = make([]byte, 0, len(b)+min(2*cap(c.bytes)+32, maxBlockBytes))
	}
	c.bytes = append(c.bytes, b...)
	return slices.Clip(c.bytes[len(c.bytes)-len(b):])
}

// add makes a row part of the draft c. Its bytes may be overwritten from then on.
func (c *Cut) add(row *Row, key []byte) {
	before := *row
	if row.isSmall() {
		before.data = c.copyBytes(row.data)
	} else {
		row.data = nil
	}

	if n := c.Len(); n%blockChanges == 0 {
		c.changes = append(c.changes, make([]change, 0, min(n, blockChanges))) // the first block starts small
	}
	block := &c.changes[len(c.changes)-1]
	*block = append(*block, change{Key: c.copyBytes(key), row: row, before: before})

	row.change = c.end()
	c.causes = append(c.causes, Cause{})
}
