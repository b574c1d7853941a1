package windowing

import (
	"regexp"
	"sort"
	"time"
)

// Days returns one window per calendar day in zone; see window.Days.
func Days(zone *time.Location, grace time.Duration) Windows {
	return Windows{kind: days, zone: zone, grace: grace}
}

// Weeks returns one window per week in zone, beginning on the weekday first; see window.Weeks.
func Weeks(zone *time.Location, first time.Weekday, grace time.Duration) Windows {
	return Windows{kind: weeks, zone: zone, firstDay: first, grace: grace}
}

// Months returns one window per calendar month in zone; see window.Months.
func Months(zone *time.Location, grace time.Duration) Windows {
	return Windows{kind: months, zone: zone, grace: grace}
}

const (
	day = 24 * time.Hour
	// maxClockChange is how much a change of the clocks may lengthen a window. Daylight saving adds at most 2 hours.
	maxClockChange = 3 * time.Hour
)

var zoneName = regexp.MustCompile(`^[\w+-]+(/[\w+-]+)*$`)

// checkZone accepts only a zone whose name means the same on every member, because snapshots store only the name.
func checkZone(p *problems, zone *time.Location) {
	const remedy = `use time.UTC, or time.LoadLocation with a name such as "Europe/Paris"`
	switch name := zone.String(); {
	case zone == nil:
		p.add("zone nil: %s", remedy)
	case zone == time.Local || name == "Local" || name == "localtime":
		p.add("zone %q: the local time zone can differ between members; %s", name, remedy)
	case !zoneName.MatchString(name) || isCustomOffset(zone):
		p.add("zone %q: is not a zone of the time zone database; %s", name, remedy)
	}
}

// isCustomOffset reports whether a zone has a constant offset that the time zone database does not have under
// the zone's name. An example is time.FixedZone("Europe/Paris", 3600).
func isCustomOffset(zone *time.Location) bool {
	constantOffset := func(zone *time.Location) (seconds int, ok bool) {
		t := time.Unix(0, 0).In(zone)
		from, to := t.ZoneBounds()
		_, seconds = t.Zone()
		return seconds, from.IsZero() && to.IsZero()
	}

	offset, isConstant := constantOffset(zone)
	if !isConstant {
		return false // time.FixedZone has not made it
	}

	named, err := time.LoadLocation(zone.String())
	if err != nil {
		return true
	}
	namedOffset, isConstant := constantOffset(named)
	return !isConstant || namedOffset != offset
}

// calendarGrid returns the grid of days, weeks or months. A window's ID is its first date as a decimal number,
// such as 20240131, and an event's position is the ID of its only window. In calculations, a date is
// represented as midnight in UTC.
func (w Windows) calendarGrid() grid {
	grace := w.grace.Milliseconds()
	return grid{
		step: 1, width: 1,
		bounds: func(id int64) (start, end int64) {
			first := time.Date(int(id/10000), time.Month(id/100%100), int(id%100), 0, 0, 0, 0, time.UTC)
			return startOfDay(first, w.zone), startOfDay(w.nextPeriod(first), w.zone)
		},
		assign: func(at, now int64) (first, firstOpen, position int64) {
			date, end := w.periodOf(at)
			year, month, dayOfMonth := date.Date()
			id := int64(year*10000 + int(month)*100 + dayOfMonth)
			if end+grace <= now {
				return id, id + 1, id // its only window is closed, so firstOpen need only exceed the position
			}
			return id, id, id
		},
	}
}

// periodOf returns the first date and the end of the calendar window that contains a time.
func (w Windows) periodOf(at int64) (first time.Time, end int64) {
	local := time.UnixMilli(at).In(w.zone)
	year, month, dayOfMonth := local.Date()
	switch w.kind {
	case weeks:
		dayOfMonth -= int(local.Weekday()-w.firstDay+7) % 7
	case months:
		dayOfMonth = 1
	}
	first = time.Date(year, month, dayOfMonth, 0, 0, 0, 0, time.UTC)

	for {
		next := w.nextPeriod(first)
		end = startOfDay(next, w.zone)
		if at < end {
			return first, end
		}
		first = next // the clocks were set back across midnight, and show the date of a window that has ended
	}
}

// nextPeriod returns the first date of the calendar window after the one that starts on the given date.
func (w Windows) nextPeriod(first time.Time) time.Time {
	switch w.kind {
	case weeks:
		return first.Add(7 * day)
	case months:
		return first.AddDate(0, 1, 0)
	}
	return first.Add(day)
}

// startOfDay returns the first Unix millisecond at which the zone's clocks show the date or a later one. time.Date
// does not define its result for a midnight that is skipped or repeated.
//
// It assumes that the offset changes at most once within a day of that midnight.
func startOfDay(date time.Time, zone *time.Location) int64 {
	offsetAt := func(second int64) int64 {
		_, offset := time.Unix(second, 0).In(zone).Zone()
		return int64(offset)
	}

	// Compare the zone's offsets a day before and a day after. Usually they are equal.
	const margin = int64(day / time.Second)
	midnight := date.Unix()
	from := midnight - margin
	before, after := offsetAt(from), offsetAt(midnight+margin)
	start := midnight - before
	if before == after {
		return start * 1000
	}

	// The clocks change near this midnight. Find the exact second.
	secondsToChange := sort.Search(int(2*margin), func(i int) bool { return offsetAt(from+int64(i)) != before })
	change := from + int64(secondsToChange)
	if start >= change {
		// The clocks change before they show midnight, so the new offset applies. If they skip midnight, the day starts
		// with the change.
		start = max(change, midnight-after)
	}
	return start * 1000
}
