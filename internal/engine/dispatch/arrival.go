package dispatch

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/engine/owned"
)

// This file gives events their time of arrival; see call.EventSettings.HasArrivalTime. That is usually the present. But after a gap
// between two owners, the present time of the first record would fire all deadlines of the gap, also those that the following
// records have met. So until an input has caught up, its records keep their timestamps.

// arrivalTolerance is how far a record's timestamp may be behind its input, and still say when it was written, in milliseconds.
const arrivalTolerance = 60_000

// arrivalInBacklog returns the time of a record that may have been written during a gap. All values are milliseconds. A record without a
// plausible timestamp gets the time of a clock that has stood still in the gap, so it affects no other key's deadline.
func arrivalInBacklog(timestamp, inputTime, now, gap int64) int64 {
	isPlausible := timestamp >= inputTime-arrivalTolerance && timestamp <= now
	if !isPlausible {
		timestamp = now - gap
	}
	return max(timestamp, inputTime)
}

// laggingInput is an input that has not caught up since the takeover.
type laggingInput struct {
	input int
	topic string
	gap   int64 // how far its time was behind the clock at the takeover, in milliseconds

	// isProcessed is the last result of owned.Partition.NoteEnd, or nil. Another goroutine sets it while Dispatcher.isChecking is true.
	isProcessed func() bool
}

// findLaggingInputs returns the inputs that have had an earlier owner. Any other has no deadline that its records could have met.
func (d *Dispatcher) findLaggingInputs(now time.Time) (lagging []*laggingInput) {
	for i, in := range d.Inputs.All {
		if at := d.clock.Time(i); at > 0 {
			lagging = append(lagging, &laggingInput{input: i, topic: in.Topic, gap: max(now.UnixMilli()-at, 0)})
		}
	}
	return lagging
}

// hasCaughtUp reports whether the input is processed up to the end that the last check has found.
func (b *laggingInput) hasCaughtUp() bool { return b.isProcessed != nil && b.isProcessed() }

func (b *laggingInput) noteEnd(ctx context.Context, p owned.Partition) {
	b.isProcessed, _ = p.NoteEnd(ctx, b.topic) // after an error, the next check asks again
}

// arrivalOf returns the time of a record, for which Spec.Timestamp has read the clock.
func (d *Dispatcher) arrivalOf(input int, timestamp time.Time, read int64) int64 {
	// A time in the future would stay, so a clock that steps forward counts only once it has kept that step.
	earliest, _ := d.Machine.Bounds(d.Machine.Now())
	now := min(read, earliest.UnixMilli())

	for _, b := range d.lagging {
		if b.input == input {
			return arrivalInBacklog(timestamp.UnixMilli(), d.clock.Time(input), now, b.gap)
		}
	}
	return now
}
