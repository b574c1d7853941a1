package engine

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/usercode"
)

// deadLetter is a standalone dead letter, for an event whose key is missing or cannot be written. No
// snapshot can prevent its replay, so it must be committed together with the offset that passes its
// event. Other dead letters are ordinary outputs of their key's change.
type deadLetter struct {
	event    *kgo.Record
	key      []byte // nil if the event has no key
	position position
	cause    *deadLetterCause
}

func (l *deadLetter) record(p ErrorPolicy) *kgo.Record {
	return p.deadLetterRecord(l.event, l.key, l.cause)
}

// deadLetterCause records why an event, timer or tick is dead-lettered, and how the record must be
// shortened for the brokers to accept it.
type deadLetterCause struct {
	err         error
	attempts    int
	truncateBy  int  // number of bytes to cut from the error text
	omitted     int  // number of leading omittableParts to omit
	standalone  bool // no snapshot can be written for the key; see deadLetter
	timer       string
	provisional bool        // the step is run again, and fails only if recurs reports true
	output      *kgo.Record // the rejected output, for recurs

	// parts, if not nil, are the parts of a provisional step that fail instead of the step, by their numbers.
	parts map[int]*deadLetterCause
}

// recurs reports whether a replayed step would be rejected again: it writes the state of an
// unwritable key, or emits an output to the same topic that is at least as large as the rejected
// one.
func (c *deadLetterCause) recurs(outputs []*kgo.Record, writes bool) bool {
	return c.standalone && writes || c.output != nil && slices.ContainsFunc(outputs, func(o *kgo.Record) bool {
		return o != nil && o.Topic == c.output.Topic && sizeOf(o) >= sizeOf(c.output)
	})
}

// omittableParts are the parts that an oversized dead letter drops, in order. They can still be read
// from the original event.
var omittableParts = [...]string{"headers", "value", "key"}

// maxErrorText limits the error header. It is enough for a message and the top of a stack trace.
const maxErrorText = 4 << 10

// text returns the error message, truncated at a UTF-8 boundary if necessary.
func (c *deadLetterCause) text() string {
	text := c.err.Error()
	n := min(len(text), maxErrorText) - c.truncateBy
	if n >= len(text) {
		return text
	}
	for n > 0 && !utf8.RuneStart(text[n]) {
		n--
	}
	return text[:max(n, 0)]
}

// smaller returns the cause to retry with after the dead letter was rejected. It truncates the error
// text if that is enough, and otherwise omits the headers and value, and then the key. It returns
// nil if nothing is left to omit.
func (c *deadLetterCause) smaller(r persistence.RefusedRecord) *deadLetterCause {
	next := *c
	switch over := r.Size - r.Limit; {
	case c.omitted == len(omittableParts):
		return nil
	case c.omitted == 0 && r.Limit > 0 && over > 0 && over <= len(c.text()):
		next.truncateBy += over
	case c.omitted == 0:
		next.omitted = 2
	default:
		next.omitted++
	}
	return &next
}

// deadLetterRejected returns the fatal cause for a dead letter that was rejected in its smallest
// form.
func deadLetterRejected(r persistence.RefusedRecord) *deadLetterCause {
	return &deadLetterCause{err: fmt.Errorf("writing the dead letter: rejected even without key, value and headers: %w", r.Err), attempts: 1}
}

// Headers of a dead letter. The kafka_dlt names are those of Spring for Apache Kafka.
const (
	originalTopic     = format.OriginalTopic
	originalPartition = "kafka_dlt-original-partition"
	originalOffset    = "kafka_dlt-original-offset"
	originalTimestamp = "kafka_dlt-original-timestamp"
	exceptionMessage  = "kafka_dlt-exception-message"
	flowKey           = "flow.key"
	flowAttempts      = "flow.attempts"
	flowTimer         = "flow.timer"
	flowOmitted       = "flow.omitted"
)

var deadLetterHeaders = []string{originalTopic, originalPartition, originalOffset, originalTimestamp, exceptionMessage, flowKey, flowAttempts, flowTimer, flowOmitted}

