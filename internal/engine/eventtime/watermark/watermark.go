// Package watermark computes the event time of one partition from its inputs. It does no I/O and reads no clock.
//
// Each input has its own time, which never decreases. An ordinary input's time is the highest timestamp read
// from it. A rekeyed input mixes events from several source partitions that advance independently, so its time
// is the lowest that they have announced. The watermark is the lowest time of all inputs.
//
// Invariant: the time that ObserveEvent or ObserveRekeyed returns is at least the watermark. An event that is in time by its
// own input therefore never finds its window closed, whatever the order in which the inputs are merged.
package watermark

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/format"
)

// Input is the initial state of one input. All times are Unix milliseconds, and 0 until the first event.
type Input struct {
	Topic   string
	Time    int64
	Rekeyed bool // known in advance; otherwise the first announcement shows it
	// Untimed keeps the input at NoTime until it ends. Beside other inputs, it only keeps the watermark from ending.
	Untimed bool
}

// NoTime is the time of an untimed input. It is the earliest at which a timer can be due.
const NoTime = 1

type input struct {
	Input
	lastRecord       time.Time          // when the last record was delivered
	earliestFuture   int64              // see ObserveUnlessFuture; 0 unless the last event was from the future
	sources          map[string][]int64 // the announced time of each source partition
	hasFreshTime     bool               // it has been given a time since New
	fromLinks        bool               // see Clock.CheckSender
	lacksLinkHeaders bool               // it is rekeyed, but its last event was not, and no announcement has followed
}

// Clock has the times of a partition's inputs, which are numbered from 0. It is not safe for concurrent use.
type Clock struct {
	inputs      []input
	watermark   int64
	newestEvent int64
	furthest    int64
}

// New returns a clock whose inputs count as quiet since now.
func New(inputs []Input, now time.Time) *Clock {
	c := &Clock{inputs: make([]input, len(inputs))}
	for i, in := range inputs {
		if in.Untimed && in.Time < format.EndOfTime {
			in.Time = NoTime
		}
		c.inputs[i] = input{Input: in, lastRecord: now}
		c.raiseFurthest(in.Time)
	}
	c.update()
	return c
}

// Watermark returns the lowest time of all inputs.
func (c *Clock) Watermark() int64 { return c.watermark }

// NewestEvent returns the highest event time since New.
func (c *Clock) NewestEvent() int64 { return c.newestEvent }

// RaiseNewestEvent counts an event for NewestEvent, and moves no input.
func (c *Clock) RaiseNewestEvent(eventTime int64) { c.newestEvent = max(c.newestEvent, eventTime) }

func (c *Clock) Time(i int) int64 { return c.inputs[i].Time }

// Raise moves an input's time forward to t.
func (c *Clock) Raise(i int, t int64) {
	in := &c.inputs[i]
	in.hasFreshTime = in.hasFreshTime || t > 0

	applies := !in.Untimed || t >= format.EndOfTime
	if applies && t > in.Time {
		in.Time = t
		c.raiseFurthest(t)
		c.update()
	}
}

// update recomputes the watermark. An untimed input counts only if there is no other, or to keep the watermark from ending before it does.
func (c *Clock) update() {
	const none = math.MaxInt64
	var timed, untimed int64 = none, none
	for i := range c.inputs {
		if in := &c.inputs[i]; in.Untimed {
			untimed = min(untimed, in.Time)
		} else {
			timed = min(timed, in.Time)
		}
	}

	switch {
	case timed == none:
		c.watermark = untimed
	case timed < format.EndOfTime || untimed >= format.EndOfTime:
		c.watermark = timed
	}
}

func (c *Clock) IsUntimed(i int) bool { return c.inputs[i].Untimed }

// ObserveEvent records an event that was not rekeyed, and returns the time that decides whether it is late. On a
// rekeyed input it moves no clock, because no source has announced it.
func (c *Clock) ObserveEvent(i int, eventTime int64) int64 {
	c.newestEvent = max(c.newestEvent, eventTime)
	if !c.inputs[i].Rekeyed {
		c.Raise(i, eventTime)
	} else {
		c.inputs[i].lacksLinkHeaders = true
	}
	return c.inputs[i].Time
}

