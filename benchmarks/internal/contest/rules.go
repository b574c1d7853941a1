package contest

import (
	"slices"
	"time"
)

// settled reports whether a contestant has stopped getting faster: neither of its last two rates is more than 5% above the
// best one before them. One slow run is not enough, because the machine's speed varies.
func settled(rates []float64) bool {
	n := len(rates)
	return n >= 3 && slices.Max(rates[n-2:]) <= 1.05*slices.Max(rates[:n-2])
}

// fixedCost estimates the part of a run that does not depend on its size: the first fetch and the last commits.
const fixedCost = 400 * time.Millisecond

// eventsFor returns the size that takes a group's members one round on average, from a shorter run of each member.
func eventsFor(runs []Sample, round time.Duration) int {
	var secondsPerEvent float64 // of all members together
	for _, s := range runs {
		working := max(s.Took-fixedCost, s.Took/2)
		secondsPerEvent += working.Seconds() / float64(s.Events)
	}

	available := round.Seconds() * float64(len(runs))
	return max(int(available/secondsPerEvent), MinEvents)
}

// shareSizes raises each size to the largest that is within 15% of it, so that those contestants can share an input.
func shareSizes(sizes []int) []int {
	shared := slices.Clone(sizes)
	for i, own := range sizes {
		for _, other := range sizes {
			if other*100 <= own*115 {
				shared[i] = max(shared[i], other)
			}
		}
	}
	return shared
}

// tooShort reports whether a group's runs ended so early on average that they do not count as a round.
func tooShort(runs []Sample, round time.Duration) bool {
	var total time.Duration
	for _, s := range runs {
		total += s.Took
	}
	return total/time.Duration(len(runs)) < round*2/3
}

// anotherRound reports whether a round that takes as long as the last one would be half over at the deadline. The first two
// always run, because their opposite orders cancel a steady drift.
func anotherRound(done int, last time.Duration, now, deadline time.Time) bool {
	return done < 2 || deadline.IsZero() || now.Add(last/2).Before(deadline)
}
