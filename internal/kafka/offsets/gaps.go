package offsets

import (
	"sort"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// gap is a range of input offsets, [from, to.Offset), that holds no event: only transaction markers,
// aborted records or records removed by compaction.
type gap struct {
	from int64
	to   Position
}

// gaps lists the gaps that the committable offset has not passed, in offset order and separated by
// events. An offset that reaches a gap skips to its end. Otherwise it would show as consumer lag and
// could fall out of retention, because handlers advance only past events.
//
// Forgetting a gap loses no data, so the oldest is dropped when the list is full. The newest is
// always kept, since it decides whether a group that has caught up shows lag.
type gaps []gap

// maxGaps limits the memory used for a handler that polls without advancing.
const maxGaps = 4096

// add appends a gap, merging it with the last one if they are adjacent.
func (g gaps) add(next gap) gaps {
	if n := len(g); n > 0 && g[n-1].to.Offset == next.from {
		g[n-1].to = next.to
		return g
	}

	if len(g) == maxGaps {
		g = g[1:]
	}
	return append(g, next)
}

// skip returns the end of the gap that contains pos, or else pos, and the number of gaps that end at
// or before the returned position.
func (g gaps) skip(pos Position) (Position, int) {
	passed := sort.Search(len(g), func(i int) bool { return g[i].to.Offset > pos.Offset })
	if passed < len(g) && g[passed].from <= pos.Offset {
		return g[passed].to, passed + 1
	}
	return pos, passed
}

func (g gaps) dropFirst(n int) gaps {
	if n == len(g) {
		return nil // free the backing array
	}
	return g[n:]
}

// Batch holds polled events of one partition and an estimate of their size in memory.
type Batch struct {
	Records []*kgo.Record
	Bytes   int
}

// RecordOverhead is the estimated memory of a record, excluding its key, value and headers.
const RecordOverhead = 256

// FilterControlRecords removes transaction markers from polled records, in place, and returns the
// remaining events and the gaps around them. *next is the offset expected for the first record; it
// is advanced past the last one. The records at the skipped offsets are removed like markers.
func FilterControlRecords(records []*kgo.Record, next *int64, skipped map[int64]bool) (events Batch, found gaps) {
	expected := *next
	var kept, bytes int
	for i, r := range records {
		from := expected
		expected = r.Offset + 1

		isSkipped := skipped != nil && skipped[r.Offset]
		if isSkipped || r.Attrs.IsControl() || format.IsCheckpoint(r) { // the input may be the snapshot topic of another service
			found = found.add(gap{from, After(r)})
			continue
		}
		if r.Offset != from { // the records in between were aborted or compacted
			found = found.add(gap{from, Position{r.Offset, r.LeaderEpoch}})
		}

		if kept != i {
			records[kept] = r
		}
		kept++
		bytes += wire.RecordMemory(r)
	}

	clear(records[kept:])
	*next = expected
	return Batch{Records: records[:kept], Bytes: bytes + kept*RecordOverhead}, found
}
