package cursor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// A fetch response without batches below the last stable offset is ambiguous. Kafka sends it when a read from tiered
// storage times out, and also when compaction has removed all remaining batches (LocalLog.read). Repeating the fetch
// cannot tell the two apart, so a cursor skips offsets only on positive evidence:
//
//   - The leader returns a later batch. There nearly always is one: the cleaner leaves the active segment alone, and
//     since KAFKA-17076 it keeps the header of the log's last batch.
//   - The batches below the position add up to the size of the log on the leader's disk.

// ErrEmptyResponse means that the leader returned no batches for offsets that may hold records. The fetch can be retried.
var ErrEmptyResponse = errdefs.Mark(errdefs.Suspect, errors.New("empty fetch response below the end of the log"))

var errRecordsRemain = errors.New("the log has more records; if this persists, check the broker's storage and quotas")

const (
	earliestLocal  int64 = -4          // ListOffsets: the first offset on the broker's own disk (KIP-405)
	tallyTimeSlice       = time.Second // how long one Fetch adds up batch sizes
)

// skipEmpty returns the next offset that may hold a record, given a response without batches for a position below end.
func (c *Cursor) skipEmpty(ctx context.Context, rp *response, end int64) (int64, error) {
	next, err := c.nextBatchOffset(ctx, rp)
	if err != nil { // Not wrapped: callers must not mistake the error of a probe for that of their fetch.
		return 0, fmt.Errorf("%w (offset %d, end %d): %v", ErrEmptyResponse, rp.position, end, err)
	}
	return min(next, end), nil
}

// nextBatchOffset probes the leader for the offset of the next batch after an empty response. It
// returns the high watermark if there is provably none.
func (c *Cursor) nextBatchOffset(ctx context.Context, rp *response) (int64, error) {
	// The next batch may belong to an open transaction, which read_committed hides.
	probe, err := c.fetchUncommitted(ctx, rp.position, 1)
	if err != nil {
		return 0, err
	}
	if h, ok := readHeader(probe.RecordBatches); ok && h.first > rp.position {
		return h.first, nil
	}

	// If the log's last offset has a batch, the leader should have returned at least that one.
	if len(probe.RecordBatches) == 0 {
		probe, err = c.fetchUncommitted(ctx, rp.HighWatermark-1, 1)
		if err != nil {
			return 0, err
		}
	}
	if len(probe.RecordBatches) > 0 {
		return 0, errRecordsRemain
	}

	err = c.proveEmptyTail(ctx, rp)
	if err != nil && !errors.Is(err, errRecordsRemain) {
		err = fmt.Errorf("cannot confirm that compaction removed the rest: %w; "+
			"if the broker's storage is healthy, produce a tombstone for an unused key to this partition", err)
	}
	return rp.HighWatermark, err
}

// fetchUncommitted fetches with read_uncommitted. A leader sends its first batch whole, so a maxBytes of 1 asks for one batch.
func (c *Cursor) fetchUncommitted(ctx context.Context, offset int64, maxBytes int32) (*response, error) {
	r := c.fetchRequest(offset)
	r.IsolationLevel = readUncommitted
	r.Topics[0].Partitions[0].PartitionMaxBytes = min(maxBytes, c.readLimit)
	return sendFetch(ctx, c.cl, c.leader, r)
}

// logVersion identifies one state of a replica's log. A tally is valid only while it is unchanged.
type logVersion struct {
	leader, epoch    int32
	start, end, size int64
}

// tally sums up the batches of a log from its start. It is kept between fetches, so that a log is read once.
type tally struct {
	version      logVersion
	next         int64 // the batches below this offset are included
	bytes        int64
	maxTimestamp int64
}

// proveEmptyTail returns nil if the log has no batch at or above the response's position.
func (c *Cursor) proveEmptyTail(ctx context.Context, rp *response) error {
	size, err := c.logSize(ctx)
	if err != nil {
		return err
	}

	// The batches below the position must account for every byte of the log.
	t := &c.tally
	v := logVersion{leader: rp.leader, epoch: rp.epoch, start: rp.LogStartOffset, end: rp.HighWatermark, size: size}
	if t.version != v {
		*t = tally{version: v, next: rp.LogStartOffset, maxTimestamp: -1}
	}
	if err := c.tallyUpTo(ctx, rp.position); err != nil {
		return err
	}
	if t.next > rp.position {
		return errRecordsRemain
	}
	if t.bytes != size {
		return fmt.Errorf("%d of the log's %d bytes were read", t.bytes, size)
	}

	// The size omits tiered segments, so ask whether there are any, and for a record newer than all that were read.
	local, err := wire.ListOffset(ctx, c.cl, c.topic.Name, c.partition, earliestLocal, false)
	if err != nil && !errors.Is(err, kerr.UnsupportedVersion) {
		return err
	}
	newer, err := wire.ListOffset(ctx, c.cl, c.topic.Name, c.partition, t.maxTimestamp+1, false)
	if err != nil {
		return err
	}
	positionIsTiered := local > rp.position
	hasNewerRecord := newer >= 0 && newer < rp.HighWatermark
	if positionIsTiered || hasNewerRecord {
		return errRecordsRemain
	}

	size, err = c.logSize(ctx)
	if err == nil && size != t.bytes {
		return errors.New("the log changed while it was measured")
	}
	return err
}

// tallyUpTo adds the sizes and timestamps of the log's batches to c.tally, continuing where the last call
// stopped. It stops at offset, when a fetch adds nothing, or after tallyTimeSlice, so the tally may be
// incomplete even without an error.
func (c *Cursor) tallyUpTo(ctx context.Context, offset int64) error {
	t := &c.tally
	began := time.Now()
	from := int64(-1) // the offset of the last fetch
	for from < t.next && t.next < offset && time.Since(began) < tallyTimeSlice {
		from = t.next
		rp, err := c.fetchUncommitted(ctx, from, max(c.maxBytes, partBytes))
		if err != nil {
			return err
		}

		for h := range headers(rp.RecordBatches) {
			if h.last >= t.next {
				t.next = h.last + 1
				t.bytes += int64(h.size)
				t.maxTimestamp = max(t.maxTimestamp, h.maxTimestamp)
			}
		}
	}
	return nil
}

// logSize returns the bytes in the leader's segment files.
func (c *Cursor) logSize(ctx context.Context) (int64, error) {
	r := kmsg.NewPtrDescribeLogDirsRequest()
	r.Topics = []kmsg.DescribeLogDirsRequestTopic{{Topic: c.topic.Name, Partitions: []int32{c.partition}}}
	resp, err := r.RequestWith(ctx, c.cl.Broker(int(c.leader)))
	if err != nil {
		return 0, fmt.Errorf("DescribeLogDirs: %w", err)
	}

	for _, dir := range resp.Dirs {
		for _, t := range dir.Topics {
			for _, p := range t.Partitions {
				// A future log is the incomplete copy of a replica that is moving to another directory.
				matches := t.Topic == c.topic.Name && p.Partition == c.partition
				if matches && dir.ErrorCode == 0 && !p.IsFuture {
					return p.Size, nil
				}
			}
		}
	}
	return 0, errors.New("DescribeLogDirs did not return the partition (it needs the Describe ACL on the cluster)")
}
