package pollloop

import (
	"fmt"
	"hash/crc32"
	"math"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
)

// schedule decides which tick of a partition runs next. It does no I/O and reads no clock. Times are in milliseconds since 1970.
//
// All ticks share one format.TickClock. When the partition's time passes several multiples of an interval, only the last gets a
// tick. But before a tick runs, the others catch up with its time. With a sweep each minute and a report each day, a jump from
// 23:57 to 00:05 therefore runs:
//
//	tick             the clock afterwards
//	sweep, 00:00     00:00, with one tick unfinished
//	report, 00:00    00:00
//	sweep, 00:05     00:05
//
// If the report is registered first, it precedes the sweep of 00:00. The sweep of 23:59 then runs before it, as it would without the jump.
type schedule struct {
	ticks []scheduledTick // in the order of their registration
	clock format.TickClock
}

type scheduledTick struct{ every int64 }

// newSchedule continues from the clock of an earlier owner. If that owner had other ticks, it is unknown which of the present ones
// have run for the clock's time, so none is left unfinished.
func newSchedule(ticks []Tick, inherited format.TickClock) schedule {
	s := schedule{clock: inherited}
	checksum := crc32.NewIEEE()
	for _, tick := range ticks {
		s.ticks = append(s.ticks, scheduledTick{every: tick.Every.Milliseconds()})
		fmt.Fprintf(checksum, "%d,", tick.Every.Milliseconds())
	}
	s.clock.Intervals = int64(checksum.Sum32())

	isMalformed := inherited.Unfinished > int64(len(s.ticksAt(inherited.Time)))
	if inherited.Intervals != s.clock.Intervals || isMalformed {
		s.clock.Unfinished = 0
	}
	return s
}

// lastAt returns the last multiple of the tick's interval that is not after t.
func (k *scheduledTick) lastAt(t int64) int64 { return t - t%k.every }

// ticksAt returns the indexes of the ticks whose intervals divide t.
func (s *schedule) ticksAt(t int64) (indexes []int) {
	for i := range s.ticks {
		if s.ticks[i].lastAt(t) == t {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// lastAt returns the time of the last tick that is not after t.
func (s *schedule) lastAt(t int64) (last int64) {
	for i := range s.ticks {
		last = max(last, s.ticks[i].lastAt(t))
	}
	return last
}

// isDueBy reports whether a tick must run for the partition's time to reach t, or that time has yet to begin.
func (s *schedule) isDueBy(t int64) bool { return s.lastAt(t) > s.clock.Time }

// firstAfter returns the time of the first tick after t. It reads only the intervals, so any goroutine may call it.
func (s *schedule) firstAfter(t int64) (first int64) {
	for i := range s.ticks {
		if next := s.ticks[i].lastAt(t) + s.ticks[i].every; i == 0 || next < first {
			first = next
		}
	}
	return first
}

// begin returns the next tick that must run for the partition's time to reach target, and moves the clock to that tick's time.
// The tick stays unfinished until the caller sets the clock to the result of finished.
func (s *schedule) begin(target int64) (tick int, isDue bool) {
	if s.clock.Unfinished == 0 {
		at := s.firstDue(target)
		if at == 0 {
			return 0, false
		}
		s.clock.Time = s.catchUpBefore(at, math.MaxInt64)
		s.clock.Unfinished = int64(len(s.ticksAt(s.clock.Time)))
	}

	ticks := s.ticksAt(s.clock.Time)
	return ticks[len(ticks)-int(s.clock.Unfinished)], true
}

// finished returns the clock after the tick that begin has returned.
func (s *schedule) finished() format.TickClock {
	clock := s.clock
	clock.Unfinished--
	return clock
}

// firstDue returns the time of the first tick on the way to target, or 0 if there is none.
func (s *schedule) firstDue(target int64) (first int64) {
	for {
		earliest := int64(0)
		for i := range s.ticks {
			at := s.ticks[i].lastAt(target)
			if at > s.clock.Time && (earliest == 0 || at < earliest) {
				earliest = at
			}
		}
		if earliest == first {
			return first
		}

		// The other ticks must catch up with this one first.
		first = earliest
		target = earliest
	}
}

// catchUpBefore returns the time of the next tick, if the ticks of the time at are due. That is earlier if one of them follows a tick with a
// longer interval, and has not run for its previous multiple. Only intervals below maxEvery count, so that the steps back end.
func (s *schedule) catchUpBefore(at, maxEvery int64) int64 {
	var longest, behind int64 // two intervals
	for _, i := range s.ticksAt(at) {
		every := s.ticks[i].every
		if every < min(longest, maxEvery) && at-every > s.clock.Time {
			behind = max(behind, every)
		}
		longest = max(longest, every)
	}

	if behind == 0 {
		return at
	}
	return s.catchUpBefore(at-behind, behind)
}

// witnesses is the number of following records that confirmedTime needs.
const witnesses = 2

// confirmedTime returns the time to which a record's timestamp advances the clock. later has the timestamps of
// the following records, and is overwritten. One record from a fast clock is outvoted, and one from a slow clock is ignored. With a tick each minute, and the clock at 10:20:
//
//	timestamp   later          result
//	10:45       10:21, 10:22   10:21, because its clock is fast
//	10:45       10:21, 10:46   10:45, because the next clock is slow
//	10:45       10:21          10:21
//	10:45       10:15, 10:16   10:45, because those records are late anyway
func (s *schedule) confirmedTime(timestamp int64, later []int64) int64 {
	later = slices.DeleteFunc(later, func(t int64) bool { return t < s.clock.Time-maxTimestampLead.Milliseconds() })
	if len(later) == 0 || slices.Max(later) >= s.lastAt(timestamp) {
		return timestamp
	}
	return slices.Min(later)
}
