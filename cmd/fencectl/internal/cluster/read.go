package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const fetchBytes = 4 << 20

// ErrOpenTransaction is wrapped in the error of a ReadStable whose context ends while it waits for a transaction.
var ErrOpenTransaction = errors.New("waiting for the open transaction")

// ReadCommittedFrom calls visit for each committed record of a partition, in offset order, until visit
// returns false. It starts at from or the log start offset, whichever is higher. It does not wait for an
// open transaction: it stops at the last stable offset and says so through Note.
func (c *Client) ReadCommittedFrom(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, visit func(*kgo.Record) (more bool)) error {
	start, end, err := c.OffsetRange(ctx, t.Topic, partition)
	if err != nil {
		return err
	}
	stable, err := wire.ListOffset(ctx, c.Kafka, t.Topic, partition, wire.LogEnd, true)
	if err != nil {
		return ReadError(t.Topic, partition, err)
	}
	if stable < end {
		c.Note("partition %d of %s has an open transaction: reading only up to the last stable offset %d (high watermark %d); for details, run fencectl transactions",
			partition, t.Topic, stable, end)
	}
	end = stable // unlike the high watermark, it is never inside a transaction
	cur := cursor.New(c.Kafka, wire.Topic{Name: t.Topic, ID: t.ID}, partition, fetchBytes)
	defer cur.ReadAhead(ctx)()
	return readRange(ctx, cur, t.Topic, partition, max(start, from), end, visit)
}

// ReadStable visits the committed records from an offset to the current high watermark, until visit returns false. It first blocks
// until all transactions below the high watermark have ended, or ctx is done.
func (c *Client) ReadStable(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, visit func(*kgo.Record) (more bool)) error {
	start, end, err := c.OffsetRange(ctx, t.Topic, partition)
	if err != nil {
		return err
	}

	stable, err := wire.ListOffset(ctx, c.Kafka, t.Topic, partition, wire.LogEnd, true)
	for err == nil && stable < end {
		open := stable
		if wait.Sleep(ctx, 5*time.Millisecond) {
			stable, err = wire.ListOffset(ctx, c.Kafka, t.Topic, partition, wire.LogEnd, true)
		}
		if ctx.Err() != nil { // ctx can also end during the request
			err = fmt.Errorf("%w at offset %d (see `fencectl transactions --snapshots %s`): %w", ErrOpenTransaction, open, t.Topic, context.Cause(ctx))
		}
	}
	if err != nil {
		return ReadError(t.Topic, partition, err)
	}

	cur := cursor.New(c.Kafka, wire.Topic{Name: t.Topic, ID: t.ID}, partition, fetchBytes)
	defer cur.ReadAhead(ctx)()
	return readRange(ctx, cur, t.Topic, partition, max(start, from), end, visit)
}

// ReadAt returns the committed record at offset, which must be below the last stable offset. It returns nil if the
// record was aborted or removed, or if the topic was recreated.
func (c *Client) ReadAt(ctx context.Context, t kadm.TopicDetail, partition int32, offset int64) (record *kgo.Record, err error) {
	cur := cursor.New(c.Kafka, wire.Topic{Name: t.Topic, ID: t.ID}, partition, 1) // brokers return at least one batch
	err = readRange(ctx, cur, t.Topic, partition, offset, offset+1, func(r *kgo.Record) bool {
		record = r
		return false
	})
	if errors.Is(err, kerr.OffsetOutOfRange) || errors.Is(err, cursor.ErrRecreated) {
		return nil, nil
	}
	return record, err
}

// ReadSample visits the committed records in a range of stable offsets, until visit returns false. Its fetches are small.
func (c *Client) ReadSample(ctx context.Context, topic string, partition int32, from, to int64, visit func(*kgo.Record) (more bool)) error {
	cur := cursor.New(c.Kafka, wire.Topic{Name: topic}, partition, sampleFetchBytes)
	return readRange(ctx, cur, topic, partition, from, to, visit)
}

// SnapshotVisitor receives a record of the snapshot topic. An error ends the read.
type SnapshotVisitor func(id format.Identity, r *kgo.Record) error

