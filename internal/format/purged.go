package format

import (
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// StreamPurged is the header of a receipt, with the value PRODUCER,TIME.
const StreamPurged = "stream.purged"

// Receipt stands for the newest row that a purge has deleted from a partition of a table's link. A restored state is compared with it.
type Receipt struct {
	Producer int64
	Written  time.Time
}

// Record returns the receipt in the form of an announcement of time 0, so that no receiver takes it for a row.
func (r Receipt) Record(link string, partition int32) *kgo.Record {
	return &kgo.Record{Topic: link, Partition: partition, Headers: []kgo.RecordHeader{
		{Key: FlowWatermark, Value: Watermark{Source: link, Partitions: 1}.Bytes()},
		{Key: StreamPurged, Value: fmt.Appendf(nil, "%d,%d", r.Producer, r.Written.UnixMilli())},
	}}
}

func IsPurgeReceipt(record *kgo.Record) bool {
	return IsWatermarkRecord(record) && LastHeader(record.Headers, StreamPurged) != nil
}

// PurgeReceiptOf returns false for any record other than a receipt.
func PurgeReceiptOf(record *kgo.Record) (Receipt, bool) {
	if !IsPurgeReceipt(record) {
		return Receipt{}, false
	}

	var producer, millis int64
	_, err := fmt.Sscanf(string(LastHeader(record.Headers, StreamPurged)), "%d,%d", &producer, &millis)
	return Receipt{Producer: producer, Written: time.UnixMilli(millis)}, err == nil
}
