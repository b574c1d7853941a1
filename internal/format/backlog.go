package format

import (
	"cmp"
	"fmt"
	"strings"
)

// FlowOriginal marks a copy that fencectl redrive has appended to a service's input. It holds an Original.
const FlowOriginal = "flow.original"

// Original returns the value of FlowOriginal. The offset is -1 if it is unknown.
func Original(topic string, partition int32, offset int64) []byte {
	return fmt.Appendf(nil, "%s,%d,%d", topic, partition, offset)
}

func ParseOriginal(value []byte) (topic string, partition int32, offset int64) {
	topic, rest, _ := strings.Cut(string(value), ",")
	partitionText, offsetText, _ := strings.Cut(rest, ",")
	return topic, int32(parseOffset([]byte(partitionText))), parseOffset([]byte(offsetText))
}

// Backlog is the range of offsets that an input partition already had when a service began to read it, or began again, as in a
// rebuild. A copy in that range makes up for a failure in some earlier reading, so this reading needs only the original.
type Backlog struct {
	From, End int64
	// RebuiltAt is when a rebuild began, or a reading after an offset reset that retries failed events too. It is in milliseconds
	// since 1970, and 0 for any other reading.
	RebuiltAt int64
	// MaySkipBelow limits the promise of RebuiltAt. After a reset, the service skips an event below this offset if a state contains
	// a later event. It is 0 unless it is above From.
	MaySkipBelow int64
	// BeganAt is when a reading without RebuiltAt began, if it processes each event of the range. Once that reading skips a copy,
	// an earlier reading has evidently failed, and the time moves to RebuiltAt.
	BeganAt int64
}

// Began returns when the reading began, or 0 if it may not process the events of the range.
func (b Backlog) Began() int64 { return cmp.Or(b.RebuiltAt, b.BeganAt) }

// Retries reports whether the reading is certain to process an offset, provided that the log has it.
func (b Backlog) Retries(offset int64) bool {
	return b.Began() > 0 && max(b.From, b.MaySkipBelow) <= offset && offset < b.End
}

// SkipsCopy reports whether the reading skips the copy at an offset, provided that the original exists. The service and fencectl
// redrive must agree on this. origin is the backlog of the original's input.
func (b Backlog) SkipsCopy(offset int64, origin Backlog, originalOffset int64) bool {
	return b.Began() == origin.Began() && b.Retries(offset) && origin.Retries(originalOffset)
}

// IsRebuild reports whether the service processes the events of the range again.
func (b Backlog) IsRebuild() bool { return b.RebuiltAt > 0 && b.From < b.End }

// MayContain reports whether an offset, which may be Unknown, can be in the range.
func (b Backlog) MayContain(offset int64) bool {
	if offset == Unknown {
		return b.From < b.End
	}
	return b.From <= offset && offset < b.End
}

func (b Backlog) String() string {
	switch {
	case b.BeganAt > 0: // a reader that does not know this form reads only the range
		return fmt.Sprintf("%d-%d,0,0,%d", b.From, b.End, b.BeganAt)
	case !b.IsRebuild():
		return fmt.Sprintf("%d-%d", b.From, b.End)
	case b.MaySkipBelow == 0:
		return fmt.Sprintf("%d-%d,%d", b.From, b.End, b.RebuiltAt)
	}
	// A reader that does not know this form finds no valid time in it, and so does not take it for a complete rebuild.
	return fmt.Sprintf("%d-%d,%d,%d", b.From, b.End, b.RebuiltAt, b.MaySkipBelow)
}

func parseBacklog(text string) Backlog {
	offsets, rest, _ := strings.Cut(text, ",")
	rebuiltAt, rest, _ := strings.Cut(rest, ",")
	maySkipBelow, beganAt, _ := strings.Cut(rest, ",")
	from, end, _ := strings.Cut(offsets, "-")
	b := Backlog{From: parseOffset([]byte(from)), End: parseOffset([]byte(end))}
	b.RebuiltAt = max(parseOffset([]byte(rebuiltAt)), 0)
	b.MaySkipBelow = max(parseOffset([]byte(maySkipBelow)), 0)
	b.BeganAt = max(parseOffset([]byte(beganAt)), 0)
	if b.From < 0 || b.End <= b.From {
		return Backlog{}
	}
	return b
}
