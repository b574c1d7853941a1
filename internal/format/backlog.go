package format

import (
	"fmt"
	"strings"
)

// FlowOriginal marks a copy that fencectl redrive has appended to the topic of the original record. It holds an Original.
const FlowOriginal = "flow.original"

// Original returns the value of FlowOriginal. The offset is -1 if it is unknown.
func Original(topic string, partition int32, offset int64) []byte {
	return fmt.Appendf(nil, "%s,%d,%d", topic, partition, offset)
}

// Backlog is the range of offsets that an input partition already had when a service began to read it, or began again, as in a
// rebuild. A copy in that range makes up for a failure in some earlier reading, so this reading needs only the original.
type Backlog struct{ From, End int64 }

func (b Backlog) String() string { return fmt.Sprintf("%d-%d", b.From, b.End) }

func parseBacklog(text string) Backlog {
	from, end, _ := strings.Cut(text, "-")
	b := Backlog{parseOffset([]byte(from)), parseOffset([]byte(end))}
	if b.From < 0 || b.End <= b.From {
		return Backlog{}
	}
	return b
}

// MayInclude reports whether the service may read the original of a copy in the backlog of the given partition.
func (b Backlog) MayInclude(original []byte, topic string, partition int32) bool {
	place, isSameTopic := strings.CutPrefix(string(original), topic+",")
	if !isSameTopic {
		return false // an upstream service has passed the header on
	}

	number, isSamePartition := strings.CutPrefix(place, fmt.Sprint(partition, ","))
	offset := parseOffset([]byte(number))
	return !isSamePartition || offset == Unknown || offset >= b.From
}
