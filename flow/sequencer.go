package flow

import (
	"maps"
	"math"
	"slices"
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
