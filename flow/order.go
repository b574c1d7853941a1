package flow

import (
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// position is where an event stands among those of its partition: its offset, or, with several inputs, a number in the
// order in which events were handed out. It is all that is kept of most events that were folded.
type position struct {
	offset int64
	epoch  int32
	// streamTime is the stream time before the event, or after it if the place is the inclusive end of a range
	// (driver.last, transaction.through). It is used with a single input; order.out has the times of several.
	streamTime int64
}

var noPosition = position{offset: math.MaxInt64}

func (p *position) lower(q position) {
	if q.offset < p.offset {
		*p = q
	}
}

// inputOffset is an event's input, by its index, and its offset there.
type inputOffset struct {
	offset int64
	epoch  int32
	input  int32
}

// pendingEvent is an event that the committed offset has not passed.
type pendingEvent struct {
	inputOffset
	timestamp int64
}

// sequencer gives events their places, and knows up to where in the inputs a place comes.
type sequencer struct {
	inputs       []persistence.Input
	begin        int64         // the first place
	formerInputs sourceOffsets // how far topics were done, at least, that are no inputs any more

	mu      sync.Mutex
	next    int64
	pending []pendingEvent // with several inputs: of the places that are not passed, from first on
	done    []int64        // by input: the last offset that was passed, at least that before where it began
}

func newSequencer(inputs []persistence.Input) *sequencer {
	o := &sequencer{inputs: inputs, begin: inputs[0].Resume}
	if len(inputs) > 1 {
		o.begin, o.next = 1, 1
	}
	for _, in := range inputs {
		o.done = append(o.done, in.Resume-1)
	}
	return o
}

func (o *sequencer) multiInput() bool { return len(o.inputs) > 1 }

// index is an input's; -1: the topic is none.
func (o *sequencer) index(topic string) int {
	return slices.IndexFunc(o.inputs, func(in persistence.Input) bool { return in.Topic == topic })
}

// add gives the next event its place.
func (o *sequencer) add(event *kgo.Record) (position, inputOffset) {
	source := inputOffset{offset: event.Offset, epoch: event.LeaderEpoch}
	if !o.multiInput() {
		return position{offset: event.Offset, epoch: event.LeaderEpoch}, source
	}
	source.input = int32(o.index(event.Topic))
	o.mu.Lock()
	defer o.mu.Unlock()
	o.pending = append(o.pending, pendingEvent{source, event.Timestamp.UnixMilli()})
	o.next++
	return position{offset: o.next - 1}, source
}

// upTo returns the last event of each input up to a place, as far as there is one that was not passed, and all
// inputs' last offsets up to there. Each event's Timestamp is the highest of its input up to that event.
func (o *sequencer) upTo(partition int32, through position) (events []*kgo.Record, done []int64) {
	if !o.multiInput() {
		if through.offset < 0 {
			return nil, o.done
		}
		return []*kgo.Record{{Topic: o.inputs[0].Topic, Partition: partition, Offset: through.offset, LeaderEpoch: through.epoch, Timestamp: time.UnixMilli(through.streamTime)}}, []int64{through.offset}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	done = slices.Clone(o.done)
	last := make(map[int32]pendingEvent)
	for _, event := range o.pending[:o.count(through)] {
		event.timestamp = max(event.timestamp, last[event.input].timestamp)
		last[event.input], done[event.input] = event, event.offset
	}
	for _, i := range slices.Sorted(maps.Keys(last)) {
		events = append(events, &kgo.Record{Topic: o.inputs[i].Topic, Partition: partition, Offset: last[i].offset, LeaderEpoch: last[i].epoch, Timestamp: time.UnixMilli(last[i].timestamp)})
	}
	return events, done
}

// at returns the event of a place that is not passed.
func (o *sequencer) at(offset int64) inputOffset {
	if !o.multiInput() {
		return inputOffset{offset: offset}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.pending[offset-o.next+int64(len(o.pending))].inputOffset
}

// count is how many of out are up to a place.
func (o *sequencer) count(through position) int {
	first := o.next - int64(len(o.pending))
	return int(max(through.offset-first+1, 0))
}

// markCommitted forgets the events up to a place, which are committed.
func (o *sequencer) markCommitted(through position) {
	if !o.multiInput() {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	n := o.count(through)
	for _, event := range o.pending[:n] {
		o.done[event.input] = event.offset
	}
	if o.pending = o.pending[n:]; len(o.pending) == 0 {
		o.pending = nil
	}
}

// inferFormerInputs learns from the marks of two keys how far a topic was done that is no input any more. An event has one key: if
// both name it, one of them does because it was committed.
func (o *sequencer) inferFormerInputs(one, other sourceOffsets) {
	for _, at := range one {
		if offset, ok := other.get(at.topic); ok && offset == at.offset && o.index(at.topic) < 0 {
			o.formerInputs = o.formerInputs.with(at.topic, offset)
		}
	}
}

// sourceOffsets are how far a state has seen the events of further inputs. They are not changed once they are a key's. Those
// of topics that are no inputs any more stay, for the day when they are again. Others are forgotten once the committed
// offsets are as far: no such event comes again, and what is written says so of every key.
type sourceOffsets []topicOffset

type topicOffset struct {
	topic  string
	offset int64
}

func (m sourceOffsets) get(topic string) (offset int64, ok bool) {
	for _, at := range m {
		if at.topic == topic {
			return at.offset, true
		}
	}
	return 0, false
}

// sourcesHeader has them in a snapshot, as "TOPIC=OFFSET&...".
const sourcesHeader = "flow.sources"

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

// contains reports whether an event is a part of a key's state.
func (w *worker[S]) contains(e *entry[S], event inputOffset) bool {
	if event.input == 0 {
		return event.offset <= e.source
	}
	at, ok := w.secondary[e].get(w.sequencer.inputs[event.input].Topic)
	return ok && event.offset <= at
}

// advanceSource notes the last event that a key's state has seen.
func (w *worker[S]) advanceSource(e *entry[S], event inputOffset) {
	if event.input == 0 {
		e.source = event.offset
		return
	}
	w.setSecondary(e, w.secondary[e].with(w.sequencer.inputs[event.input].Topic, event.offset))
}

// sourceSum grows with each event that a key's state has seen.
func (w *worker[S]) sourceSum(e *entry[S]) int64 {
	n := e.source
	for _, m := range w.secondary[e] {
		n += m.offset
	}
	return n
}

func (w *worker[S]) setSecondary(e *entry[S], m sourceOffsets) {
	if len(m) > 0 {
		w.secondary[e] = m
	} else if len(w.secondary) > 0 {
		delete(w.secondary, e)
	}
}

// pruneSecondary drops those that the committed offsets have passed, whenever there are twice as many as last time.
func (w *worker[S]) pruneSecondary(done []int64) {
	if len(w.secondary) < 2*w.sizeAfterPrune+1000 {
		return
	}
	passed := sourceOffsets(nil).raisedTo(w.sequencer, done)
	maps.DeleteFunc(w.secondary, func(_ *entry[S], m sourceOffsets) bool { return m.coveredBy(passed) })
	w.sizeAfterPrune = len(w.secondary)
}

// isBlank reports whether nothing is known of a key.
func (w *worker[S]) isBlank(e *entry[S]) bool {
	return e.source < 0 && !e.exists() && len(w.secondary[e]) == 0
}

// pinnedByFormerInput reports whether a key is kept for good, though it is deleted: it has seen events of a topic that is no input now,
// and they may come again when it is one.
func (w *worker[S]) pinnedByFormerInput(e *entry[S]) bool {
	return slices.ContainsFunc(w.secondary[e], func(at topicOffset) bool {
		return w.sequencer.index(at.topic) < 0 && !sourceOffsets{at}.coveredBy(w.sequencer.formerInputs)
	})
}

// mayBeReplayed reports whether events that a state has seen may come again, where the inputs are done up to offsets.
func (w *worker[S]) mayBeReplayed(e *entry[S], done []int64) bool {
	if e.source > done[0] || w.pinnedByFormerInput(e) {
		return true
	}
	m := w.secondary[e]
	for i := 1; i < len(done) && len(m) > 0; i++ {
		if at, ok := m.get(w.sequencer.inputs[i].Topic); ok && at > done[i] {
			return true
		}
	}
	return false
}

// delete drops a key.
func (w *worker[S]) delete(key string) {
	if len(w.secondary) > 0 {
		delete(w.secondary, w.keys[key])
	}
	delete(w.keys, key)
}
