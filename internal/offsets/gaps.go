package offsets

import (
	"sort"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/wire"
)

// gap is a part of the input without an event, from an offset to before a position:
// markers of transactions, aborted records, what was compacted away.
type gap struct {
	from int64
	to   Position
}

// gaps are those that the committable offset has not passed, in order, with events
// between them. An offset that comes to one may go on to its end: nobody will ever
// advance over what is no event, and retention may delete it. A gap that is forgotten
// costs no more than that, so that of too many the oldest are. The newest stays, which
// decides whether a group that has processed everything has a lag.
type gaps []gap

// maxGaps bounds what is remembered for a handler that polls and does not advance.
const maxGaps = 4096

// add takes the next gap, and makes one of it and the last where they touch.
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

// skip returns at, or the end of the gap that it is in, and how many gaps are behind
// that.
func (g gaps) skip(pos Position) (Position, int) {
	passed := sort.Search(len(g), func(i int) bool { return g[i].to.Offset > pos.Offset })
	if passed < len(g) && g[passed].from <= pos.Offset {
		return g[passed].to, passed + 1
	}
	return pos, passed
}

// dropFirst drops the first n.
func (g gaps) dropFirst(n int) gaps {
	if n == len(g) {
		return nil // and their memory
	}
	return g[n:]
}

type Batch struct {
	Records []*kgo.Record
	Bytes   int
}

// recordOverhead is what a record takes besides its key, value and headers.
const recordOverhead = 256

// FilterControlRecords removes the markers from polled records, in place, and returns the gaps between the
// events. next is the position before these records, and is moved to the one after them.
func FilterControlRecords(records []*kgo.Record, next *int64) (events Batch, found gaps) {
	expected, kept, bytes := *next, 0, 0
	for i, r := range records {
		control := r.Attrs.IsControl()
		if control {
			found = found.add(gap{expected, After(r)})
		} else if r.Offset != expected {
			found = found.add(gap{expected, Position{r.Offset, r.LeaderEpoch}})
		}
		expected = r.Offset + 1
		if control {
			continue
		}
		if kept != i {
			records[kept] = r
		}
		kept++
		bytes += len(r.Key) + len(r.Value) + wire.HeaderSize(r.Headers)
	}
	clear(records[kept:])
	*next = expected
	return Batch{records[:kept], bytes + kept*recordOverhead}, found
}
