package redrive

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file decides where the dead letters and late records of a job go. It does no I/O.

// address says who has missed the event or result in a job's record. It is zero for other records.
type address struct {
	job             string
	outputsAndLinks []string // they get it through the job's redrive topic
	stepGroups      []string // they get it through the original topic
}

// addressees returns the outputs, links and steps that have missed the record.
func (a address) addressees() []string   { return slices.Concat(a.outputsAndLinks, a.stepGroups) }
func (a address) hasAddressees() bool    { return len(a.outputsAndLinks)+len(a.stepGroups) > 0 }
func (a address) usesRedriveTopic() bool { return len(a.outputsAndLinks) > 0 }
func (a address) isFromJob() bool        { return a.job != "" }

func (l DeadLetter) returnsToSource() bool { return len(l.stepGroups) > 0 && !l.isFromLink() }

func parseAddress(r *kgo.Record) address {
	list := func(header string) []string {
		return strings.FieldsFunc(string(format.LastHeader(r.Headers, header)), func(c rune) bool { return c == ',' })
	}
	job, _, _ := strings.Cut(string(format.LastHeader(r.Headers, format.StreamStep)), ".")
	// A flow that reads a job's records copies their headers to its own dead letters.
	if topic := string(format.LastHeader(r.Headers, headerTopic)); job == "" || topic == job+".late" || topic == job+".dead-letters" {
		return address{}
	}
	return address{job, list(format.StreamConsumers), list(format.StreamReaders)}
}

func isJobHeader(h kgo.RecordHeader) bool { return format.IsJobHeader(h.Key) }

// isFromLink reports whether the original topic is one of the job's own.
func (l DeadLetter) isFromLink() bool {
	return l.isFromJob() && strings.HasPrefix(l.Original.Topic, l.job+".")
}

// orderInPack tells the events of a pack apart, which share an offset and a timestamp. It is empty unless l is from a link.
func (l DeadLetter) orderInPack() string {
	if !l.isFromLink() {
		return ""
	}
	return string(format.LastHeader(l.Headers, format.FlowOrder))
}

// hasCounted reports whether l is the late record of an event that some of its windows have taken.
func (l DeadLetter) hasCounted() bool {
	return string(format.LastHeader(l.Headers, format.StreamNoReplay)) == format.NoReplayOfCounted
}

var (
	errNoEvent       = errors.New("it has no event or result to replay, as after a failed timer")
	errNoResult      = errors.New("the result could not be encoded, so it cannot be replayed")
	errPartlyCounted = errors.New("the event has counted in those of its windows that were open, and the others were dropped for good; " +
		"for later events, raise the grace period of updating windows, or Source.Wait for sliding windows")
)

// split returns a copy of l for each record to write. For a job, each is addressed either to outputs and links, or to steps.
func (l DeadLetter) split(first firstLateRecords) (parts []DeadLetter, _ error) {
	noReplay := string(format.LastHeader(l.Headers, format.StreamNoReplay))
	switch codec, isResult := lastHeader(l.Record, format.StreamResult); {
	case !l.isFromJob():
		return []DeadLetter{l}, nil
	case noReplay == format.NoReplayOfRow:
		return nil, fmt.Errorf("a row of a table cannot be replayed, because it could replace a newer one; "+
			"deploy a program that can decode it, or write the current row of key %.100q to topic %s",
			l.Key, l.Original.Topic)
	case l.hasCounted():
		return nil, errPartlyCounted
	case isResult && len(codec) == 0:
		return nil, errNoResult
	case l.OriginalTime.IsZero() || !l.hasAddressees():
		return nil, errNoEvent
	}

	viaRedriveTopic := address{job: l.job, outputsAndLinks: first.notListedEarlier(l, l.outputsAndLinks)}
	viaOriginalTopic := address{job: l.job, stepGroups: first.notListedEarlier(l, l.stepGroups)}
	for _, a := range []address{viaRedriveTopic, viaOriginalTopic} {
		if a.hasAddressees() {
			l.address = a
			parts = append(parts, l)
		}
	}
	return parts, nil
}

