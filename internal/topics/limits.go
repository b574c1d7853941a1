package topics

import (
	"fmt"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/errdefs"
)

// limits are how large records may be.
type limits struct {
	cfg      *Config
	Snapshot atomic.Int32 // max.message.bytes of the snapshot topic at the start; 0: not known
}

// Batch bounds a batch of several records, before compression, by what the
// snapshot topic takes.
func (l *limits) Batch(topic string) int32 {
	limit := l.cfg.batchMaxBytes(topic)
	if topic == l.cfg.SnapshotTopic {
		if n := l.Snapshot.Load(); n > 0 {
			limit = min(limit, n)
		}
	}
	return limit
}

// batchMaxBytes is kgo.ProducerBatchMaxBytes.
func (c *Config) batchMaxBytes(topic string) int32 {
	if c.User.BatchMaxBytes != nil {
		return c.User.BatchMaxBytes(topic)
	}
	return 1000012
}

// BatchOverhead is what a record batch and a record's own fields take at least
// besides key, value and headers.
const BatchOverhead = 68

// Check refuses a record that is certainly too large, before it joins others. Of
// any other the broker judges.
func (l *limits) Check(topic string, size int) error {
	if limit := l.Record(topic); size > limit {
		return l.TooLarge(topic, size, limit)
	}
	return nil
}

// Record bounds a record: by what the client takes, which counts before compression,
// and by what the topic takes if nothing is compressed.
func (l *limits) Record(topic string) int {
	if l.cfg.User.Compressor != nil {
		return int(l.cfg.batchMaxBytes(topic)) - BatchOverhead
	}
	return int(l.Batch(topic)) - BatchOverhead
}

func (l *limits) TooLarge(topic string, size, limit int) error {
	by := "kgo.ProducerBatchMaxBytes, which counts before compression"
	if limit < int(l.cfg.batchMaxBytes(topic))-BatchOverhead {
		by = "max.message.bytes at startup; restart the service after raising it"
	}
	return &SizeError{size, limit, fmt.Sprintf("%v: %d bytes for topic %s, but the limit is %d plus %d of batch overhead (%s)", errdefs.ErrRecordTooLarge, size, topic, limit, BatchOverhead, by)}
}

// SizeError is ErrRecordTooLarge with the numbers.
type SizeError struct {
	Size, Limit int
	text        string
}

func (e *SizeError) Error() string { return e.text }

func (e *SizeError) Unwrap() error { return errdefs.ErrRecordTooLarge }