// deadLetterRecord builds the record for the dead-letter topic. An event with a negative offset
// represents a timer or tick. The record is partitioned by the state's key rather than the event's,
// so each state's dead letters stay in order.
func (p ErrorPolicy) deadLetterRecord(event *kgo.Record, key []byte, cause *deadLetterCause) *kgo.Record {
	r := &kgo.Record{Topic: p.topic, Key: event.Key, Value: event.Value, Context: event.Context}
	if key != nil {
		persistence.PlaceBy(r, key)
	}
	for _, h := range event.Headers {
		if !slices.Contains(deadLetterHeaders, h.Key) && (p.step == nil || !format.IsJobHeader(h.Key)) {
			r.Headers = append(r.Headers, h)
		}
	}
	if cause.omitted > 0 {
		r.Headers, r.Value = nil, nil
	}
	if cause.omitted == len(omittableParts) {
		r.Key, key = nil, nil
	}
	add := func(name string, value []byte) {
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: name, Value: value})
	}
	r.Headers = appendOrigin(r.Headers, event)
	if p.step != nil {
		r.Headers = append(r.Headers, p.step.address(event)...)
	}
	add(exceptionMessage, []byte(cause.text()))
	add(flowKey, key)
	add(flowAttempts, strconv.AppendInt(nil, int64(cause.attempts), 10))
	if event.Offset < 0 && key != nil {
		add(flowTimer, []byte(cause.timer))
	}
	if cause.omitted > 0 {
		add(flowOmitted, []byte(strings.Join(omittableParts[:cause.omitted], ",")))
	}
	return r
}

// appendOrigin appends the headers that say where an event came from.
func appendOrigin(headers []kgo.RecordHeader, event *kgo.Record) []kgo.RecordHeader {
	headers = append(headers,
		kgo.RecordHeader{Key: originalTopic, Value: []byte(event.Topic)},
		kgo.RecordHeader{Key: originalPartition, Value: binary.BigEndian.AppendUint32(nil, uint32(event.Partition))})
	if event.Offset < 0 {
		return headers
	}
	return append(headers,
		kgo.RecordHeader{Key: originalOffset, Value: binary.BigEndian.AppendUint64(nil, uint64(event.Offset))},
		kgo.RecordHeader{Key: originalTimestamp, Value: binary.BigEndian.AppendUint64(nil, uint64(event.Timestamp.UnixMilli()))})
}

// deadLetterLogger logs dead letters, with one summary line per deadLetterLogInterval. It is safe
// for concurrent use.
type deadLetterLogger struct {
	asError func(*Failure) error // see Spec.AsError

	mu         sync.Mutex
	nextLog    time.Time
	unlogged   int
	logLatest  func()      // logs the latest dead letter and the unlogged count
	flushTimer *time.Timer // calls flush at the end of the interval
	partitions int         // number of partitions being processed
}

const deadLetterLogInterval = 10 * time.Second

// report passes a dead letter to the user's callback, which may be nil, and logs it now or in the
// next summary.
func (l *deadLetterLogger) report(log *slog.Logger, callback func(*Failure), e *Failure) {
	if callback != nil {
		if err := usercode.Guard(func() error { callback(e); return nil }); err != nil {
			log.Error("DeadLettered failed", "error", err)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unlogged++
	l.logLatest = func() {
		log.Warn("dead letter", "error", l.asError(e), "letters", l.unlogged)
		l.nextLog, l.unlogged = time.Now().Add(deadLetterLogInterval), 0
	}
	if wait := time.Until(l.nextLog); wait <= 0 {
		l.logLatest()
	} else if l.flushTimer == nil {
		l.flushTimer = time.AfterFunc(wait, l.flush)
	}
}

// flush logs the summary of any unlogged dead letters.
func (l *deadLetterLogger) flush() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.unlogged > 0 {
		l.logLatest()
	}
	if l.flushTimer != nil {
		l.flushTimer.Stop()
		l.flushTimer = nil
	}
}

// addPartition registers a partition until remove is called. Removing the last partition flushes the
// log.
func (l *deadLetterLogger) addPartition() (remove func()) {
	count := func(n int) (left int) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.partitions += n
		return l.partitions
	}
	count(1)
	return func() {
		if count(-1) == 0 {
			l.flush()
		}
	}
}