// clockTolerance is the number of milliseconds by which correct clocks can differ.
const clockTolerance = 1000

// IsFuture reports whether an event is ahead of the wall clock.
func IsFuture(eventTime, wall int64) bool { return eventTime > wall+clockTolerance }

// ObserveUnlessFuture records an event and returns its input's time. An event that is ahead of the wall clock does not move that time.
// It must not move it to the wall clock either, because the input may be in a backlog.
//
// If all events are ahead, the wall clock may be the wrong one. The earliest of an unbroken series therefore counts once its
// time has come.
func (c *Clock) ObserveUnlessFuture(i int, eventTime, wall int64) int64 {
	in := &c.inputs[i]
	if !IsFuture(eventTime, wall) {
		in.earliestFuture = 0
		return c.ObserveEvent(i, eventTime)
	}

	if in.earliestFuture != 0 && in.earliestFuture <= wall {
		c.ObserveEvent(i, in.earliestFuture)
		in.earliestFuture = 0
	}
	if in.earliestFuture == 0 || eventTime < in.earliestFuture {
		in.earliestFuture = eventTime
	}
	return in.Time
}

// LastEventWasFuture reports whether ObserveUnlessFuture has ignored an input's last event.
func (c *Clock) LastEventWasFuture(i int) bool { return c.inputs[i].earliestFuture != 0 }

// ObserveRekeyed records a rekeyed event, and returns the time that decides whether it is late: that of its source partition.
func (c *Clock) ObserveRekeyed(i int, r format.Rekeyed) int64 {
	c.newestEvent, c.inputs[i].lacksLinkHeaders = max(c.newestEvent, r.EventTime), false
	if r.SourceTime > r.EventTime { // otherwise it may only repeat the event's time
		c.raiseFurthest(r.SourceTime)
	}
	return max(r.SourceTime, c.inputs[i].Time)
}

// maxSources limits the memory that announcements can claim.
const maxSources = 16

// Announce records the time that a source partition has announced in input i, and raises the input to the
// lowest time of all its source partitions. A partition that has announced nothing holds the input's time
// where it is. The first announcement marks the input as rekeyed. Announce fails if the input would have more
// than maxSources. The example in link/announce.go follows these times through six records.
func (c *Clock) Announce(i int, w format.Watermark) error {
	in := &c.inputs[i]
	times, known := in.sources[w.Source]
	if !known && len(in.sources) == maxSources {
		return fmt.Errorf("more than %d services rekey events to %s; give each its own topic", maxSources, in.Topic)
	}

	in.lacksLinkHeaders = false
	if in.sources == nil {
		in.sources = make(map[string][]int64)
		in.Rekeyed = true
	}
	if len(times) < w.Partitions {
		times = append(times, make([]int64, w.Partitions-len(times))...)
		in.sources[w.Source] = times
	}

	c.raiseFurthest(w.Time)

	// Only a partition that was not ahead of the input can move it, so the others skip the search.
	wasSlowest := times[w.Partition] <= in.Time
	times[w.Partition] = max(times[w.Partition], w.Time)
	if wasSlowest {
		_, _, t := in.slowestSource()
		c.Raise(i, t)
	}
	return nil
}

// AnnounceFromEvent applies the announcement in an event, unless the input is known to have another source partition. It does not
// count for Announced, because the event can precede its source's first watermark record.
func (c *Clock) AnnounceFromEvent(i int, w format.Watermark) {
	sources := c.inputs[i].sources
	isOnlySource := len(sources) == 1 && len(sources[w.Source]) == 1
	if len(sources) == 0 || isOnlySource {
		c.Raise(i, w.Time)
	}
}

