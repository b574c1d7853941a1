package format

// BoundedRun is one partition's part of a bounded run.
type BoundedRun struct {
	Ends   []InputEnd // of the primary input, and then in the order of Metadata.Secondary
	Newest int64      // the highest event time so far, in milliseconds since 1970; 0 if there is none
	Stage  BoundedStage
}

// InputEnd is where a bounded run stops reading an input.
type InputEnd struct {
	Offset int64 // the first offset that is not processed; Unknown for a link that has not ended
	Link   bool  // the input's senders announce the end, which is otherwise captured
}

// BoundedStage is how far a partition has come in a bounded run.
type BoundedStage int

const (
	Running  BoundedStage = iota
	Finished              // the partition will emit nothing more
	Complete              // only in partition 0: all partitions have finished, and the links have been told
)

// boundedSentinel is to a bounded run what the sentinel of a snapshot format is to that format.
const boundedSentinel = "(bounded run: upgrade the library)"

// EndOf returns the end of an input in the bounded run of m, and whether the run has that input. primary is the name of
// the primary input.
func (m Metadata) EndOf(topic, primary string) (InputEnd, bool) {
	for i, name := range append([]string{primary}, m.Secondary...) {
		if name == topic && m.Bounded != nil && i < len(m.Bounded.Ends) {
			return m.Bounded.Ends[i], true
		}
	}
	return InputEnd{}, false
}
