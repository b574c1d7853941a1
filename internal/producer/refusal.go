package producer

import (
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// What is refused for good is refused for the sake of a record, which its owner can leave
// out, or of the topic, which somebody has to make or allow. The latter may come a little late, so
// it is waited for: here, or by one attempt after the other.

// RecordError is why one record can never be written as it is.
type RecordError struct {
	Record *kgo.Record
	Size   int // bytes as they were counted; 0: it is not about size
	Limit  int // 0: not known
	Err    error
}

func (e *RecordError) Error() string {
	return fmt.Sprintf("record for topic %s: %v", e.Record.Topic, e.Err)
}
func (e *RecordError) Unwrap() error { return e.Err }

// TopicError is why nothing can be written to a topic until somebody has changed that.
type TopicError struct {
	Topic string
	Err   error
}

func (e *TopicError) Error() string {
	format := "cannot write to topic %s: %v"
	switch {
	case errors.Is(e.Err, kerr.UnknownTopicOrPartition):
		format = "topic %s does not exist (%v); create it or write to another topic"
	case errors.Is(e.Err, kerr.TopicAuthorizationFailed):
		format = "not authorized to write to topic %s (%v); grant this client's principal the Write and Describe ACLs on it"
	}
	return fmt.Sprintf(format, e.Topic, e.Err)
}

func (e *TopicError) Unwrap() error { return e.Err }

// ErrSomeRefused says that a leader refuses some of several records, and not which. Produce finds
// out if it sends them singly.
var ErrSomeRefused = errors.New("the broker rejected a batch without identifying the invalid records; retrying with one record per batch")

// handleRejection notes what a leader's refusal of a batch means, and which records it is about, if it
// says so.
func (b *batch) handleRejection(p *Producer, code error, result *kmsg.ProduceResponseTopicPartition) {
	detailed := code
	if result.ErrorMessage != nil && *result.ErrorMessage != "" {
		detailed = fmt.Errorf("%w (%s)", code, *result.ErrorMessage)
	}
	b.err = detailed
	switch code {
	case kerr.MessageTooLarge, kerr.RecordListTooLarge:
		if len(b.records) > 1 {
			p.clients.learnLimit(b.topic.Name, b.size/2)
			b.err = fmt.Errorf("topic %s rejected a batch of %d records and up to %d bytes (%v); retrying with smaller batches", b.topic.Name, len(b.records), b.size, code)
			return
		}
		b.rejected = []*RecordError{{Record: b.records[0], Size: batchHeader + b.metrics.CompressedBytes, Err: detailed}}
	case kerr.InvalidTopicException: // one of Kafka's own
		for _, r := range b.records {
			b.rejected = append(b.rejected, &RecordError{Record: r, Err: detailed})
		}
	case kerr.InvalidTimestamp, kerr.InvalidRecord:
		for _, e := range result.ErrorRecords {
			if i := int(e.RelativeOffset); i >= 0 && i < len(b.records) {
				recordErr := detailed
				if e.ErrorMessage != nil && *e.ErrorMessage != "" {
					recordErr = fmt.Errorf("%w (%s)", code, *e.ErrorMessage)
				}
				b.rejected = append(b.rejected, &RecordError{Record: b.records[i], Err: recordErr})
			}
		}
		switch {
		case len(b.rejected) > 0:
		case len(b.records) == 1:
			b.rejected = []*RecordError{{Record: b.records[0], Err: detailed}}
		default:
			b.err = fmt.Errorf("topic %s: %w (%v)", b.topic.Name, ErrSomeRefused, detailed)
		}
	case kerr.TopicAuthorizationFailed, kerr.PolicyViolation, kerr.UnsupportedForMessageFormat, kerr.UnsupportedCompressionType, kerr.CorruptMessage:
		b.err = p.recordDenial(b.topic.Name, detailed)
	}
}

// denial is since when a topic has been refused as a whole.
type denial struct{ since, last time.Time }

// denialTTL is how long a denial is remembered that nobody runs into.
const denialTTL = time.Minute

// recordDenial notes that a topic is refused as a whole, and returns a *TopicError once that has gone on for
// so long that it is not waited for any more. Before, the error says that it is tried again.
func (p *Producer) recordDenial(topic string, cause error) error {
	now := time.Now()
	p.clients.mu.Lock()
	defer p.clients.mu.Unlock()
	if p.clients.denials == nil {
		p.clients.denials = make(map[string]denial)
	}
	d, ok := p.clients.denials[topic]
	if !ok || now.Sub(d.last) > denialTTL {
		d.since = now
	}
	d.last = now
	p.clients.denials[topic] = d
	if now.Sub(d.since) >= min(p.topicTimeout(), p.clients.TransactionTimeout/2) {
		return &TopicError{topic, cause}
	}
	return fmt.Errorf("topic %s rejects writes (%v); retrying", topic, cause)
}

// clearDenials forgets the denials of what was written.
func (s *Clients) clearDenials(batches []*batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := 0; i < len(batches) && len(s.denials) > 0; i++ {
		delete(s.denials, batches[i].topic.Name)
	}
}
