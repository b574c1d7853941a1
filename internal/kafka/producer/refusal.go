package producer

import (
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// A permanent rejection concerns either a record, which the caller can omit, or a topic, which an
// operator must create or grant access to. New topics and ACLs take time to propagate, so a topic's
// rejection counts as transient at first.

// RecordError reports a record that can never be written unchanged.
type RecordError struct {
	Record *kgo.Record
	Size   int // size in bytes, or 0 if size is not the cause
	Limit  int // size limit in bytes, or 0 if unknown
	Err    error
}

func (e *RecordError) Error() string {
	return fmt.Sprintf("record for topic %s: %v", e.Record.Topic, e.Err)
}

func (e *RecordError) Unwrap() error { return e.Err }

// TopicError reports a topic that cannot be written to until an operator intervenes.
type TopicError struct {
	Topic string
	Err   error
}

// errSnapshotsDeleted marks the TopicError of a missing snapshot topic.
var errSnapshotsDeleted = errors.New("it existed when this member started")

func (e *TopicError) Error() string {
	format := "cannot write to topic %s: %v"
	switch {
	case errors.Is(e.Err, errSnapshotsDeleted):
		format = "the snapshot topic %s was deleted: %v; restart the service, which reports any lost state and how to continue"
	case errors.Is(e.Err, kerr.UnknownTopicOrPartition):
		format = "topic %s does not exist (%v); create it or write to another topic"
	case errors.Is(e.Err, kerr.TopicAuthorizationFailed):
		format = "not authorized to write to topic %s (%v); grant this client's principal the Write and Describe ACLs on it"
	}
	return fmt.Sprintf(format, e.Topic, e.Err)
}

func (e *TopicError) Unwrap() error { return e.Err }

// UnwritableTopic returns the topic. It is for package postgres, which is another module and does not import this package.
func (e *TopicError) UnwritableTopic() string { return e.Topic }

// PartitionError reports a transient failure to write to one partition.
type PartitionError struct {
	Topic     string
	Partition int32
	Leader    int32 // negative if the partition has none, or it is not known
	Err       error
}

func (e *PartitionError) Error() string {
	if e.Leader < 0 {
		return fmt.Sprintf("partition %d of %s: %v", e.Partition, e.Topic, e.Err)
	}
	return fmt.Sprintf("partition %d of %s on broker %d: %v", e.Partition, e.Topic, e.Leader, e.Err)
}

func (e *PartitionError) Unwrap() error { return e.Err }

// withPartition adds the batch's partition and leader to a transient error, unless that is about the producer.
func (b *batch) withPartition(err error) error {
	if !errdefs.IsTransient(err) || errdefs.IsProducerGone(err) {
		return err
	}
	return &PartitionError{Topic: b.topic.Name, Partition: b.partition, Leader: b.knownLeader(), Err: err}
}

// ErrBatchRejected means that a leader rejected a batch without identifying the invalid records. Retry
// with isolateRecords to get a RecordError for each.
var ErrBatchRejected = errors.New("the broker rejected a batch without identifying the invalid records; retrying with one record per batch")

// handleRejection sets b.err from a Produce error code, and b.rejected if the records at fault are known.
func (b *batch) handleRejection(p *Producer, code error, result *kmsg.ProduceResponseTopicPartition) {
	b.err = code
	if hasText(result.ErrorMessage) {
		b.err = fmt.Errorf("%w (%s)", code, *result.ErrorMessage)
	}

	switch code {
	case kerr.MessageTooLarge, kerr.RecordListTooLarge:
		b.handleTooLarge(p, code)
	case kerr.InvalidTopicException: // an internal topic of Kafka
		for _, r := range b.records {
			b.rejected = append(b.rejected, &RecordError{Record: r, Err: b.err})
		}
	case kerr.InvalidRecord:
		b.handleInvalidRecords(code, result)
	case kerr.InvalidTimestamp:
		b.handleInvalidRecords(code, result)
		for _, r := range b.rejected {
			r.Err = errdefs.ExplainTimestamp(r.Err, r.Record.Timestamp, time.Now())
		}
	case kerr.UnsupportedForMessageFormat, kerr.UnsupportedCompressionType:
		b.handleUnsupportedFormat(p)
	case kerr.TopicAuthorizationFailed, kerr.PolicyViolation, kerr.CorruptMessage:
		b.err = p.recordDenial(b.topic.Name, b.err)
	}
}

// handleUnsupportedFormat makes b.err permanent if the batch was compressed, because every retry would use the same codec.
func (b *batch) handleUnsupportedFormat(p *Producer) {
	codec := kgo.CompressionCodecType(b.metrics.CompressionType)
	if codec == kgo.CodecNone {
		b.err = p.recordDenial(b.topic.Name, b.err)
		return
	}

	names := map[kgo.CompressionCodecType]string{kgo.CodecGzip: "gzip", kgo.CodecSnappy: "snappy", kgo.CodecLz4: "lz4", kgo.CodecZstd: "zstd"}
	err := fmt.Errorf("the broker rejected a batch with %s compression (%w); "+
		"set kgo.ProducerBatchCompression to a codec that the brokers accept, or to kgo.NoCompression()", names[codec], b.err)
	b.err = &TopicError{Topic: b.topic.Name, Err: errdefs.Mark(errdefs.Permanent, err)}
}

// handleTooLarge rejects the batch's only record with b.err. If there are several, each may fit by itself, so it lowers the
// topic's batch limit for the retry and makes b.err transient.
func (b *batch) handleTooLarge(p *Producer, code error) {
	if len(b.records) > 1 {
		p.clients.learnLimit(b.topic.Name, b.size/2)
		b.err = fmt.Errorf("topic %s rejected a batch of %d records and up to %d bytes (%v); retrying with smaller batches",
			b.topic.Name, len(b.records), b.size, code)
		return
	}

	err := b.err
	if b.metrics.CompressedBytes < b.metrics.UncompressedBytes {
		// The size as sent may be below the limit, and would then not explain the refusal.
		err = fmt.Errorf("%w (%d bytes before compression; "+
			"the limit also applies after the broker has converted the record to the topic's compression.type)",
			err, batchHeader+b.metrics.UncompressedBytes)
	}
	b.rejected = []*RecordError{{Record: b.records[0], Size: batchHeader + b.metrics.CompressedBytes, Err: err}}
}

// handleInvalidRecords rejects the records that the response names. If it names none of several, b.err becomes
// ErrBatchRejected.
func (b *batch) handleInvalidRecords(code error, result *kmsg.ProduceResponseTopicPartition) {
	for _, invalid := range result.ErrorRecords {
		i := int(invalid.RelativeOffset)
		if i < 0 || i >= len(b.records) {
			continue
		}

		err := b.err
		if hasText(invalid.ErrorMessage) {
			err = fmt.Errorf("%w (%s)", code, *invalid.ErrorMessage)
		}
		b.rejected = append(b.rejected, &RecordError{Record: b.records[i], Err: err})
	}
	if len(b.rejected) > 0 {
		return
	}

	if len(b.records) == 1 {
		b.rejected = []*RecordError{{Record: b.records[0], Err: b.err}}
	} else {
		b.err = fmt.Errorf("topic %s: %w (%v)", b.topic.Name, ErrBatchRejected, b.err)
	}
}

func hasText(message *string) bool { return message != nil && *message != "" }
