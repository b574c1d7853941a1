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

// place is where an event stands among those of its partition: its offset, or, with several inputs, a number in the
// order in which events were handed out. It is all that is kept of most events that were folded.
type place struct {
	offset int64
	epoch  int32
	// streamTime is the stream time before the event, or after it if the place is the inclusive end of a range
	// (driver.last, transaction.through). It is used with a single input; order.out has the times of several.
	streamTime int64
}

var nowhere = place{offset: math.MaxInt64}

func (p *place) lower(q place) {
	if q.offset < p.offset {
		*p = q
	}
}

// origin is an event's input, by its index, and its offset there.
type origin struct {
	offset int64
	epoch  int32
	input  int32
}

// pendingEvent is an event that the committed offset has not passed.
type pendingEvent struct {
	origin
	timestamp int64
}

// order gives events their places, and knows up to where in the inputs a place comes.
type order struct {
	inputs []persistence.Input
	begin  int64 // the first place
	gone   marks // how far topics were done, at least, that are no inputs any more

	mu   sync.Mutex
	next int64
	out  []pendingEvent // with several inputs: of the places that are not passed, from first on
	done []int64        // by input: the last offset that was passed, at least that before where it began
}

func newOrder(inputs []persistence.Input) *order {
	o := &order{inputs: inputs, begin: inputs[0].Resume}
	if len(inputs) > 1 {
		o.begin, o.next = 1, 1
	}
	for _, in := range inputs {
		o.done = append(o.done, in.Resume-1)
	}
	return o
}

func (o *order) several() bool { return len(o.inputs) > 1 }

// index is an input's; -1: the topic is none.
func (o *order) index(topic string) int {
	return slices.IndexFunc(o.inputs, func(in persistence.Input) bool { return in.Topic == topic })
}

// add gives the next event its place.
func (o *order) add(event *kgo.Record) (place, origin) {
	of := origin{offset: event.Offset, epoch: event.LeaderEpoch}
	if !o.several() {
		return place{offset: event.Offset, epoch: event.LeaderEpoch}, of
	}
	of.input = int32(o.index(event.Topic))
	o.mu.Lock()
	defer o.mu.Unlock()
	o.out = append(o.out, pendingEvent{of, event.Timestamp.UnixMilli()})
	o.next++
	return place{offset: o.next - 1}, of
}

