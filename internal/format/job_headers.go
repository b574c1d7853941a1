package format

// FlowEventTime holds the event time of a late record, or of a dead letter without an offset, in Unix milliseconds.
const FlowEventTime = "flow.event-time"

// IsJobHeader reports whether a job adds a header of this name to dead letters, late records or their replays.
func IsJobHeader(name string) bool {
	switch name {
	case StreamStep, StreamConsumers, StreamReaders, StreamResult, StreamRedrive, "stream.timestamp", FlowEventTime:
		return true
	}
	return false
}