// addressRecord completes the record for a result of split. now is zero unless it replaces the original timestamp.
func (l DeadLetter) addressRecord(r *kgo.Record, now time.Time) {
	set := func(name, value string) {
		r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == name })
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: name, Value: []byte(value)})
	}
	if len(l.stepGroups) > 0 {
		// An old announcement would undo a reset of the time.
		r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return isJobHeader(h) || h.Key == format.FlowAnnounced })
		times, err := format.ParseRekeyed(format.RekeyedHeader(r))
		if err == nil && times.SourceTime > time.Now().UnixMilli() { // it would be late again at that ordering time
			times.SourceTime = times.EventTime
			set(format.FlowRekeyed, string(times.Bytes()))
		}
		set(format.StreamRedrive, strings.Join(l.stepGroups, ","))
		return
	}
	r.Timestamp = time.Time{}
	set(format.StreamLetter, l.id())
	// If the record fails again, its dead letter copies these headers, and must name nobody who has had it.
	r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == format.StreamReaders })
	set(format.StreamConsumers, strings.Join(l.outputsAndLinks, ","))
	_, isResult := lastHeader(r, format.StreamResult)
	_, failedAgain := lastHeader(r, format.StreamTimestamp)
	switch {
	case isResult: // a header has its event time
	case !now.IsZero():
		set(format.StreamTimestamp, strconv.FormatInt(now.UnixMilli(), 10))
	case !failedAgain:
		set(format.StreamTimestamp, strconv.FormatInt(l.OriginalTime.UnixMilli(), 10))
	}
}

// id is the value of format.StreamLetter. The timestamp tells the letters of a recreated topic apart.
func (l DeadLetter) id() string {
	return fmt.Sprintf("%s,%d,%d,%d", l.Topic, l.Partition, l.Offset, l.Timestamp.UnixMilli())
}

// withReceipts appends a receipt for each letter that returns to a source or link. A receipt is a record in the redrive topic that
// keeps later runs from replaying the letter again, even after the copy has been deleted.
func withReceipts(records []*kgo.Record, letters []DeadLetter) []*kgo.Record {
	records = slices.Clone(records)
	for _, l := range letters {
		if len(l.stepGroups) > 0 {
			records = append(records, &kgo.Record{Topic: format.RedriveTopic(l.job), Headers: []kgo.RecordHeader{
				{Key: format.StreamStep, Value: format.LastHeader(l.Headers, format.StreamStep)},
				{Key: format.StreamReaders, Value: []byte(strings.Join(l.stepGroups, ","))},
				{Key: format.StreamLetter, Value: []byte(l.id())},
			}})
		}
	}
	return records
}

// firstLateRecords has the first late record that lists an event for an addressee. If several do, only that one is
// replayed. The choice ignores the redrive's progress, so that all runs agree on it.
type firstLateRecords map[missedEvent]lateRecord

// missedEvent is an input record together with one addressee for which it was late.
type missedEvent struct {
	original          TopicPartition
	offset, timestamp int64
	orderInPack       string
	addressee         string
}

type lateRecord struct {
	partition         int32
	offset, timestamp int64
}

// beforeAllLateRecords equals no record, and precedes each.
var beforeAllLateRecords = lateRecord{partition: -1, timestamp: math.MinInt64}

// isLateEvent reports whether l is a job's late record of an input record.
func (l DeadLetter) isLateEvent() bool {
	return l.isFromJob() && l.Attempts == 0 && l.OriginalOffset >= 0
}

func (l DeadLetter) missedBy(addressee string) missedEvent {
	return missedEvent{l.Original, l.OriginalOffset, l.OriginalTime.UnixMilli(), l.orderInPack(), addressee}
}

func (l DeadLetter) lateRecord() lateRecord {
	return lateRecord{l.Partition, l.Offset, l.Timestamp.UnixMilli()}
}

// add takes the records in the order of their partitions and offsets.
func (f firstLateRecords) add(l DeadLetter) {
	if !l.isLateEvent() {
		return
	}

	// After an offset reset, a step can count an event that it has reported as late before. No record may then replay that event.
	if l.hasCounted() {
		f[l.missedBy(string(format.LastHeader(l.Headers, format.StreamStep)))] = beforeAllLateRecords
		return
	}

	next := l.lateRecord()
	for _, addressee := range l.addressees() {
		first, found := f[l.missedBy(addressee)]
		// Within a partition the offsets decide, so the record that was added first stays.
		isEarlier := first.partition != next.partition && next.timestamp < first.timestamp
		if !found || isEarlier {
			f[l.missedBy(addressee)] = next
		}
	}
}

// notListedEarlier returns the addressees that no earlier late record lists for the event of l.
func (f firstLateRecords) notListedEarlier(l DeadLetter, addressees []string) []string {
	return slices.DeleteFunc(slices.Clone(addressees), func(addressee string) bool {
		first, found := f[l.missedBy(addressee)]
		return found && l.isLateEvent() && first != l.lateRecord()
	})
}
