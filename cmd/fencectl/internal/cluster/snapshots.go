package cluster

import (
	"bytes"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// CloneSnapshot deep-copies the fields that a command writes elsewhere. Retaining r itself would keep its whole fetch
// response in memory.
func CloneSnapshot(r *kgo.Record) *kgo.Record {
	return &kgo.Record{Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value), Headers: wire.CloneHeaders(r.Headers), Timestamp: r.Timestamp}
}

// WithoutOffsets returns a snapshot's headers except those that are valid only in its input partition, and its source offset.
func WithoutOffsets(headers []kgo.RecordHeader) (portable []kgo.RecordHeader, source int64) {
	user, source, _ := format.SplitHeaders(headers)
	return slices.DeleteFunc(user, func(h kgo.RecordHeader) bool {
		return h.Key == format.FlowSources || h.Key == format.WritersHeader
	}), source
}

func RecordSize(r *kgo.Record) int {
	n := len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		n += len(h.Key) + len(h.Value)
	}
	return n
}
