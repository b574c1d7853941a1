package flow

import (
	"fmt"
	"net/url"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// sourceOffsets are how far a state has seen the events of further inputs. They are not changed once they are a key's. Those
// of topics that are no inputs any more stay, for the day when they are again. Others are forgotten once the committed
// offsets are as far: no such event comes again, and what is written says so of every key.
type sourceOffsets []topicOffset

type topicOffset struct {
	topic  string
	offset int64
}

// sourcesHeader has them in a snapshot, as "TOPIC=OFFSET&...".
const sourcesHeader = "flow.sources"

func (m sourceOffsets) get(topic string) (offset int64, ok bool) {
	for _, at := range m {
		if at.topic == topic {
			return at.offset, true
		}
	}
	return 0, false
}

func (m sourceOffsets) with(topic string, offset int64) sourceOffsets {
	i := slices.IndexFunc(m, func(at topicOffset) bool { return at.topic == topic })
	switch {
	case i < 0:
		return append(slices.Clip(m), topicOffset{topic, offset})
	case m[i].offset >= offset:
		return m
	}
	m = slices.Clone(m)
	m[i].offset = offset
	return m
}

// raisedTo raises the marks to where inputs are done.
func (m sourceOffsets) raisedTo(o *sequencer, done []int64) sourceOffsets {
	for i, at := range done[1:] {
		if at >= 0 {
			m = m.with(o.inputs[i+1].Topic, at)
		}
	}
	return m
}

// coveredBy reports whether others are as far in all of them.
func (m sourceOffsets) coveredBy(others sourceOffsets) bool {
	for _, own := range m {
		if at, ok := others.get(own.topic); !ok || at < own.offset {
			return false
		}
	}
	return true
}

func (m sourceOffsets) header() kgo.RecordHeader {
	v := make(url.Values, len(m))
	for _, at := range m {
		v.Set(at.topic, strconv.FormatInt(at.offset, 10))
	}
	return kgo.RecordHeader{Key: sourcesHeader, Value: []byte(v.Encode())}
}

// parseSourceOffsets reads a snapshot's.
func parseSourceOffsets(s persistence.Snapshot) (m sourceOffsets, err error) {
	for _, h := range s.Headers {
		if h.Key != sourcesHeader {
			continue
		}
		offsets, err := parseNumbers(string(h.Value))
		if err != nil {
			return nil, fmt.Errorf("flow: snapshot %d, key %q: header %s %q: %w", s.LogOffset, s.Key, sourcesHeader, h.Value, err)
		}
		for topic, offset := range offsets {
			m = append(m, topicOffset{topic, offset})
		}
		return m, nil
	}
	return nil, nil
}
