package flow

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
)

// deadLetter is a dead letter that no key's state vouches for: it goes out together
// with the offset that passes its event.
type deadLetter struct {
	event    *kgo.Record
	key      []byte // nil: it has none
	position position
	cause    *deadLetterCause
}

func (l *deadLetter) record(p Poison) *kgo.Record { return p.deadLetterRecord(l.event, l.key, l.cause) }

// deadLetterCause says why something became a dead letter, and how much of it can be written.
type deadLetterCause struct {
	err         error
	attempts    int
	truncateBy  int  // bytes that its text is too long
	omitted     int  // how many of parts are left out
	standalone  bool // the key cannot be written: see letter
	timer       string
	provisional bool        // it holds if the same comes again
	output      *kgo.Record // that was refused
}

// recurs reports whether the same has come again: a state that is to be written, where that cannot be, or an output as
// large as that which was refused.
func (v *deadLetterCause) recurs(outputs []*kgo.Record, writes bool) bool {
	return v.standalone && writes || v.output != nil && slices.ContainsFunc(outputs, func(o *kgo.Record) bool {
		return o != nil && o.Topic == v.output.Topic && sizeOf(o) >= sizeOf(v.output)
	})
}

func sizeOf(r *kgo.Record) int {
	size := len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		size += len(h.Key) + len(h.Value)
	}
	return size
}

// footprint is about what records take in memory.
func footprint(records []*kgo.Record) (bytes int) {
	for _, r := range records {
		if r != nil {
			bytes += sizeOf(r) + recordOverhead
		}
	}
	return bytes
}

// recordOverhead is about what a record takes besides its own bytes.
const recordOverhead = 256

// omittableParts of a letter that can be left out, since the event has them.
var omittableParts = [...]string{"headers", "value", "key"}

// maxErrorText is enough for an error and the top of a stack.
const maxErrorText = 4 << 10

func (v *deadLetterCause) text() string {
	text := v.err.Error()
	n := min(len(text), maxErrorText) - v.truncateBy
	if n >= len(text) {
		return text
	}
	for n > 0 && !utf8.RuneStart(text[n]) {
		n--
	}
	return text[:max(n, 0)]
}

// smaller is for a letter that was refused; nil: there is nothing left to leave out.
func (v *deadLetterCause) smaller(r persistence.RefusedRecord) *deadLetterCause {
	next := *v
	switch over := r.Size - r.Limit; {
	case v.omitted == len(omittableParts):
		return nil
	case v.omitted == 0 && r.Limit > 0 && over > 0 && over <= len(v.text()):
		next.truncateBy += over
	case v.omitted == 0:
		next.omitted = 2
	default:
		next.omitted++
	}
	return &next
}

// deadLetterRejected is for a letter of which nothing is left to leave out.
func deadLetterRejected(r persistence.RefusedRecord) *deadLetterCause {
	return &deadLetterCause{err: fmt.Errorf("writing the dead letter: rejected even without key, value and headers: %w", r.Err), attempts: 1}
}

// The headers of a dead letter; the names of the first ones are Spring's.
const (
	originalTopic     = "kafka_dlt-original-topic"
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

// deadLetterRecord makes the record of a dead letter. An event without an offset stands for a timer or
// a tick. The letters of a state's key are in one partition, in order, whatever their events' keys are.
func (p Poison) deadLetterRecord(event *kgo.Record, key []byte, v *deadLetterCause) *kgo.Record {
	r := &kgo.Record{Topic: p.topic, Key: event.Key, Value: event.Value, Context: event.Context}
	if key != nil {
		persistence.PlaceBy(r, key)
	}
	for _, h := range event.Headers {
		if !slices.Contains(deadLetterHeaders, h.Key) {
			r.Headers = append(r.Headers, h)
		}
	}
	if v.omitted > 0 {
		r.Headers, r.Value = nil, nil
	}
	if v.omitted == len(omittableParts) {
		r.Key, key = nil, nil
	}
	add := func(name string, value []byte) {
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: name, Value: value})
	}
	add(originalTopic, []byte(event.Topic))
	add(originalPartition, binary.BigEndian.AppendUint32(nil, uint32(event.Partition)))
	if event.Offset >= 0 {
		add(originalOffset, binary.BigEndian.AppendUint64(nil, uint64(event.Offset)))
		add(originalTimestamp, binary.BigEndian.AppendUint64(nil, uint64(event.Timestamp.UnixMilli())))
	}
	add(exceptionMessage, []byte(v.text()))
	add(flowKey, key)
	add(flowAttempts, strconv.AppendInt(nil, int64(v.attempts), 10))
	if event.Offset < 0 && key != nil {
		add(flowTimer, []byte(v.timer))
	}
	if v.omitted > 0 {
		add(flowOmitted, []byte(strings.Join(omittableParts[:v.omitted], ",")))
	}
	return r
}

// deadLetterLogger tells people of dead letters, with one line in a while for all of them.
type deadLetterLogger struct {
	mu         sync.Mutex
	nextLog    time.Time
	unlogged   int
	logLatest  func()      // logs those since then
	flushTimer *time.Timer // which does that, unless there are more before
	partitions int         // partitions
}

const deadLetterLogInterval = 10 * time.Second

func (t *deadLetterLogger) report(log *slog.Logger, callback func(*FoldError), e *FoldError) {
	if callback != nil {
		if err := guard(func() error { callback(e); return nil }); err != nil {
			log.Error("DeadLettered failed", "error", err)
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unlogged++
	t.logLatest = func() {
		log.Warn("dead letter", "error", e, "letters", t.unlogged)
		t.nextLog, t.unlogged = time.Now().Add(deadLetterLogInterval), 0
	}
	if wait := time.Until(t.nextLog); wait <= 0 {
		t.logLatest()
	} else if t.flushTimer == nil {
		t.flushTimer = time.AfterFunc(wait, t.flush)
	}
}

// flush tells of the letters that were not told of yet.
func (t *deadLetterLogger) flush() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.unlogged > 0 {
		t.logLatest()
	}
	if t.flushTimer != nil {
		t.flushTimer.Stop()
		t.flushTimer = nil
	}
}

// addPartition counts a partition, until it is over. After the last one nothing is left to tell.
func (t *deadLetterLogger) addPartition() (remove func()) {
	count := func(n int) (left int) {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.partitions += n
		return t.partitions
	}
	count(1)
	return func() {
		if count(-1) == 0 {
			t.flush()
		}
	}
}
