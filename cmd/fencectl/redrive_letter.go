package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Headers that flow.DeadLetters writes. The kafka_dlt- names are those of Spring Kafka's
// DeadLetterPublishingRecoverer, so its dead letters can be replayed too.
const (
	deadLetterPrefix  = "kafka_dlt-"
	originalTopic     = deadLetterPrefix + "original-topic"
	originalPartition = deadLetterPrefix + "original-partition"
	originalOffset    = deadLetterPrefix + "original-offset"
	originalTimestamp = deadLetterPrefix + "original-timestamp"
	exceptionMessage  = deadLetterPrefix + "exception-message"
	flowKey           = "flow.key"
	flowAttempts      = "flow.attempts"
	flowOmitted       = "flow.omitted"
)

// Values in the flow.omitted header: the parts that an oversized dead letter leaves out, which must
// be read from the original record.
const (
	omittedHeaders = "headers"
	omittedValue   = "value"
	omittedKey     = "key"
)

// DeadLetter is a record of the dead-letter topic with its parsed headers.
type letter struct {
	*kgo.Record
	from     place
	offset   int64 // -1 for a failed timer or tick, which has no original record
	at       time.Time
	why      string
	attempts int      // number of processing attempts, or 0 if unknown
	omitted  []string // parts of the original record that the dead letter leaves out
}

func (l letter) omits(part string) bool { return slices.Contains(l.omitted, part) }

// TopicPartition identifies a partition.
type place struct {
	topic     string
	partition int32
}

// parseDeadLetter parses the dead-letter headers of r and returns all errors together. The headers
// that locate the original record are required; the exception message and attempt count are
// optional.
func parseLetter(r *kgo.Record) (letter, error) {
	l := letter{Record: r}
	var faults []error
	fault := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }
	number := func(name string, size int, least int64) (n int64) {
		v, found := header(r, name)
		switch {
		case !found:
			fault("no header %s", name)
			return 0
		case len(v) != size:
			fault("header %s has %d bytes, expected %d (big endian)", name, len(v), size)
			return 0
		case size == 4:
			n = int64(int32(binary.BigEndian.Uint32(v)))
		default:
			n = int64(binary.BigEndian.Uint64(v))
		}
		if n < least {
			fault("header %s is %d, expected at least %d", name, n, least)
		}
		return n
	}
	topic, found := header(r, originalTopic)
	switch l.from.topic = string(topic); {
	case !found:
		fault("no header %s", originalTopic)
	case l.from.topic == "":
		fault("header %s is empty", originalTopic)
	case l.from.topic == r.Topic:
		fault("header %s names the dead-letter topic itself", originalTopic)
	}
	l.from.partition = int32(number(originalPartition, 4, 0))
	if isOfTimer(r) {
		l.offset = -1
	} else {
		l.offset = number(originalOffset, 8, 0)
		l.at = time.UnixMilli(number(originalTimestamp, 8, -1)) // -1 means no timestamp
	}
	why, _ := header(r, exceptionMessage)
	l.why = string(why)
	if v, found := header(r, flowAttempts); found {
		var err error
		if l.attempts, err = strconv.Atoi(string(v)); err != nil || l.attempts < 1 {
			fault("header %s is %q, expected a positive decimal integer", flowAttempts, v)
		}
	}
	if v, found := header(r, flowOmitted); found {
		l.omitted = strings.Split(string(v), ",")
		if slices.ContainsFunc(l.omitted, func(part string) bool {
			return part != omittedHeaders && part != omittedValue && part != omittedKey
		}) {
			fault("header %s is %q, expected a comma-separated list of %s, %s or %s", flowOmitted, v, omittedHeaders, omittedValue, omittedKey)
		}
	}
	return l, errors.Join(faults...)
}

// isTimerFailure reports whether flow wrote r for a failed timer or tick.
func isOfTimer(r *kgo.Record) bool {
	_, flows := header(r, flowAttempts)
	_, offset := header(r, originalOffset)
	_, timestamp := header(r, originalTimestamp)
	return flows && !offset && !timestamp
}

// lastHeader returns the last header with the given name. A record that was dead-lettered more than
// once can have several, and the last describes the latest failure.
func header(r *kgo.Record, name string) (value []byte, found bool) {
	for _, h := range slices.Backward(r.Headers) {
		if h.Key == name {
			return h.Value, true
		}
	}
	return nil, false
}

// replayRecord returns the original record, addressed to the target partition and without
// dead-letter headers. It shares its bytes with l.
func (l letter) event(to place) *kgo.Record {
	return &kgo.Record{Topic: to.topic, Partition: to.partition, Key: l.Key, Value: l.Value, Timestamp: l.at,
		Headers: slices.DeleteFunc(slices.Clone(l.Headers), func(h kgo.RecordHeader) bool {
			return strings.HasPrefix(h.Key, deadLetterPrefix) || h.Key == flowKey || h.Key == flowAttempts || h.Key == flowOmitted
		})}
}
