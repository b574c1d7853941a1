package redrive

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// jobRecord returns a record from partition 3 of "in", with further headers as NAME=VALUE.
func jobRecord(headers string) *kgo.Record {
	r := &kgo.Record{Topic: "j.late"}
	for h := range strings.FieldsSeq(headerTopic + "=in " + headerPartition + "=\x00\x00\x00\x03 stream.step=j.s " + headers) {
		name, value, _ := strings.Cut(h, "=")
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: name, Value: []byte(value)})
	}
	return r
}

// ofEvent has the offset 1 and the timestamp 7.
const ofEvent = headerOffset + "=\x00\x00\x00\x00\x00\x00\x00\x01 " + headerTimestamp + "=\x00\x00\x00\x00\x00\x00\x00\x07 "

func replayed(t *testing.T, r *kgo.Record, first firstLateRecords) string {
	l, err := parseDeadLetter(r)
	require.NoError(t, err)
	parts, err := l.split(first)
	if err != nil {
		return err.Error()
	}
	var all []string
	var c Config
	for _, part := range parts {
		r := c.recordFor(part, c.destination(part, new(target)))
		text := fmt.Sprintf("%s/%d@%d", r.Topic, r.Partition, max(r.Timestamp.UnixMilli(), 0))
		for _, h := range r.Headers {
			if h.Key == "stream.letter" {
				require.Equal(t, l.id(), string(h.Value))
				continue
			}
			if h.Key == "flow.original" {
				require.Equal(t, r.Topic+",3,1", string(h.Value))
				continue
			}
			text += fmt.Sprintf(" %s=%s", h.Key, h.Value)
		}
		all = append(all, text)
	}
	return strings.Join(all, "; ")
}

func TestAJobsRecordGoesToThoseWhoHaveMissedIt(t *testing.T) {
	const redriven = "j.redrive/0@0 stream.step=j.s "
	for _, c := range [][2]string{
		{ofEvent + "u=1 flow.event-time=5 stream.consumers=a,b stream.readers=j.r",
			redriven + "u=1 flow.event-time=5 stream.consumers=a,b stream.timestamp=7; in/3@7 u=1 stream.redrive=j.r"},
		{ofEvent + "flow.rekeyed=1,1 flow.order=x flow.announced=y flow.attempts=1 stream.readers=j.r", "in/3@7 flow.rekeyed=1,1 flow.order=x stream.redrive=j.r"},
		{ofEvent + "stream.timestamp=2 stream.consumers=a", redriven + "stream.timestamp=2 stream.consumers=a"},
		{"stream.result=json flow.event-time=5 flow.timer=close stream.consumers=a", redriven + "stream.result=json flow.event-time=5 stream.consumers=a"},
		{"stream.result= flow.event-time=5 stream.consumers=a", errNoResult.Error()},
		{ofEvent + "stream.no-replay=counted", errPartlyCounted.Error()},
		{ofEvent + "stream.no-replay=row stream.consumers=a",
			`a row of a table cannot be replayed, because it could replace a newer one; deploy a program that can decode it, or write the current row of key "" to topic in`},
		{"flow.attempts=1 flow.timer=t stream.readers=j.s", errNoEvent.Error()},
		{ofEvent + headerTopic + "=j.dead-letters stream.consumers=a", "j.dead-letters/3@7 stream.step=j.s stream.consumers=a"},
	} {
		require.Equal(t, c[1], replayed(t, jobRecord(c[0]), nil))
	}
}

func TestTheOlderOfTwoLateRecordsReplaysTheirEvent(t *testing.T) {
	newer, older := jobRecord(ofEvent+"stream.readers=j.a,j.b"), jobRecord(ofEvent+"stream.readers=j.b")
	newer.Timestamp = time.UnixMilli(9)
	older.Partition = 1
	first := make(firstLateRecords)
	for _, r := range []*kgo.Record{newer, older, newer} {
		l, _ := parseDeadLetter(r)
		first.add(l)
	}
	require.Equal(t, "in/3@7 stream.redrive=j.a", replayed(t, newer, first))
	require.Equal(t, "in/3@7 stream.redrive=j.b", replayed(t, older, first))
}

func TestAnEventThatAStepHasSinceCountedIsNotReplayedToIt(t *testing.T) {
	late, counted := jobRecord(ofEvent+"stream.readers=j.s,j.other"), jobRecord(ofEvent+"stream.no-replay=counted")
	counted.Partition = 1
	for _, records := range [][]*kgo.Record{{late, counted, late}, {counted, late}} {
		first := make(firstLateRecords)
		for _, r := range records {
			l, _ := parseDeadLetter(r)
			first.add(l)
		}
		require.Equal(t, "in/3@7 stream.redrive=j.other", replayed(t, late, first))
	}
}

func FuzzJobRecord(f *testing.F) {
	f.Add(ofEvent + "stream.consumers=,a stream.readers=,")
	f.Fuzz(func(t *testing.T, headers string) {
		if _, err := parseDeadLetter(jobRecord(headers)); err == nil {
			replayed(t, jobRecord(headers), nil)
		}
	})
}