// ReadSnapshots visits the committed records of a snapshot partition. It skips records without a key, and fails at a record of
// an unknown kind.
func (c *Client) ReadSnapshots(ctx context.Context, t kadm.TopicDetail, partition int32, visit SnapshotVisitor) error {
	var visitErr error
	err := c.ReadCommittedFrom(ctx, t, partition, 0, visit.untilError(&visitErr))
	return cmp.Or(err, ReadError(t.Topic, partition, visitErr))
}

// ReadStableSnapshots is like ReadSnapshots, but waits for open transactions as ReadStable does.
func (c *Client) ReadStableSnapshots(ctx context.Context, t kadm.TopicDetail, partition int32, visit SnapshotVisitor) error {
	var visitErr error
	err := c.ReadStable(ctx, t, partition, 0, visit.untilError(&visitErr))
	return cmp.Or(err, ReadError(t.Topic, partition, visitErr))
}

// untilError adapts visit to a callback that stops at the first error, and stores it in err.
func (visit SnapshotVisitor) untilError(err *error) func(*kgo.Record) (more bool) {
	return func(r *kgo.Record) bool {
		if len(r.Key) == 0 {
			return true
		}
		var id format.Identity
		if id, *err = format.Identify(r); *err == nil {
			*err = visit(id, r)
		}
		return *err == nil
	}
}

// ReadUncommitted calls visit for every record of a partition up to the high watermark, including
// aborted records, open transactions and transaction markers.
func (c *Client) ReadUncommitted(ctx context.Context, t kadm.TopicDetail, partition int32, visit func(*kgo.Record)) error {
	return c.ReadUncommittedFrom(ctx, t, partition, 0, visit)
}

// ReadUncommittedFrom visits all records from an offset to the high watermark, including uncommitted ones and markers.
func (c *Client) ReadUncommittedFrom(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, visit func(*kgo.Record)) error {
	start, end, err := c.OffsetRange(ctx, t.Topic, partition)
	if err != nil {
		return err
	}
	cur := cursor.New(c.Kafka, wire.Topic{Name: t.Topic, ID: t.ID}, partition, fetchBytes).Raw()
	return readRange(ctx, cur, t.Topic, partition, max(start, from), end, visitAll(visit))
}

// ReadTail visits the records at a partition's last n offsets, including uncommitted ones and markers.
func (c *Client) ReadTail(ctx context.Context, topic string, partition int32, n int64, visit func(*kgo.Record)) error {
	start, end, err := c.OffsetRange(ctx, topic, partition)
	if err != nil {
		return err
	}
	cur := cursor.New(c.Kafka, wire.Topic{Name: topic}, partition, fetchBytes).Raw()
	return readRange(ctx, cur, topic, partition, max(start, end-n), end, visitAll(visit))
}

// OffsetRange returns a partition's log start offset and high watermark.
func (c *Client) OffsetRange(ctx context.Context, topic string, partition int32) (start, end int64, err error) {
	if start, err = wire.ListOffset(ctx, c.Kafka, topic, partition, wire.LogStart, false); err == nil {
		end, err = wire.ListOffset(ctx, c.Kafka, topic, partition, wire.LogEnd, false)
	}
	return start, end, ReadError(topic, partition, err)
}

// readRange visits the records with offsets in [from, to). It retries empty responses and transient
// errors until ctx is done.
func readRange(ctx context.Context, cur *cursor.Cursor, topic string, partition int32, from, to int64, visit func(*kgo.Record) (more bool)) error {
	retry := cursor.Retry{
		If:    func(err error) bool { return !errdefs.IsRejection(err) }, // the leader is changing or has not caught up
		Pause: 20 * time.Millisecond,
	}
	visitInRange := func(r *kgo.Record) bool { return r.Offset < to && visit(r) }
	return ReadError(topic, partition, cur.Read(ctx, from, to, retry, cursor.EachRecord(visitInRange)))
}

func visitAll(visit func(*kgo.Record)) func(*kgo.Record) (more bool) {
	return func(r *kgo.Record) bool {
		visit(r)
		return true
	}
}

// ReadError adds the topic and partition to err. It returns nil if err is nil.
func ReadError(topic string, partition int32, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("reading partition %d of topic %s: %w", partition, topic, err)
}
