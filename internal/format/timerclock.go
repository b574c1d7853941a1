package format

import (
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// TimerClock tells the next owner of a partition how long its recovered wall-clock timers must wait for the backlog. Times are in
// milliseconds since 1970.
type TimerClock struct {
	// At is a time up to which timers have fired. No event that has begun and is not committed can cancel a timer that is due by then.
	At int64
	// Lag is the number of offsets in the inputs that the owner knew of, and had not processed. It omits those of a downtime.
	Lag int64
	// StoppedAt is when the downtime begins if no commit follows, so only older events can be lag. It is not before At.
	StoppedAt int64
	// Gap is zero unless the owner was catching up.
	Gap TimerGap
}

// TimerGap is a range of due times that the timers from before a catch-up leave free. If a key's first timer is due in the range,
// then that timer was set at From or later.
type TimerGap struct {
	From  int64 // the takeover of an owner that was catching up
	Until int64 // exclusive
}

func (g TimerGap) Contains(due int64) bool { return g.From <= due && due < g.Until }

// encode returns AT,LAG,STOPPED, and then FROM,UNTIL unless the gap is empty.
func (c TimerClock) encode() string {
	if c.Gap.From < c.Gap.Until {
		return encodeNumbers(c.At, c.Lag, c.StoppedAt, c.Gap.From, c.Gap.Until)
	}
	return encodeNumbers(c.At, c.Lag, c.StoppedAt)
}

// parseTimerClock is the inverse of encode. It takes a missing or malformed number as 0, and returns zero without AT.
func parseTimerClock(value string) (c TimerClock) {
	parseNumbers(value, &c.At, &c.Lag, &c.StoppedAt, &c.Gap.From, &c.Gap.Until)
	if c.At == 0 {
		return TimerClock{}
	}
	if c.Gap.From == 0 || c.Gap.From >= c.Gap.Until {
		c.Gap = TimerGap{}
	}
	return c
}

// TimerBacklog is where an input ended at a takeover. Once every input has committed its End, no recovered timer that was due by
// TakenAt has to wait.
type TimerBacklog struct {
	TakenAt int64 // in milliseconds since 1970
	End     int64 // the last stable offset
}

// encode returns END,TAKEN.
func (t TimerBacklog) encode() string { return encodeNumbers(t.End, t.TakenAt) }

// parseTimerBacklog is the inverse of encode. It returns zero for a malformed value.
func parseTimerBacklog(value string) TimerBacklog {
	end, takenAt, _ := strings.Cut(value, ",")
	t := TimerBacklog{TakenAt: parseOffset([]byte(takenAt)), End: parseOffset([]byte(end))}
	if t.TakenAt <= 0 || t.End < 0 {
		return TimerBacklog{}
	}
	return t
}

// TickClock is the time of a partition whose loop has ticks.
type TickClock struct {
	Time int64 // in milliseconds since 1970; 0 if unknown. All earlier ticks have run.
	// Unfinished is the number of ticks for exactly that time that have yet to finish. They are the last in the order of registration.
	Unfinished int64
	// Intervals is a checksum of the intervals of the owner's ticks, in that order. Unfinished means nothing for other ticks.
	Intervals int64
}

// After reports whether c has finished a tick that other has not.
func (c TickClock) After(other TickClock) bool {
	return c.Time > other.Time || (c.Time == other.Time && c.Unfinished < other.Unfinished)
}

// encode returns TIME,UNFINISHED,INTERVALS.
func (c TickClock) encode() string { return encodeNumbers(c.Time, c.Unfinished, c.Intervals) }

// TicksHeader is the header beside CommittableOffset that holds the TickClock of the same transaction.
const TicksHeader = "persistence.ticks"

// MaxTicksHeaderBytes is an upper bound on the size of a TicksHeader.
const MaxTicksHeaderBytes = 64

// AppendTicks adds a TicksHeader, unless the clock is zero.
func AppendTicks(hs []kgo.RecordHeader, c TickClock) []kgo.RecordHeader {
	if c.Time == 0 {
		return hs
	}
	return append(hs, kgo.RecordHeader{Key: TicksHeader, Value: []byte(c.encode())})
}

// TicksOf returns the clock in a record's TicksHeader, or zero.
func TicksOf(hs []kgo.RecordHeader) TickClock {
	return parseTickClock(string(LastHeader(hs, TicksHeader)))
}

// parseTickClock is the inverse of encode. It takes a missing or malformed number as 0, and returns zero without TIME.
func parseTickClock(value string) (c TickClock) {
	parseNumbers(value, &c.Time, &c.Unfinished, &c.Intervals)
	if c.Time == 0 {
		return TickClock{}
	}
	return c
}
