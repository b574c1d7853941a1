package streamtest

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// ReplaysOf returns the records that fencectl redrive writes for a job's dead letters or late records.
func ReplaysOf(job string, letters []*kgo.Record) (replays []*kgo.Record) {
	for _, l := range letters {
		headers := slices.DeleteFunc(slices.Clone(l.Headers), func(h kgo.RecordHeader) bool {
			return strings.HasPrefix(h.Key, "kafka_dlt-") || slices.Contains([]string{"flow.key", "flow.attempts", "flow.timer"}, h.Key)
		})
		var timestamp int64
		if header := format.LastHeader(l.Headers, "kafka_dlt-original-timestamp"); header != nil {
			timestamp = int64(binary.BigEndian.Uint64(header))
		}
		if HeaderOf(l, format.StreamConsumers) != "" {
			replays = append(replays, &kgo.Record{Topic: format.RedriveTopic(job), Key: l.Key, Value: l.Value,
				Headers: append([]kgo.RecordHeader{{Key: format.StreamTimestamp, Value: fmt.Append(nil, timestamp)}}, headers...)})
		}
		if readers := format.LastHeader(l.Headers, format.StreamReaders); readers != nil {
			headers = slices.DeleteFunc(headers, func(h kgo.RecordHeader) bool { return format.IsJobHeader(h.Key) })
			partition := binary.BigEndian.Uint32(format.LastHeader(l.Headers, "kafka_dlt-original-partition"))
			replays = append(replays, &kgo.Record{Topic: HeaderOf(l, format.OriginalTopic), Partition: int32(partition), Key: l.Key, Value: l.Value,
				Timestamp: time.UnixMilli(timestamp), Headers: append(headers, kgo.RecordHeader{Key: format.StreamRedrive, Value: readers})})
		}
	}
	return replays
}

func HeaderOf(r *kgo.Record, name string) string { return string(format.LastHeader(r.Headers, name)) }

// MissedBy returns "STEP VALUE" for each step that a record names.
func MissedBy(records []*kgo.Record) (all []string) {
	for _, r := range records {
		names := HeaderOf(r, format.StreamConsumers) + "," + HeaderOf(r, format.StreamReaders)
		for name := range strings.SplitSeq(strings.Trim(names, ","), ",") {
			all = append(all, strings.Split(name, ".")[1]+" "+strings.Trim(string(r.Value), "\x01\""))
		}
	}
	return all
}

// LastLedgerIn returns the last ledger among the records of a state partition, or nil.
func LastLedgerIn(records []*kgo.Record) *kgo.Record {
	for _, r := range slices.Backward(records) {
		if format.IsLedger(r.Key) {
			return r
		}
	}
	return nil
}

// WaitingEntries returns how many events a state partition has stored until their time.
func WaitingEntries(records []*kgo.Record) (n int) {
	for _, r := range records {
		if r.Value != nil && bytes.Contains(r.Key, []byte(format.WaitingCollection)) {
			n++
		}
	}
	return n
}

func RecordValues(records []*kgo.Record) (values []string) {
	for _, r := range records {
		values = append(values, string(r.Value))
	}
	return values
}

// WithoutTimestamps returns a backup as a tool restores it that keeps only keys, values and headers.
func WithoutTimestamps(backup [][]*kgo.Record) [][]*kgo.Record {
	for _, record := range slices.Concat(backup...) {
		record.Timestamp = time.Time{}
	}
	return backup
}

// WithoutWrittenHeaders returns a backup whose positions lack the header persistence.written.
func WithoutWrittenHeaders(backup [][]*kgo.Record) [][]*kgo.Record {
	for _, record := range slices.Concat(backup...) {
		record.Headers = slices.DeleteFunc(record.Headers, func(h kgo.RecordHeader) bool { return h.Key == "persistence.written" })
	}
	return backup
}

const LargeRecord = 1_200_000
