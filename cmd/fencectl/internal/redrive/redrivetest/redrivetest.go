// Package redrivetest builds dead letters for tests.
package redrivetest

import (
	"encoding/binary"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Header names of the stored format.
const (
	HeaderTopic     = "kafka_dlt-original-topic"
	HeaderPartition = "kafka_dlt-original-partition"
	HeaderOffset    = "kafka_dlt-original-offset"
	HeaderTimestamp = "kafka_dlt-original-timestamp"
	HeaderMessage   = "kafka_dlt-exception-message"
	HeaderKey       = "flow.key"
	HeaderAttempts  = "flow.attempts"
	HeaderOmitted   = "flow.omitted"
)

// OriginalTime is the original timestamp in Headers.
var OriginalTime = time.Now().Add(-time.Hour).Truncate(time.Second)

// Headers returns the headers of a valid dead letter, with the values in changed. A nil value removes the header.
func Headers(changed map[string][]byte) (all []kgo.RecordHeader) {
	valid := []kgo.RecordHeader{
		{Key: HeaderTopic, Value: []byte("orders")},
		{Key: HeaderPartition, Value: binary.BigEndian.AppendUint32(nil, 3)},
		{Key: HeaderOffset, Value: binary.BigEndian.AppendUint64(nil, 1<<40)},
		{Key: HeaderTimestamp, Value: binary.BigEndian.AppendUint64(nil, uint64(OriginalTime.UnixMilli()))},
		{Key: HeaderMessage, Value: []byte("no such customer")},
		{Key: HeaderKey, Value: []byte("k")},
		{Key: HeaderAttempts, Value: []byte("4")},
		{Key: HeaderOmitted}, // absent by default
	}
	for _, h := range valid {
		v, found := changed[h.Key]
		switch {
		case !found && h.Value != nil:
			all = append(all, h)
		case v != nil:
			all = append(all, kgo.RecordHeader{Key: h.Key, Value: v})
		}
	}
	return all
}
