package window

import (
	"time"

	"github.com/kafkafence/persistence/internal/windowing"
)

// Windows defines how the events of a key are grouped in time. Use [Tumbling], [Hopping], [Sliding], [Sessions],
// [Days], [Weeks] or [Months]. [Count], [Aggregate] and [Collect] report invalid arguments.
type Windows windowing.Windows

// Tumbling returns adjacent windows of the given size, aligned to the Unix epoch. A window includes
// its start and excludes its end. It closes when the watermark reaches end+grace, and an event is
// late if the time of its own input has reached that point.
func Tumbling(size, grace time.Duration) Windows {
	return Windows(windowing.Tumbling(size, grace))
}

// Hopping is like [Tumbling], but a window starts at every multiple of advance, so windows overlap.
// advance must not exceed size, and an event may belong to at most 10,000 windows. No window starts
// before the Unix epoch.
//
// An event counts in each of its windows that is still open. It is reported as late, once, if any of
// them is closed.
func Hopping(size, advance, grace time.Duration) Windows {
	return Windows(windowing.Hopping(size, advance, grace))
}

// Sliding returns a window for each distinct set of a key's events that are at most difference apart, as in Kafka
// Streams. An event at the time t has the window from t-difference to t. The window that starts 1 ms after t exists
// too, unless it is empty. Start and End are both inclusive, and a result has the time End. No window starts before
// the Unix epoch, so the first possible window takes the place of all earlier ones.
//
// A window closes when the watermark exceeds end+grace. An event that is more than grace behind the time of its own
// input has missed the window that ends at the event. It is reported as late, and counts in its other
// windows that are still open. For a job, see also stream.Count.
//
// Sliding windows have only [Final] results, and [Open] cannot read them.
//
// # Cost
//
// A key has up to two results for each distinct event time. A count stores a number for each such time, and its work
// for an event does not depend on the size of the windows. [Aggregate] and [Collect] store each event once, and read all
// events of a window when it closes. If a key has n events in each window, each event therefore costs up to 2n calls
// of Add. For a key with more than a few dozen events in a window, use a count or [Hopping].
func Sliding(difference, grace time.Duration) Windows {
	return Windows(windowing.Sliding(difference, grace))
}

// Sessions returns windows of events that are at most gap apart. A session starts at its first event
// and ends at its last, both inclusive. An event between two sessions can merge them. A session closes
// when the watermark exceeds end+gap+grace.
//
// With a single input that is not rekeyed, an event is late if the session that it would start or join is
// already closed, as in Kafka Streams. With several sources, this rule would depend on the merge order, so an
// event is instead late if it is more than grace behind the time of its own input.
func Sessions(gap, grace time.Duration) Windows {
	return Windows(windowing.Sessions(gap, grace))
}

// Days returns the calendar days of a time zone, which must be [time.UTC] or a result of [time.LoadLocation]
// other than [time.Local]. A day starts at the first instant at which the zone's clocks show its date, and ends
// when the next day starts, so it can have 23 or 25 hours. Closing and lateness are as for [Tumbling].
//
// # Time zone updates
//
// Give all members the same time zone database, because results are reproducible only under the same rules.
// Snapshots record the zone's name and each open window's date, but not the window's start and end. After an
// update of the database, open windows therefore end according to the new rules. If the update shortens a
// window, its closing time and timestamp may still follow the old rules.
func Days(zone *time.Location, grace time.Duration) Windows {
	return Windows(windowing.Days(zone, grace))
}

// Weeks is like [Days], for weeks that start on the given day. ISO 8601 weeks start on [time.Monday].
func Weeks(zone *time.Location, first time.Weekday, grace time.Duration) Windows {
	return Windows(windowing.Weeks(zone, first, grace))
}

// Months is like [Days], for calendar months.
func Months(zone *time.Location, grace time.Duration) Windows {
	return Windows(windowing.Months(zone, grace))
}

// Expiring returns the same windows with a retention, for stream.UpdatingCount and stream.UpdatingAggregate.
// Their table then deletes a window's row when the window's grace period has passed, and can be served. All
// other operations refuse such windows.
func (w Windows) Expiring() Windows { return Windows(windowing.Windows(w).Expiring()) }

// String describes the windows, for example as "tumbling(1m0s,10s)".
func (w Windows) String() string { return windowing.Windows(w).String() }
