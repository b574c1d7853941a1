package topics

import (
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/producer"
)

// Limits computes the size limits of produced records. It is safe for concurrent use.
type Limits struct {
	cfg      *Config
	Snapshot atomic.Int32 // the snapshot topic's max.message.bytes at startup; 0 if unknown
}

// Batch returns the maximum uncompressed size of a record batch: kgo.ProducerBatchMaxBytes, capped
// by max.message.bytes for the snapshot topic.
func (l *Limits) Batch(topic string) int32 {
	limit := l.cfg.batchMaxBytes(topic)
	if topic == l.cfg.SnapshotTopic {
		if n := l.Snapshot.Load(); n > 0 {
			limit = min(limit, n)
		}
	}
	return limit
}

// batchMaxBytes returns the user's kgo.ProducerBatchMaxBytes for a topic, or kgo's default. A job raises it for its own
// topics, unless the user has lowered it.
func (c *Config) batchMaxBytes(topic string) int32 {
	limit := int32(DefaultBatchMaxBytes)
	if c.User.BatchMaxBytes != nil {
		limit = c.User.BatchMaxBytes(topic)
	}
	if c.MaxRecordBytes != nil && limit >= DefaultBatchMaxBytes {
		limit = max(limit, c.MaxRecordBytes(topic))
	}
	return limit
}

// DefaultBatchMaxBytes is the default of kgo.ProducerBatchMaxBytes.
const DefaultBatchMaxBytes = 1_000_012

// BatchOverhead is the minimum encoded size of a batch with one record, excluding key, value and
// headers.
const BatchOverhead = 68

// Check returns a *SizeError for a record that is certain to be too large, so that it cannot fail a
// transaction with other writes. The broker may still reject a record that passes.
func (l *Limits) Check(topic string, size int) error {
	if limit := l.Record(topic); size > limit {
		return l.TooLarge(topic, size, limit)
	}
	return nil
}

// CheckOutput is like Check for an output with the given RecordSize. The limit of a job's link applies after compression, like
// the limit of the job's sources.
func (l *Limits) CheckOutput(r *kgo.Record, size int) error {
	err := l.Check(r.Topic, size)
	if err == nil || size > maxUncompressedBytes || !l.cfg.countsCompressed(r.Topic) {
		return err
	}

	limit := l.Record(r.Topic)
	compressed := producer.BatchSize(*r, l.cfg.User.Compressor) - BatchOverhead
	if compressed <= limit {
		return nil
	}
	return NewSizeError(r.Topic, compressed, limit, "after compression with kgo.ProducerBatchCompression, which may save less than the source's producer has")
}

// maxUncompressedBytes bounds the memory that a link's record takes in the step that reads it.
const maxUncompressedBytes = 60 << 20

// countsCompressed reports whether a topic's records only have to fit the limit once they are compressed. A user who has
// lowered kgo.ProducerBatchMaxBytes keeps that option's meaning.
func (c *Config) countsCompressed(topic string) bool {
	isLink := c.IsLink != nil && c.IsLink(topic)
	return isLink && c.User.Compressor != nil && c.batchMaxBytes(topic) >= DefaultBatchMaxBytes
}

// Record returns the maximum size of a record's key, value and headers. The client's limit applies
// before compression and the topic's limit after it, so the topic's is considered only if
// compression is off.
func (l *Limits) Record(topic string) int {
	if l.cfg.User.Compressor != nil {
		return int(l.cfg.batchMaxBytes(topic)) - BatchOverhead
	}
	return int(l.Batch(topic)) - BatchOverhead
}

// SnapshotRecord is Record for the snapshot topic.
func (l *Limits) SnapshotRecord() int { return l.Record(l.cfg.SnapshotTopic) }

// Snapshots returns the maximum size of a snapshot. hasBrokerCheck says that BrokerLimits checks the snapshot too. That knows the
// topic's current limit, so the limit from startup is left out, unless it is so low that BrokerLimits does not see all records above it.
func (l *Limits) Snapshots(hasBrokerCheck bool) int {
	if !hasBrokerCheck || l.Snapshot.Load() < SmallRecord+BatchOverhead {
		return l.SnapshotRecord()
	}
	return int(l.cfg.batchMaxBytes(l.cfg.SnapshotTopic)) - BatchOverhead
}

// TooLarge returns a *SizeError that names the setting behind the limit.
func (l *Limits) TooLarge(topic string, size, limit int) error {
	setting := "kgo.ProducerBatchMaxBytes, which counts before compression"
	if limit < int(l.cfg.batchMaxBytes(topic))-BatchOverhead {
		setting = "max.message.bytes at startup; restart the service after raising it"
	}
	return NewSizeError(topic, size, limit, setting)
}
