package dispatch

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
)

// jumps applies timing.Wait.FiltersJumps. Under a wait that ends on the wall clock, it treats an event from a slightly fast clock as a jump
// once its time has come, because no result may need a further event there. Otherwise it has no inputs.
//
// A jump is ignored only until the backlog is processed. The wall clock had passed a jump when it was read, so the punctual events
// before its time are in the log. Once the input is processed up to the end that it had then, the jump counts, as it would have in
// live traffic.
type jumps struct {
	clock   *inputTimes
	inputs  []inputJumps
	filters bool // timing.Wait.FiltersJumps
}

// inputJumps is the state of one input. Times are Unix milliseconds.
type inputJumps struct {
	filter  watermark.JumpFilter
	highest int64      // of the events that were not from the future
	ahead   int64      // the highest of the events that were less than maxAwaitedLead in the future
	trusted int64      // the time of the last check that has passed
	events  int64      // how many the filter has seen
	check   *jumpCheck // nil unless one is in flight
}

// maxAwaitedLead keeps one event from the far future from hiding those whose time comes soon.
const maxAwaitedLead = time.Minute

// jumpCheck waits until an input is processed up to an end of its log.
type jumpCheck struct {
	topic           string
	highest, events int64 // those of the input before that end was looked up

	// isProcessed is the result of partitionapi.Partition.NoteEnd, or nil after an error. Another goroutine sets it while
	// Dispatcher.isChecking is true.
	isProcessed func() bool
}

// resumeJumps continues with the jumps that the previous owner has committed.
func resumeJumps(policy *timing.Policy, clock *inputTimes, now time.Time) jumps {
	j := jumps{clock: clock, filters: policy.FiltersJumps()}
	if policy.EndsOnWallClock() {
		j.inputs = make([]inputJumps, len(clock.inputs))
	}
	for i := range clock.inputs {
		if j.filters {
			j.inputs = append(j.inputs, inputJumps{filter: watermark.NewJumpFilter(policy.Wait(), now), highest: clock.partition.Metadata().Jump(i)})
		} else { // otherwise each commit would repeat a jump from before the setting was removed
			clock.partition.Metadata().SetJump(i, 0)
		}
	}

	j.saveToMetadata()
	return j
}

// saveToMetadata stores the jumps in later commits. It must precede the offer of new records.
func (j *jumps) saveToMetadata() {
	for i := range j.inputs {
		j.clock.partition.Metadata().SetJump(i, j.inputs[i].highest)
	}
}

// credibleTime returns the time up to which an event may advance its input. After a sudden jump in event time,
// the result stays below eventTime, so that the jump does not close windows early. The highest time is
// remembered for finishChecks to apply later. A time in the future is returned unchanged, because
// watermark.Clock handles it.
func (j *jumps) credibleTime(input int, eventTime int64, wall time.Time) int64 {
	if j.inputs == nil {
		return eventTime
	}

	in := &j.inputs[input]
	isFuture := watermark.IsFuture(eventTime, wall.UnixMilli())
	if !j.filters && isFuture && eventTime < wall.Add(maxAwaitedLead).UnixMilli() {
		in.ahead = max(in.ahead, eventTime)
	}
	if isFuture {
		return eventTime
	}

	in.events++
	if !j.filters {
		return eventTime
	}
	j.clock.RaiseNewestEvent(eventTime)
	in.highest = max(in.highest, eventTime)

	// finishChecks does not raise an input that has had events during the check, so the trusted time can be ahead of the clock.
	return in.filter.Next(max(j.clock.Time(input), in.trusted), eventTime, wall)
}

// beginChecks returns a new check for each input that has had an event ahead of its time, which was ignored as a sudden jump.
// The caller looks up the end of the log for each check.
func (j *jumps) beginChecks(wall time.Time) (checks []*jumpCheck) {
	for i := range j.inputs {
		in := &j.inputs[i]
		if in.ahead <= wall.UnixMilli() {
			in.highest = max(in.highest, in.ahead)
		}
		if in.check == nil && in.highest > j.clock.Time(i) {
			in.check = &jumpCheck{topic: j.clock.inputs[i].Topic, highest: in.highest, events: in.events}
			checks = append(checks, in.check)
		}
	}
	return checks
}

// finishChecks accepts an ignored jump in event time once the input is processed up to the log end that was
// looked up after the jump. No punctual event from before the jump can then be unread. It reports whether it
// has advanced an input's time.
func (j *jumps) finishChecks() (advanced bool) {
	for i := range j.inputs {
		in := &j.inputs[i]
		check := in.check
		if check == nil || check.isProcessed == nil { // after a failed look-up, beginChecks starts another
			in.check = nil
			continue
		}
		if !check.isProcessed() {
			continue
		}

		in.check = nil
		in.trusted = check.highest
		// An event that has arrived meanwhile may not have committed, and the time must not be announced ahead of it. The
		// next event or check then applies that time.
		if in.events == check.events {
			j.clock.raiseProcessed(i, in.trusted)
			advanced = true
		}
	}
	return advanced
}