// upTo returns the last event of each input up to a place, as far as there is one that was not passed, and all
// inputs' last offsets up to there. Each event's Timestamp is the highest of its input up to that event.
func (o *order) upTo(partition int32, through place) (events []*kgo.Record, done []int64) {
	if !o.several() {
		if through.offset < 0 {
			return nil, o.done
		}
		return []*kgo.Record{{Topic: o.inputs[0].Topic, Partition: partition, Offset: through.offset, LeaderEpoch: through.epoch, Timestamp: time.UnixMilli(through.streamTime)}}, []int64{through.offset}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	done = slices.Clone(o.done)
	last := make(map[int32]pendingEvent)
	for _, of := range o.out[:o.count(through)] {
		of.timestamp = max(of.timestamp, last[of.input].timestamp)
		last[of.input], done[of.input] = of, of.offset
	}
	for _, i := range slices.Sorted(maps.Keys(last)) {
		events = append(events, &kgo.Record{Topic: o.inputs[i].Topic, Partition: partition, Offset: last[i].offset, LeaderEpoch: last[i].epoch, Timestamp: time.UnixMilli(last[i].timestamp)})
	}
	return events, done
}

// at returns the event of a place that is not passed.
func (o *order) at(place int64) origin {
	if !o.several() {
		return origin{offset: place}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.out[place-o.next+int64(len(o.out))].origin
}

// count is how many of out are up to a place.
func (o *order) count(through place) int {
	first := o.next - int64(len(o.out))
	return int(max(through.offset-first+1, 0))
}

// pass forgets the events up to a place, which are committed.
func (o *order) pass(through place) {
	if !o.several() {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	n := o.count(through)
	for _, of := range o.out[:n] {
		o.done[of.input] = of.offset
	}
	if o.out = o.out[n:]; len(o.out) == 0 {
		o.out = nil
	}
}

// compare learns from the marks of two keys how far a topic was done that is no input any more. An event has one key: if
// both name it, one of them does because it was committed.
func (o *order) compare(one, other marks) {
	for _, at := range one {
		if offset, is := other.of(at.topic); is && offset == at.offset && o.index(at.topic) < 0 {
			o.gone = o.gone.with(at.topic, offset)
		}
	}
}

// marks are how far a state has seen the events of further inputs. They are not changed once they are a key's. Those
// of topics that are no inputs any more stay, for the day when they are again. Others are forgotten once the committed
// offsets are as far: no such event comes again, and what is written says so of every key.
type marks []mark

type mark struct {
	topic  string
	offset int64
}

func (m marks) of(topic string) (offset int64, is bool) {
	for _, at := range m {
		if at.topic == topic {
			return at.offset, true
		}
	}
	return 0, false
}

// sourcesHeader has them in a snapshot, as "TOPIC=OFFSET&...".
const sourcesHeader = "flow.sources"

func (m marks) with(topic string, offset int64) marks {
	i := slices.IndexFunc(m, func(at mark) bool { return at.topic == topic })
	switch {
	case i < 0:
		return append(slices.Clip(m), mark{topic, offset})
	case m[i].offset >= offset:
		return m
	}
	m = slices.Clone(m)
	m[i].offset = offset
	return m
}

// upTo raises the marks to where inputs are done.
func (m marks) upTo(o *order, done []int64) marks {
	for i, at := range done[1:] {
		if at >= 0 {
			m = m.with(o.inputs[i+1].Topic, at)
		}
	}
	return m
}

// within reports whether others are as far in all of them.
func (m marks) within(others marks) bool {
	for _, own := range m {
		if at, is := others.of(own.topic); !is || at < own.offset {
			return false
		}
	}
	return true
}

func (m marks) header() kgo.RecordHeader {
	v := make(url.Values, len(m))
	for _, at := range m {
		v.Set(at.topic, strconv.FormatInt(at.offset, 10))
	}
	return kgo.RecordHeader{Key: sourcesHeader, Value: []byte(v.Encode())}
}

// marksOf reads a snapshot's.
func marksOf(s persistence.Snapshot) (m marks, err error) {
	for _, h := range s.Headers {
		if h.Key != sourcesHeader {
			continue
		}
		offsets, err := parseNumbers(string(h.Value))
		if err != nil {
			return nil, fmt.Errorf("flow: snapshot %d, key %q: header %s %q: %w", s.LogOffset, s.Key, sourcesHeader, h.Value, err)
		}
		for topic, offset := range offsets {
			m = append(m, mark{topic, offset})
		}
		return m, nil
	}
	return nil, nil
}

// contains reports whether an event is a part of a key's state.
func (w *worker[S]) contains(e *entry[S], of origin) bool {
	if of.input == 0 {
		return of.offset <= e.source
	}
	at, is := w.further[e].of(w.order.inputs[of.input].Topic)
	return is && of.offset <= at
}

// saw notes the last event that a key's state has seen.
func (w *worker[S]) saw(e *entry[S], of origin) {
	if of.input == 0 {
		e.source = of.offset
		return
	}
	w.mark(e, w.further[e].with(w.order.inputs[of.input].Topic, of.offset))
}

// seen grows with each event that a key's state has seen.
func (w *worker[S]) seen(e *entry[S]) int64 {
	n := e.source
	for _, m := range w.further[e] {
		n += m.offset
	}
	return n
}

func (w *worker[S]) mark(e *entry[S], m marks) {
	if len(m) > 0 {
		w.further[e] = m
	} else if len(w.further) > 0 {
		delete(w.further, e)
	}
}

// forgetMarks drops those that the committed offsets have passed, whenever there are twice as many as last time.
func (w *worker[S]) forgetMarks(done []int64) {
	if len(w.further) < 2*w.marked+1000 {
		return
	}
	passed := marks(nil).upTo(w.order, done)
	maps.DeleteFunc(w.further, func(_ *entry[S], m marks) bool { return m.within(passed) })
	w.marked = len(w.further)
}

// isBlank reports whether nothing is known of a key.
func (w *worker[S]) isBlank(e *entry[S]) bool {
	return e.source < 0 && !e.exists() && len(w.further[e]) == 0
}

// lasts reports whether a key is kept for good, though it is deleted: it has seen events of a topic that is no input now,
// and they may come again when it is one.
func (w *worker[S]) lasts(e *entry[S]) bool {
	return slices.ContainsFunc(w.further[e], func(at mark) bool {
		return w.order.index(at.topic) < 0 && !marks{at}.within(w.order.gone)
	})
}

// comesAgain reports whether events that a state has seen may come again, where the inputs are done up to offsets.
func (w *worker[S]) comesAgain(e *entry[S], done []int64) bool {
	if e.source > done[0] || w.lasts(e) {
		return true
	}
	m := w.further[e]
	for i := 1; i < len(done) && len(m) > 0; i++ {
		if at, is := m.of(w.order.inputs[i].Topic); is && at > done[i] {
			return true
		}
	}
	return false
}

// forget drops a key.
func (w *worker[S]) forget(key string) {
	if len(w.further) > 0 {
		delete(w.further, w.keys[key])
	}
	delete(w.keys, key)
}
