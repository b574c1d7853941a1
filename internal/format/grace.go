package format

import (
	"fmt"
	"strings"
)

// Grace decides which events of a partition are late, also after its grace period was raised. All fields are milliseconds.
type Grace struct {
	Period int64
	// Closed is the time up to which windows may have closed under the shorter period Earlier. It is 0 if there was none.
	Closed, Earlier int64
	// KeptFrom is the first watermark from which on all owners have kept closed state for delayed events, or 0 if the present one
	// does not. It has its own field in Metadata, which an owner that keeps no such state leaves out of its commits.
	KeptFrom int64
	// Expiry has its own field in Metadata too, so that a reset of the time keeps it.
	Expiry Expiry
}

// Expiry is the progress of a step with updating windows, in Unix milliseconds. It is zero for other steps.
type Expiry struct {
	// Closed is the time up to which windows may have been dropped. It never decreases.
	Closed int64
	// Reached is a time that the events had reached when an owner's clock showed ReachedAt. Both are 0 if none is noted.
	Reached, ReachedAt int64
	// Borrowed says that only the events of another partition had reached that time.
	Borrowed bool
}

// String returns CLOSED,REACHED,AT. A borrowed time follows as two further numbers instead: CLOSED,0,0,REACHED,AT.
func (e Expiry) String() string {
	if e.Borrowed {
		return fmt.Sprintf("%d,0,0,%d,%d", e.Closed, e.Reached, e.ReachedAt)
	}
	return fmt.Sprintf("%d,%d,%d", e.Closed, e.Reached, e.ReachedAt)
}

// parseExpiry takes a missing or malformed number as 0.
func parseExpiry(value string) (e Expiry) {
	var borrowed, borrowedAt int64
	parseNumbers(value, &e.Closed, &e.Reached, &e.ReachedAt, &borrowed, &borrowedAt)
	if borrowed > 0 {
		return Expiry{Closed: e.Closed, Reached: borrowed, ReachedAt: borrowedAt, Borrowed: true}
	}
	return e
}

// Cutoff returns the lowest time that is not late when its input has the given time. Events that an earlier owner may have
// read are judged by its period, so that a replay agrees with it.
func (g Grace) Cutoff(inputTime int64) int64 {
	return max(inputTime-g.Period, min(inputTime-g.Earlier, g.Closed))
}

// ClosedTime is Cutoff as the reading of a clock, which starts at 0 and stops at EndOfTime.
func (g Grace) ClosedTime(inputTime int64) int64 {
	if inputTime >= EndOfTime {
		return inputTime
	}
	return max(g.Cutoff(inputTime), 0)
}

// ClosedUpTo returns a Grace that no longer waits for events before a time. The inputs must be processed up to that time.
func (g Grace) ClosedUpTo(at int64) Grace {
	return Grace{Period: g.Period, Closed: max(g.Closed, at), KeptFrom: g.KeptFrom, Expiry: g.Expiry}
}

// NextKeptFrom returns KeptFrom for an owner that takes over at a watermark, and keeps closed state.
func (g Grace) NextKeptFrom(watermark int64) int64 {
	if g.KeptFrom == 0 {
		return watermark + 1
	}
	return min(g.KeptFrom, watermark+1) // an operator may have reset the time
}

// WithPeriod returns the Grace of the partition's next owner, whose grace period is period. committed is the
// lowest committed time of the inputs, and watermark the highest time by which timers may have fired.
func (g Grace) WithPeriod(period, committed, watermark int64) Grace {
	next := Grace{Period: period, Expiry: g.Expiry}

	// The bound from an earlier raise of the period matters only until the ordinary cutoff has passed it.
	if g.Closed > max(committed-g.Period, 0) {
		next.Closed, next.Earlier = g.Closed, g.Earlier
	}

	// A longer period must not reopen the windows that may have closed under the shorter one.
	if closed := watermark - g.Period; period > g.Period && closed > 0 {
		if next.Closed == 0 || g.Period < next.Earlier {
			next.Earlier = g.Period
		}
		next.Closed = max(next.Closed, closed)
	}
	return next
}

// String returns PERIOD, or PERIOD,CLOSED,EARLIER.
func (g Grace) String() string {
	if g.Closed == 0 {
		return fmt.Sprint(g.Period)
	}
	return fmt.Sprintf("%d,%d,%d", g.Period, g.Closed, g.Earlier)
}

// parseGrace returns nil for a malformed value.
func parseGrace(value string) *Grace {
	period, rest, raised := strings.Cut(value, ",")
	g := Grace{Period: parseOffset([]byte(period))}
	if raised {
		closed, earlier, _ := strings.Cut(rest, ",")
		g.Closed = parseOffset([]byte(closed))
		g.Earlier = parseOffset([]byte(earlier))
		if g.Closed <= 0 || g.Earlier < 0 {
			return nil
		}
	}

	if g.Period < 0 {
		return nil
	}
	return &g
}
