package interleave

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// scanBytes is the fetch size of a scan, which only needs to find the first record.
const scanBytes = 16 << 10

// Log answers the queries about one input partition.
type Log struct {
	Client    *kgo.Client        // for scans; it must not consume
	Lister    func() wire.Lister // for the current leader
	Topic     wire.Topic
	Partition int32

	unfinished *cursor.Cursor // of the last scan, if it is still proving that the rest of the log is empty
}

// Run blocks until the leader has answered, the client gives up, or ctx ends. It is safe for concurrent use,
// except for two scans, which a Merger never has in flight for one input.
func (l *Log) Run(ctx context.Context, q Query) (a Answer) {
	switch q.Kind {
	case QueryScan:
		a = l.scan(ctx, q.From, q.To)
	case QueryEnd:
		a.End, a.Err = l.offset(ctx, wire.LogEnd, false)
	case QueryBounds:
		a.Stable, a.Err = l.StableOffset(ctx)
		if a.Err == nil {
			a.End, a.Err = l.offset(ctx, wire.LogEnd, false)
		}
		if isBlocked := a.Err == nil && a.Stable == q.From && a.Stable < a.End; isBlocked && q.NeedsOpenedAt {
			a.OpenedAt = l.timestampAt(ctx, q.From)
		}
	}
	return a
}

// timestampAt returns the timestamp of a record that need not have committed. It returns zero after a failure, and the next query tries again.
func (l *Log) timestampAt(ctx context.Context, offset int64) time.Time {
	b, err := cursor.New(l.Client, l.Topic, l.Partition, scanBytes).Raw().Fetch(ctx, offset)
	if err != nil || len(b.Records) == 0 {
		return time.Time{}
	}
	return b.Records[0].Timestamp
}

// StableOffset asks the leader for the last stable offset.
func (l *Log) StableOffset(ctx context.Context) (int64, error) {
	return l.offset(ctx, wire.LogEnd, true)
}

func (l *Log) offset(ctx context.Context, at int64, committed bool) (int64, error) {
	offset, _, err := l.Lister()(ctx, l.Topic.Name, l.Partition, at, committed)
	if err == nil && offset < 0 {
		err = kerr.OffsetNotAvailable
	}
	return offset, err
}

// scan finds an offset up to which the log has no committed record, starting at from.
//
// It never passes deleted offsets, because they may have held records that the consumer has not read. It returns
// kerr.OffsetOutOfRange instead, and the caller waits until the consumer delivers the records or reports their loss.
func (l *Log) scan(ctx context.Context, from, to int64) Answer {
	c := l.unfinished
	l.unfinished = nil
	if c == nil {
		c = cursor.New(l.Client, l.Topic, l.Partition, scanBytes)
	}

	a := Answer{Next: from, Epoch: wire.NoEpoch}
	size := int32(scanBytes)
	c.SetMaxBytes(size)
	a.Err = c.Read(ctx, from, to, cursor.Retry{}, func(b cursor.Batch) bool {
		if len(b.Records) > 0 || b.Next == a.Next {
			return false
		}

		a.Next = b.Next
		a.Epoch = b.Last.LeaderEpoch
		if b.Last.Next != b.Next {
			a.Epoch = b.Epoch // compaction has removed the batch, whose epoch cannot have been higher than the leader's
		}

		size = min(2*size, 1<<20)
		c.SetMaxBytes(size)
		return true
	})

	// The next scan reuses the cursor, which keeps its progress in proving that the rest of the log is empty.
	if errors.Is(a.Err, cursor.ErrEmptyResponse) {
		l.unfinished = c
	}
	return a
}

// Listers has one wire.Lister for each leader. A Lister batches lookups and answers when all leaders in the batch
// have, so a shared one would let an unreachable broker hold up the joins of other partitions. The zero value is
// ready for concurrent use.
type Listers struct{ byLeader sync.Map }

// For returns the Lister for partitions of a leader. An outdated leader only affects the batching.
func (l *Listers) For(cl *kgo.Client, leader int32) wire.Lister {
	list, ok := l.byLeader.Load(leader)
	if !ok {
		list, _ = l.byLeader.LoadOrStore(leader, wire.NewLister(cl))
	}
	return list.(wire.Lister)
}
