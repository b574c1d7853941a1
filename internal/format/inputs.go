package format

import (
	"bytes"
	"fmt"
	"iter"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	// StreamTime is the header beside CommittableOffset that holds an input's stream time at that
	// offset: MILLISECONDS for the primary input, TOPIC=MILLISECONDS for a secondary one.
	StreamTime = "persistence.stream-time"
	// FlowSources is the header in which package flow and Snapshot.Update store the source offsets of
	// secondary inputs, as TOPIC=OFFSET&TOPIC=OFFSET. Topic names never need escaping.
	FlowSources = "flow.sources"
)

// idPrefix marks an InputID header of the form TOPIC=id:ID. A reader of offsets skips such a header,
// because the part after the equals sign is not an offset.
const idPrefix = "id:"

// Primary stands for the primary input where a topic name is expected. Snapshots do not name it.
const Primary = ""

// AppendInputID adds the topic ID of a secondary input, after AppendInput. An empty ID is left out.
func AppendInputID(hs []kgo.RecordHeader, topic, id string) []kgo.RecordHeader {
	if id == "" {
		return hs
	}
	return append(hs, kgo.RecordHeader{Key: InputID, Value: []byte(topic + "=" + idPrefix + id)})
}

// AppendStreamTime adds the stream time of Primary or of a secondary input. A time of 0 is left out.
func AppendStreamTime(hs []kgo.RecordHeader, topic string, millis int64) []kgo.RecordHeader {
	switch {
	case millis <= 0:
		return hs
	case topic == Primary:
		return append(hs, kgo.RecordHeader{Key: StreamTime, Value: strconv.AppendInt(nil, millis, 10)})
	}
	return append(hs, kgo.RecordHeader{Key: StreamTime, Value: fmt.Appendf(nil, "%s=%d", topic, millis)})
}

// AppendSource adds an input's source offset to the value of a FlowSources header. A negative offset is
// left out.
func AppendSource(value []byte, topic string, offset int64) []byte {
	if offset < 0 {
		return value
	}
	if len(value) > 0 {
		value = append(value, '&')
	}
	return strconv.AppendInt(append(append(value, topic...), '='), offset, 10)
}

// SourceOf returns a secondary input's highest offset in the FlowSources headers, or Unknown.
func SourceOf(hs []kgo.RecordHeader, topic string) int64 {
	highest := Unknown
	for i := range hs {
		if hs[i].Key == FlowSources {
			highest = max(highest, offsetIn(hs[i].Value, []byte(topic)))
		}
	}
	return highest
}

// offsetIn returns a topic's highest offset in the value of a FlowSources header, or Unknown.
func offsetIn(value, topic []byte) int64 {
	highest := Unknown
	for name, offset := range Sources(value) {
		if bytes.Equal(name, topic) {
			highest = max(highest, offset)
		}
	}
	return highest
}

// MergeSources returns the value of a FlowSources header with each topic's highest offset in value and in
// the FlowSources headers of hs. It modifies neither, but may return one of their values.
func MergeSources(value []byte, hs []kgo.RecordHeader) []byte {
	for i := range hs {
		switch other := hs[i].Value; {
		case hs[i].Key != FlowSources || coversSources(value, other):
		case coversSources(other, value):
			value = other
		default:
			var merged []byte
			for _, from := range [][]byte{value, other} {
				for topic := range Sources(from) {
					if offsetIn(merged, topic) == Unknown {
						merged = AppendSource(merged, string(topic), max(offsetIn(value, topic), offsetIn(other, topic)))
					}
				}
			}
			value = merged
		}
	}
	return value
}

// coversSources reports whether value has an equal or higher offset for every topic in other.
func coversSources(value, other []byte) bool {
	for topic, offset := range Sources(other) {
		if offsetIn(value, topic) < offset {
			return false
		}
	}
	return true
}

// RaiseSources returns hs with at most one FlowSources header, which has each topic's highest offset in hs
// and in atLeast, the value of such a header. Readers disagree on which of several headers counts. It does
// not modify hs, and reports whether the result differs.
func RaiseSources(hs []kgo.RecordHeader, atLeast []byte) (_ []kgo.RecordHeader, changed bool) {
	isSources := func(h kgo.RecordHeader) bool { return h.Key == FlowSources }
	first := slices.IndexFunc(hs, isSources)
	if first < 0 && len(atLeast) == 0 {
		return hs, false
	}
	hasExactlyOne := first >= 0 && !slices.ContainsFunc(hs[first+1:], isSources)
	if hasExactlyOne && coversSources(hs[first].Value, atLeast) {
		return hs, false
	}

	merged := kgo.RecordHeader{Key: FlowSources, Value: MergeSources(atLeast, hs)}
	return append(slices.DeleteFunc(slices.Clone(hs), isSources), merged), true
}

// Sources iterates over the topics and offsets in the value of a FlowSources header. It skips malformed
// entries.
func Sources(value []byte) iter.Seq2[[]byte, int64] {
	return func(yield func([]byte, int64) bool) {
		for pair := range bytes.SplitSeq(value, []byte("&")) {
			topic, number, _ := bytes.Cut(pair, []byte("="))
			if offset := parseOffset(number); offset != Unknown && !yield(topic, offset) {
				return
			}
		}
	}
}

// InputSummary accumulates per-input header values over the records of a snapshot partition. The
// maps are keyed by topic and are nil until they have an entry.
type InputSummary struct {
	IDs         map[string]string // newest topic ID of each secondary input
	Sources     map[string]int64  // highest source offset of each secondary input
	StreamTimes map[string]int64  // highest stream time of each input, including Primary
}

// Add reads the headers of the next record. It skips malformed values and keeps no reference to hs.
func (s *InputSummary) Add(hs []kgo.RecordHeader) {
	for _, h := range hs {
		switch h.Key {
		case InputID:
			if topic, id, ok := bytes.Cut(h.Value, []byte("="+idPrefix)); ok && s.IDs[string(topic)] != string(id) {
				if s.IDs == nil {
					s.IDs = make(map[string]string)
				}
				s.IDs[string(topic)] = string(id)
			}
		case StreamTime:
			s.StreamTimes = keepHighest(s.StreamTimes, h.Value)
		case FlowSources:
			for pair := range bytes.SplitSeq(h.Value, []byte("&")) {
				s.Sources = keepHighest(s.Sources, pair)
			}
		}
	}
}

// keepHighest parses TOPIC=NUMBER, or NUMBER for Primary, and keeps the highest number of each
// topic.
func keepHighest(highest map[string]int64, pair []byte) map[string]int64 {
	topic, number, named := bytes.Cut(pair, []byte("="))
	if !named {
		topic, number = nil, pair
	}

	n := parseOffset(number)
	if n == Unknown {
		return highest
	}
	if old, ok := highest[string(topic)]; ok && old >= n {
		return highest
	}

	if highest == nil {
		highest = make(map[string]int64)
	}
	highest[string(topic)] = n
	return highest
}
