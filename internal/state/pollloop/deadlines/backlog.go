package deadlines

import (
	"slices"
	"time"
)

const (
	// WindowRecords is the number of records after which the time of a backlog advances.
	WindowRecords = 10_000
	// maxLag is how far that time stays behind the median timestamp of a window, at most.
	maxLag = time.Hour
	// sampleInterval is the distance of the records from which the median is taken.
	sampleInterval = 100
)

// BacklogClock says which time a backlog has safely reached, although some producers' clocks are wrong.
//
// A key's own records expire its values. The values of idle keys could wait for the end of the backlog, but would fill the memory. So they
// expire at the lowest timestamp of a whole window of earlier records: one right clock among those keeps that time from being early.
// One slow clock could hold the time back for ever, so it also follows the median at a distance.
type BacklogClock struct {
	inputs  []inputClock
	records int     // in this window
	sample  []int64 // of their timestamps
}

// Each input has its own time, because one record from a fast clock holds up the rest of its input in the merge.
type inputClock struct {
	reached int64
	lowest  int64 // among the records since reached was set
	records int
}

func NewBacklogClock(inputs int) *BacklogClock {
	return &BacklogClock{inputs: make([]inputClock, inputs)}
}

// Add takes the next record. At the end of a window, it returns the time that the backlog has reached, and otherwise 0.
// isCaughtUp reports whether an input has no more records.
func (c *BacklogClock) Add(input int, timestamp int64, isCaughtUp func(input int) bool) (reached int64) {
	in := &c.inputs[input]
	if in.records == 0 || timestamp < in.lowest {
		in.lowest = timestamp
	}
	in.records++

	c.records++
	if c.records%sampleInterval == 0 {
		c.sample = append(c.sample, timestamp)
	}
	if c.records < WindowRecords {
		return 0
	}
	return c.endWindow(isCaughtUp)
}

func (c *BacklogClock) endWindow(isCaughtUp func(input int) bool) int64 {
	lowest := int64(Never)
	for i := range c.inputs {
		in := &c.inputs[i]
		if in.records > 1 { // a single record may be the one with the fast clock
			*in = inputClock{reached: in.lowest}
		} else if isCaughtUp(i) {
			continue
		}
		lowest = min(lowest, in.reached)
	}

	slices.Sort(c.sample)
	median := c.sample[len(c.sample)/2]
	c.sample = c.sample[:0]
	c.records = 0
	return max(lowest, median-maxLag.Milliseconds())
}
