package keystate

import (
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/state/consumer"
)

// Position orders the events of a partition. With one input, Offset is the Kafka offset. With
// several or with a ledger, it is a sequence number in dispatch order, valid for one ownership. For most folded
// events, only the position is retained.
type Position struct {
	Offset int64
	Epoch  int32
	// StreamTime is the stream time before the event, or after it if the position is the inclusive end
	// of a range. With several inputs, the dispatcher's sequencer has the times instead.
	StreamTime int64
}

// NoPosition means "no event", and sorts after every position.
var NoPosition = Position{Offset: math.MaxInt64}

// LowerTo sets p to q if q is earlier.
func (p *Position) LowerTo(q Position) {
	if q.Offset < p.Offset {
		*p = q
	}
}

// InputOffset locates an event in Kafka: its offset, its leader epoch, and the index of its input,
// where 0 is the primary input.
type InputOffset struct {
	Offset int64
	Epoch  int32
	Input  int32
}

// Inputs describes the inputs of one ownership. It does not change after the recovery.
type Inputs struct {
	All    []consumer.Input
	Former SourceOffsets // lower bounds on the committed offsets of topics that are no longer inputs

	// HasLedger is that of call.Spec. Keys then keep the source offsets that they have from before, and get no new ones.
	HasLedger bool
}

// FirstPosition returns the position of the ownership's first event.
func (s *Inputs) FirstPosition() int64 {
	if s.CountsPositions() {
		return 1
	}
	return s.All[0].Resume
}

// ResumedAfter returns the offset of each input's last committed event at the takeover.
func (s *Inputs) ResumedAfter() (lastCommittedOffsets []int64) {
	for _, in := range s.All {
		lastCommittedOffsets = append(lastCommittedOffsets, in.Resume-1)
	}
	return lastCommittedOffsets
}

func (s *Inputs) MultiInput() bool { return len(s.All) > 1 }

// CountsPositions reports whether positions are sequence numbers instead of offsets.
func (s *Inputs) CountsPositions() bool { return s.MultiInput() || s.HasLedger }

// Index returns the index of a topic among the inputs, or -1.
func (s *Inputs) Index(topic string) int {
	return slices.IndexFunc(s.All, func(in consumer.Input) bool { return in.Topic == topic })
}

// SourceOf returns the input and offset of a record.
func (s *Inputs) SourceOf(record *kgo.Record) InputOffset {
	source := InputOffset{Offset: record.Offset, Epoch: record.LeaderEpoch}
	if s.MultiInput() {
		source.Input = int32(s.Index(record.Topic))
	}
	return source
}

// inferFormerInputs updates Former from the source offsets of two different keys. An event has
// only one key, so if both have the same offset for a topic, at least one of them got it from the
// committed offset.
func (s *Inputs) inferFormerInputs(one, other SourceOffsets) {
	for _, at := range one {
		offset, ok := other.get(at.topic)
		isShared := ok && offset == at.offset
		if isShared && s.isFormer(at.topic) {
			s.Former = s.Former.With(at.topic, offset)
		}
	}
}

// isFormer reports whether the topic of a source offset is no longer an input.
func (s *Inputs) isFormer(topic string) bool { return s.Index(topic) < 0 }
