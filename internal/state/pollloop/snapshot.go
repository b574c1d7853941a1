package pollloop

import (
	"bytes"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/keyorder"
)

// primaryInput is the index of the primary input among an ownership's inputs.
const primaryInput = 0

// Snapshot has those fields of persistence.Snapshot that concern source offsets. A source offset is that of the newest
// event of an input that the state contains. The primary input's is in SourceOffset, and those of the secondary inputs
// are in the header format.FlowSources.
type Snapshot struct {
	Key, Value   []byte
	SourceOffset int64
	Headers      []kgo.RecordHeader
	Origin
}

// Origin is the event and the read that a snapshot derives from. It is zero for a struct literal.
type Origin struct {
	Topic    string           // the event's topic; empty if unknown
	polledBy *Tracker         // nil if the event was not polled
	sources  *[]byte          // the FlowSources header that Update has set, in case Headers is replaced; may be nil
	read     *keyorder.Read   // the call of Recover; may be nil
	callRead *stateRead       // replaces read under Process
	event    *consumer.Polled // the event's context; nil unless Recover or Process is used
	ownKey   bool             // the snapshot's key is that of event
	updated  bool             // it derives from a read through Update
}

// SetEvent records that event, which may be nil, has changed key. It returns the source offset.
func (o *Origin) SetEvent(event *kgo.Record, key []byte) int64 {
	if event == nil {
		return offsets.NoPosition
	}

	o.Topic = event.Topic
	o.polledBy = TrackerOf(event.Context)
	if o.polledBy != nil && (o.polledBy.IsProcessing() || o.polledBy.cache.Used()) {
		o.event = o.polledBy.Outstanding.From(event.Context)
		o.ownKey = bytes.Equal(key, event.Key)
	}
	return event.Offset
}

// IsForeign reports whether there is an event, and t has not polled it.
func (o *Origin) IsForeign(t *Tracker) bool { return o.Topic != "" && o.polledBy != t }

// Contains implements persistence.Snapshot.Contains.
func (s *Snapshot) Contains(event *kgo.Record) bool {
	t := TrackerOf(event.Context)
	if t != nil && s.read != nil {
		t.meet(event.Context, s, true)
	}

	// An event that was not polled counts as one of the primary input.
	isPrimary := t == nil || event.Topic == t.own.Inputs.Primary.Topic.Name
	bySource := event.Offset <= s.sourceOf(event.Topic, isPrimary)
	if call := CallOf(event.Context); call != nil {
		return call.contains(s, bySource)
	}
	return bySource
}

// Update implements persistence.Snapshot.Update, in place.
func (s *Snapshot) Update(event *kgo.Record, value []byte) {
	if s.isZero() {
		// The zero value is a new key, which does not contain the event at offset 0.
		s.SourceOffset = offsets.NoPosition
		if event != nil {
			s.Key = event.Key
		}
	}

	next := Origin{read: s.read, callRead: s.callRead, updated: s.read != nil || s.callRead != nil}
	source := next.SetEvent(event, s.Key)
	if s.read != nil && next.polledBy != nil {
		next.polledBy.meet(event.Context, s, false)
	}

	var sources []byte // the next value of the FlowSources header
	if t := next.polledBy; t != nil && len(t.own.Inputs.All) > 1 {
		source, sources = sourcesAfter(event, t.own.Inputs)
		next.Topic = t.own.Inputs.Primary.Topic.Name // the topic that source refers to
	}
	mayHaveSources := s.sources != nil || len(s.Headers) > 0
	if mayHaveSources || sources != nil {
		s.restoreSources()
		sources = format.MergeSources(sources, s.Headers)
	}

	s.Value = value
	s.SourceOffset = max(source, s.SourceOffset)
	s.Origin = next
	s.Headers = nil
	if sources != nil {
		s.Headers = []kgo.RecordHeader{{Key: format.FlowSources, Value: sources}}
		s.sources = new(sources)
	}
}

// sourcesAfter returns the source offsets that any key has at least, once event is applied to it. Those of the secondary
// inputs are the value of a FlowSources header.
func sourcesAfter(event *kgo.Record, inputs *consumer.Inputs) (primary int64, secondary []byte) {
	for _, in := range inputs.All {
		// Every key contains the events below the committable offsets, even if its tombstone was forgotten.
		offset := in.Offsets.Committable().Offset - 1
		if in.Topic.Name == event.Topic {
			offset = max(offset, event.Offset)
		}

		if in == inputs.Primary {
			primary = offset
		} else {
			secondary = format.AppendSource(secondary, in.Topic.Name, offset)
		}
	}
	return primary, secondary
}

// sourceOf returns the source offset of an input, or a negative number if there is none.
func (s *Snapshot) sourceOf(topic string, isPrimary bool) int64 {
	switch {
	case !isPrimary:
		restored := *s
		restored.restoreSources()
		return format.SourceOf(restored.Headers, topic)
	case s.isZero():
		return offsets.NoPosition
	}
	return s.SourceOffset
}

// omitsEvent reports whether s is a struct literal or a changed result of Recover. The results of NewSnapshot and Update name an
// event, or say that there is none.
func (s *Snapshot) omitsEvent() bool {
	if s.callRead != nil {
		return !s.updated
	}
	return s.Topic == "" && s.SourceOffset >= 0
}

// isZero reports whether s describes no key, like the result of a failed map lookup.
func (s *Snapshot) isZero() bool { return s.Key == nil && s.Value == nil && s.SourceOffset == 0 }

// mayNeedRestore reports whether restoreSources could change a snapshot with that many headers.
func (o *Origin) mayNeedRestore(headers int) bool { return o.sources != nil || headers > 1 }

// restoreSources gives s a single header with the source offsets of secondary inputs, which includes those
// that Update has set. It does not modify the elements of s.Headers, and reports whether s has changed.
func (s *Snapshot) restoreSources() (changed bool) {
	var atLeast []byte
	if s.sources != nil {
		atLeast = *s.sources
	}
	s.Headers, changed = format.RaiseSources(s.Headers, atLeast)
	return changed
}

// raiseSources raises the source offsets of s to at least those of floor, and reports whether s has changed.
func (s *Snapshot) raiseSources(floor *Snapshot) (changed bool) {
	return s.raiseSourcesTo(floor.SourceOffset, format.MergeSources(nil, floor.Headers))
}

// raiseSourcesTo is like raiseSources. secondary is the value of a FlowSources header.
func (s *Snapshot) raiseSourcesTo(primary int64, secondary []byte) (changed bool) {
	s.Headers, changed = format.RaiseSources(s.Headers, secondary)
	if primary > max(s.SourceOffset, offsets.NoPosition) {
		s.SourceOffset = primary
		changed = true
	}
	return changed
}

// followsRead reports whether a change is known to keep its key's source offsets from going back: the key has not
// been written since its read, which had no offsets of secondary inputs, and no higher offset than s.
func (s *Snapshot) followsRead(change *keyorder.Change) bool {
	return change.Unchanged && change.Basis.Sources == nil && change.Basis.Source <= s.SourceOffset
}

// containsEventOf reports whether s already contains the event behind next. event is nil if it was not polled.
func (s *Snapshot) containsEventOf(next *Snapshot, event *keyorder.Record) bool {
	if event != nil {
		return event.Offset <= s.sourceOf(event.Topic, event.Input == primaryInput)
	}
	return next.SourceOffset >= 0 && next.SourceOffset <= s.SourceOffset
}
