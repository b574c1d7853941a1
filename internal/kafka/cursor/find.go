package cursor

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const findFetchBytes = 1 << 20

// retryThrottled repeats throttled fetches. A quota throttles every long read, so a caller that started over would never reach the end.
var retryThrottled = Retry{
	If:    func(err error) bool { return errors.Is(err, ErrThrottled) },
	Pause: 10 * time.Millisecond, // kgo also waits for as long as the broker has asked
}

// ReadFrom visits a partition's committed records from an offset to the current last stable offset, while visit returns true. It leaves
// out offsets that the log does not have, and retries only throttled fetches. The client must not consume.
func ReadFrom(ctx context.Context, cl *kgo.Client, topic string, partition int32, from int64, visit func(*kgo.Record) bool) error {
	log, err := wire.ReadBounds(ctx, wire.NewLister(cl), topic, partition)
	if err != nil {
		return err
	}

	c := New(cl, wire.Topic{Name: topic}, partition, findFetchBytes)
	return c.Read(ctx, max(from, log.Start), log.Stable, retryThrottled, EachRecord(visit))
}

// ReadBack visits a partition's committed records from offset from to before offset to, the newest first, while visit
// returns true. It leaves out offsets that the log does not have, and retries only throttled fetches. The client must not consume.
func ReadBack(ctx context.Context, cl *kgo.Client, topic string, partition int32, from, to int64, visit func(*kgo.Record) bool) error {
	log, err := wire.ReadBounds(ctx, wire.NewLister(cl), topic, partition)
	if err != nil {
		return err
	}
	from = max(from, log.Start)
	to = min(to, log.Stable)

	// Kafka reads only forward, so read a range that ends at to, visit it backward, and go on with the range before it.
	c := New(cl, wire.Topic{Name: topic}, partition, findFetchBytes)
	size := int64(minReadBackOffsets)
	for to > from {
		r, err := c.readRangeSuffix(ctx, max(to-size, from), to)
		if err != nil {
			return err
		}

		for _, b := range slices.Backward(r.batches) {
			for _, record := range slices.Backward(b.Records) {
				inRange := r.start <= record.Offset && record.Offset < to
				if inRange && !visit(record) {
					return nil
				}
			}
		}

		size = to - r.start
		if 2*r.bytes <= maxReadBackBytes {
			size = min(2*size, maxReadBackOffsets)
		}
		to = r.start
	}
	return nil
}

// ReadBack keeps one range of offsets in memory at a time. The ranges grow between these sizes, while the bytes allow it.
const (
	minReadBackOffsets = 16
	maxReadBackOffsets = 1024
	maxReadBackBytes   = 8 << 20
)

// bufferedRange is consecutive batches from the offset start on.
type bufferedRange struct {
	start   int64
	batches []Batch
	bytes   int
}

// readRangeSuffix reads a range of offsets, and returns as much of its end as fits maxReadBackBytes, but at least one batch.
func (c *Cursor) readRangeSuffix(ctx context.Context, from, to int64) (bufferedRange, error) {
	r := bufferedRange{start: from}
	err := c.Read(ctx, from, to, retryThrottled, func(b Batch) bool {
		r.batches = append(r.batches, b)
		r.bytes += retainedBytes(b)

		for r.bytes > maxReadBackBytes && len(r.batches) > 1 {
			r.start = r.batches[0].Next
			r.bytes -= retainedBytes(r.batches[0])
			r.batches = slices.Delete(r.batches, 0, 1)
		}
		return true
	})
	return r, err
}

// retainedBytes returns about how much memory a batch keeps, whether it was compressed or not.
func retainedBytes(b Batch) int {
	decoded := 0
	for _, r := range b.Records {
		decoded += len(r.Key) + len(r.Value)
	}
	return max(b.Bytes, decoded)
}

// SkipOlder searches for a partition's first committed record from an offset on whose timestamp is not before the given one. It makes one
// fetch, so call it with the returned offset until isDone is set. Without such a record, the search ends at the last stable offset.
// It retries only throttled fetches. The client must not consume.
func SkipOlder(ctx context.Context, cl *kgo.Client, topic string, partition int32, from, timestamp int64) (offset int64, isDone bool, err error) {
	log, err := wire.ReadBounds(ctx, wire.NewLister(cl), topic, partition)
	if err != nil {
		return from, false, err
	}
	from = max(from, log.Start)

	c := New(cl, wire.Topic{Name: topic}, partition, findFetchBytes)
	offset, isDone = from, from >= log.Stable
	err = c.Read(ctx, from, log.Stable, retryThrottled, func(b Batch) bool {
		for _, record := range b.Records {
			if record.Timestamp.UnixMilli() >= timestamp {
				offset, isDone = record.Offset, true
				return false
			}
		}
		offset, isDone = b.Next, b.Next >= log.Stable
		return b.Next == from // only to let Read report the lack of progress
	})
	return offset, isDone, err
}
