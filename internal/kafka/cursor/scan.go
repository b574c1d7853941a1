package cursor

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const scanFetchBytes = 4 << 20

// Scan calls visit with each record of a partition, including uncommitted records and transaction
// markers, from an offset until at least the current high watermark or until visit returns false. It
// does not retry. A response without batches is an error, even if compaction explains it: visit
// can detect removed records only by the offset of a later one.
func Scan(ctx context.Context, cl *kgo.Client, topic string, partition int32, from int64, visit func(*kgo.Record) bool) error {
	end, err := wire.ListOffset(ctx, cl, topic, partition, wire.LogEnd, false)
	if err != nil {
		return err
	}

	c := New(cl, wire.Topic{Name: topic}, partition, scanFetchBytes).Raw()
	c.metadataStale = true // without retries, a cached leader that is outdated would fail the scan
	c.hooks = nil          // keeps Kafka's internal topics out of the user's fetch metrics

	var gapErr error
	err = c.Read(ctx, from, end, Retry{}, func(b Batch) bool {
		if b.Bytes == 0 {
			gapErr = fmt.Errorf("fetching partition %d of %s: no records at offset %d, below the high watermark %d", partition, topic, from, end)
			return false
		}
		from = b.Next
		return EachRecord(visit)(b)
	})
	return cmp.Or(err, gapErr)
}

// FindMarker looks for the marker that ended the transaction of a produced record. Unlike a
// read_committed fetch, it is not blocked by other producers' open transactions.
func FindMarker(ctx context.Context, cl *kgo.Client, produced *kgo.Record) (found, committed bool, err error) {
	producer := int64(-1)
	err = Scan(ctx, cl, produced.Topic, produced.Partition, produced.Offset, func(r *kgo.Record) bool {
		if isProduced(r, produced) {
			producer = r.ProducerID
		}

		var key kmsg.ControlRecordKey
		if r.ProducerID == producer && r.Attrs.IsControl() && key.ReadFrom(r.Key) == nil {
			found = true
			committed = key.Type == kmsg.ControlRecordKeyTypeCommit
		}

		// The scan starts at the produced record. If that is gone, its producer stays unknown.
		return !found && producer >= 0
	})
	return found, committed, err
}
