package main

import (
	"encoding/binary"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// headers are those of a sound letter, with some replaced, added or, with nil, left
// out.
func letterHeaders(changed map[string][]byte) (all []kgo.RecordHeader) {
	sound := []kgo.RecordHeader{
		{Key: headerTopic, Value: []byte("orders")},
		{Key: headerPartition, Value: binary.BigEndian.AppendUint32(nil, 3)},
		{Key: headerOffset, Value: binary.BigEndian.AppendUint64(nil, 1<<40)},
		{Key: headerTimestamp, Value: binary.BigEndian.AppendUint64(nil, uint64(ordered.UnixMilli()))},
		{Key: headerMessage, Value: []byte("no such customer")},
		{Key: headerKey, Value: []byte("k")},
		{Key: headerAttempts, Value: []byte("4")},
		{Key: headerOmitted}, // only if it is among the changed
	}
	for _, h := range sound {
		v, found := changed[h.Key]
		switch {
		case !found && h.Value != nil:
			all = append(all, h)
		case v != nil:
			all = append(all, kgo.RecordHeader{Key: h.Key, Value: v})
		}
	}
	return all
}

func TestALetterSaysWhereItsEventCameFrom(t *testing.T) {
	own := []kgo.RecordHeader{{Key: "trace", Value: []byte("1")}, {Key: "flow.of.goods", Value: nil}, {Key: "trace", Value: []byte("2")}}
	r := &kgo.Record{Topic: "dead", Partition: 1, Offset: 9, Key: []byte("k"), Value: nil, Timestamp: time.Now(), Headers: append(own, letterHeaders(nil)...)}
	l, err := parseDeadLetter(r)
	require.NoError(t, err)
	require.Equal(t, TopicPartition{"orders", 3}, l.Origin)
	require.EqualValues(t, 1<<40, l.OriginalOffset)
	require.Equal(t, "no such customer", l.ExceptionMessage)
	require.Equal(t, 4, l.Attempts)

	headers := len(r.Headers)
	e := l.replayRecord(TopicPartition{"elsewhere", l.Origin.Partition})
	require.Equal(t, &kgo.Record{Topic: "elsewhere", Partition: 3, Key: []byte("k"), Timestamp: time.UnixMilli(ordered.UnixMilli()), Headers: own}, e)
	require.Len(t, r.Headers, headers, "the letter is as it was")
	require.Equal(t, headerTopic, r.Headers[3].Key)
}

// An event that was replayed with its headers, and failed again, has two sets.
func TestTheNewestFailureCounts(t *testing.T) {
	older := letterHeaders(map[string][]byte{headerTopic: []byte("before"), headerMessage: []byte("older")})
	l, err := parseDeadLetter(&kgo.Record{Headers: append(older, letterHeaders(nil)...)})
	require.NoError(t, err)
	require.Equal(t, "orders", l.Origin.Topic)
	require.Equal(t, "no such customer", l.ExceptionMessage)
	require.Empty(t, l.replayRecord(TopicPartition{"orders", 0}).Headers)
}

// Spring's recoverer does not count attempts.
func TestALetterNeedNotSayWhy(t *testing.T) {
	l, err := parseDeadLetter(&kgo.Record{Headers: letterHeaders(map[string][]byte{headerMessage: nil, headerKey: nil, headerAttempts: nil})})
	require.NoError(t, err)
	require.Zero(t, l.ExceptionMessage)
	require.Zero(t, l.Attempts)
}

func TestMalformedLettersAreRefused(t *testing.T) {
	for _, tc := range []struct {
		name    string
		changed map[string][]byte
		want    string
	}{
		{"no topic", map[string][]byte{headerTopic: nil}, "no header kafka_dlt-original-topic"},
		{"an empty topic", map[string][]byte{headerTopic: {}}, "kafka_dlt-original-topic is empty"},
		{"its own topic", map[string][]byte{headerTopic: []byte("dead")}, "names the dead-letter topic itself"},
		{"no partition", map[string][]byte{headerPartition: nil}, "no header kafka_dlt-original-partition"},
		{"a partition as text", map[string][]byte{headerPartition: []byte("3")}, "kafka_dlt-original-partition has 1 bytes, expected 4"},
		{"a negative partition", map[string][]byte{headerPartition: {255, 255, 255, 255}}, "kafka_dlt-original-partition is -1, expected at least 0"},
		{"no offset", map[string][]byte{headerOffset: nil}, "no header kafka_dlt-original-offset"},
		{"a short offset", map[string][]byte{headerOffset: {0, 0, 0, 1}}, "kafka_dlt-original-offset has 4 bytes, expected 8"},
		{"a negative offset", map[string][]byte{headerOffset: {255, 255, 255, 255, 255, 255, 255, 255}}, "kafka_dlt-original-offset is -1, expected at least 0"},
		{"no timestamp", map[string][]byte{headerTimestamp: nil}, "no header kafka_dlt-original-timestamp"},
		{"attempts as no number", map[string][]byte{headerAttempts: []byte("many")}, `flow.attempts is "many", expected a positive decimal integer`},
		{"no attempts", map[string][]byte{headerAttempts: []byte("0")}, `flow.attempts is "0"`},
		{"an unknown part left out", map[string][]byte{headerOmitted: []byte("value,time")}, `flow.omitted is "value,time", expected a comma-separated list of headers, value or key`},
		{"two faults", map[string][]byte{headerTopic: nil, headerOffset: nil}, "no header kafka_dlt-original-topic\nno header kafka_dlt-original-offset"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := parseDeadLetter(&kgo.Record{Topic: "dead", Headers: letterHeaders(tc.changed)})
			require.ErrorContains(t, err, tc.want)
		})
	}
}

func TestTheLetterOfATimerHasNoEvent(t *testing.T) {
	l, err := parseDeadLetter(&kgo.Record{Headers: letterHeaders(map[string][]byte{headerOffset: nil, headerTimestamp: nil})})
	require.NoError(t, err)
	require.False(t, new(redriveSettings).selects(l))
}