// CheckSender checks, before Announce, whether a source may write to input i. It returns the name of a conflicting
// source, or "". Several services may rekey to one topic, but a topic that a sender lists in its Links must
// have only that sender. fromLinks says that the announcement comes from Links instead of a Rekey, which the
// input then remembers.
func (c *Clock) CheckSender(i int, source string, fromLinks bool) (other string) {
	in := &c.inputs[i]
	in.fromLinks = in.fromLinks || fromLinks
	if in.fromLinks {
		for name := range in.sources {
			if name != source {
				return name
			}
		}
	}
	return ""
}

// Announced returns the highest time that w's source partition has announced, or 0.
func (c *Clock) Announced(i int, w format.Watermark) int64 {
	if times := c.inputs[i].sources[w.Source]; w.Partition < len(times) {
		return times[w.Partition]
	}
	return 0
}

// slowestSource returns the source partition with the lowest announced time. Before any announcement, source is empty.
func (in *input) slowestSource() (source string, partition int, t int64) {
	t = math.MaxInt64
	for name, times := range in.sources {
		if lowest := slices.Min(times); lowest < t {
			source, partition, t = name, slices.Index(times, lowest), lowest
		}
	}
	return source, partition, t
}

func (c *Clock) MarkActive(i int, now time.Time) {
	c.inputs[i].lastRecord = now
}

// Backdate makes an input count as quiet since an earlier time. It ignores a later one.
func (c *Clock) Backdate(i int, since time.Time) {
	if in := &c.inputs[i]; !in.Rekeyed && since.Before(in.lastRecord) {
		in.lastRecord = since
	}
}

// QuietSince returns when an input's idle timeout began. ok is false for a rekeyed input, which has none.
func (c *Clock) QuietSince(i int) (since time.Time, ok bool) {
	return c.inputs[i].lastRecord, !c.inputs[i].Rekeyed
}

// IsIdle reports whether an idle timeout may raise an input to the time t: it is behind t, and has been quiet from
// since on. A rekeyed input is never idle, because its sources announce their own idleness.
func (c *Clock) IsIdle(i int, since time.Time, t int64) bool {
	in := &c.inputs[i]
	return !in.Rekeyed && in.Time < t && !in.lastRecord.After(since)
}

const (
	// StepConfirmation is how long a step of the wall clock must last before a SteadyClock follows it.
	StepConfirmation = 5 * time.Minute
	// maxDrift is the largest difference between two readings of the clocks that is not a step.
	maxDrift = time.Second
)

// SteadyClock filters brief errors out of the wall clock, because a committed watermark never goes back. The zero
// value believes its first reading. It is safe for concurrent use.
type SteadyClock struct {
	mu       sync.Mutex
	believed reading
	step     reading // the first reading after a step that is not confirmed yet; zero if there is none
}

// reading is the wall clock at a moment of the monotonic clock.
type reading struct{ at, wall time.Time }

func (r reading) wallAt(now time.Time) time.Time { return r.wall.Add(now.Sub(r.at)) }

func (r reading) agreesWith(later reading) bool {
	return r.wallAt(later.at).Sub(later.wall).Abs() <= maxDrift
}

// Bounds takes a reading of the monotonic and the wall clock, and returns the range of the true time. Both results
// are wall, except after an unconfirmed step: then one of them continues the time from before the step.
func (c *SteadyClock) Bounds(now, wall time.Time) (earliest, latest time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := reading{now, wall.Round(0)} // without its monotonic reading, wall is compared by the wall clock

	if c.believed.at.IsZero() || c.believed.agreesWith(r) {
		c.believed, c.step = r, reading{}
		return r.wall, r.wall
	}

	// The wall clock has stepped. It is believed once it has kept to its new course for StepConfirmation.
	if c.step.at.IsZero() || !c.step.agreesWith(r) {
		c.step = r
	}
	if now.Sub(c.step.at) >= StepConfirmation {
		c.believed, c.step = r, reading{}
	}

	if steady := c.believed.wallAt(now); steady.Before(r.wall) {
		return steady, r.wall
	}
	return r.wall, c.believed.wallAt(now)
}
