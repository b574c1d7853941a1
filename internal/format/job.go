package format

import (
	"encoding/binary"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Headers of a job's dead letters and late records; see docs/internals/format.md.
const (
	// StreamStep is the consumer group of the step that wrote the record, which is JOB.STEP.
	StreamStep = "stream.step"
	// StreamConsumers lists the outputs and links that have missed the event or result, separated by commas.
	// Each is a topic, or ComputedOutputPrefix followed by the name of a ToTopics.
	StreamConsumers = "stream.consumers"
	// StreamReaders lists the consumer groups of the steps that read the original topic and have missed the event,
	// separated by commas.
	StreamReaders = "stream.readers"
	// StreamResult marks a record that holds a step's result instead of its input, and has what the step needs to
	// decode it. It is empty if the result could not be encoded, so that it cannot be replayed.
	StreamResult = "stream.result"
	// StreamRedrive marks a record that was written to a source or link again, and has the value of its StreamReaders.
	// The steps of all jobs skip it, unless it lists them.
	StreamRedrive = "stream.redrive"
	// StreamTimestamp is the original timestamp of a source's record in the RedriveTopic, in decimal Unix milliseconds.
	StreamTimestamp = "stream.timestamp"
	// StreamLetter identifies the dead letter or late record that a record of the RedriveTopic stems from. With StreamReaders
	// instead of StreamConsumers, that record is only the receipt for a replay to another topic.
	StreamLetter = "stream.letter"
	// StreamNoReplay marks a record that must not be replayed, and has the reason.
	StreamNoReplay = "stream.no-replay"
	// StreamMissedWindows marks an event that only some of its sliding windows have taken. It has the first and the last end of the
	// windows that the event has missed, as FIRST,LAST in decimal Unix milliseconds. In a link, it says that the sender has reported those.
	StreamMissedWindows = "stream.missed-windows"
)

// The values of StreamNoReplay.
const (
	NoReplayOfRow     = "row"     // it is from a table's topic
	NoReplayOfCounted = "counted" // those of its windows that were open have taken it
)

// StreamSequence is a header in the links from a fold to a Latest, also through lookups. It identifies the fold's key, whose results
// replace each other in their order. It is empty for other events in such a step.
const StreamSequence = "stream.sequence"

// RedriveTopic returns the topic from which a job passes records with the header StreamConsumers to those consumers.
func RedriveTopic(job string) string { return job + ".redrive" }

// StreamShift is a header that is read but no longer written. In a link that leads to a join, it holds the milliseconds by which
// the sender has moved the event's time forward.
const StreamShift = "stream.shift"

// FlowEventTime has the event time of a late record, or of a dead letter without an offset, in Unix milliseconds.
const FlowEventTime = "flow.event-time"

// IsJobHeader reports whether a job adds a header of this name to dead letters, late records or their replays.
func IsJobHeader(name string) bool {
	switch name {
	case StreamStep, StreamConsumers, StreamReaders, StreamResult, StreamRedrive, StreamTimestamp, StreamLetter, StreamNoReplay,
		StreamMissedWindows, FlowEventTime:
		return true
	}
	return false
}

// IsForOtherSteps reports whether a record was replayed, but not for the step with the given group.
func IsForOtherSteps(r *kgo.Record, group string) bool {
	readers := LastHeader(r.Headers, StreamRedrive)
	return readers != nil && !slices.Contains(strings.Split(string(readers), ","), group)
}

// redrivenOrderTag starts the FlowOrder of an event from the RedriveTopic, and sorts it after the other events of its time.
const redrivenOrderTag = 0xfe

// RedrivenOrder returns the FlowOrder for one of the events that stem from an offset of the RedriveTopic.
func RedrivenOrder(offset int64, index int) []byte {
	order := binary.BigEndian.AppendUint64([]byte{redrivenOrderTag}, uint64(offset))
	return binary.BigEndian.AppendUint32(order, uint32(index))
}

// RedrivenOffset returns the offset in a result of RedrivenOrder, or Unknown for another order.
func RedrivenOffset(order []byte) int64 {
	if len(order) != 1+8+4 || order[0] != redrivenOrderTag {
		return Unknown
	}
	return int64(binary.BigEndian.Uint64(order[1:]))
}

// RedriveReader is the name of the step that processes the RedriveTopic.
const RedriveReader = "redrive.reader"

// ComputedOutputPrefix begins the consumer of a ToTopics in StreamConsumers. No topic's name can contain it.
const ComputedOutputPrefix = "ToTopics:"

// IsUsedPartition reports whether a step has used a partition: a member or fencectl repartition has committed for it, or the step's own
// topics have had a record in it. highestEnd is the highest of their end offsets.
func IsUsedPartition(commitMetadata string, highestEnd int64) bool {
	_, byLibrary := ParseMetadata(commitMetadata)
	return byLibrary || highestEnd > 0
}
