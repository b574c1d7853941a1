package plainloop

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// tickRules checks the order of a partition's committed calls against the documentation of Module.OnTick. An offset reset replaces it.
type tickRules struct {
	journal *journal

	begunBy    int64   // the partition's time has begun no later than this; 0 until a committed call shows that
	finished   []int64 // by tick, the latest time for which it has committed in full or was silent
	last       call    // the last committed tick; its script is nil before the first
	mayResume  bool    // last can have committed as unfinished
	mustResume bool    // last has committed only some of its writes
	lastID     int     // of the last committed call
}

func newTickRules(j *journal) *tickRules {
	return &tickRules{journal: j, finished: make([]int64, len(j.ticks))}
}

func (k *tickRules) isLast(c call) bool {
	return c.tickTime == k.last.tickTime && c.tick == k.last.tick
}

// allowNewBeginning lets the partition's time begin again before c, if a member without ticks may have owned the partition since the
// last committed call. No tick may repeat even then.
func (k *tickRules) allowNewBeginning(c call) {
	if c.ticklessEnd <= k.lastID {
		return
	}
	if k.begunBy > 0 && !c.hasTicks {
		k.journal.note(ticklessOwner)
	}
	k.begunBy = 0
	k.mustResume = false
}

func (k *tickRules) addSilentTick(c call) {
	k.allowNewBeginning(c)
	k.finished[c.tick] = max(k.finished[c.tick], c.tickTime)
	if k.isLast(c) {
		k.mustResume = false
	}
	k.journal.note(silentTick)
}

// addTick takes a committed tick, whose writes are e.
func (k *tickRules) addTick(c call, e *effect) error {
	k.allowNewBeginning(c)
	k.lastID = c.id
	if k.begunBy == 0 {
		k.begunBy = c.tickTime - 1
	}
	if err := cmp.Or(k.checkSequence(c), k.checkOtherTicks(c), k.closeEarlierRecords(c)); err != nil {
		return err
	}

	if k.isLast(c) {
		k.journal.note(resumedSweep)
	} else if c.tickTime == k.last.tickTime {
		k.journal.note(simultaneousTicks)
	}

	if k.journal.hasSmallTransactions && e.hasLargeCount() {
		k.journal.note(largeCount)
	}

	k.last = c
	k.mayResume = e.mayResume
	k.mustResume = e.mustResume
	if !e.mustResume {
		k.finished[c.tick] = max(k.finished[c.tick], c.tickTime)
	}
	return nil
}

// checkSequence requires that ticks commit once, by time, and then in the order of their registration.
func (k *tickRules) checkSequence(c call) error {
	order := cmp.Or(cmp.Compare(c.tickTime, k.last.tickTime), cmp.Compare(c.tick, k.last.tick))
	switch {
	case order < 0:
		return fmt.Errorf("the tick follows %v", k.last)
	case order == 0 && !k.mayResume:
		return errors.New("the tick commits twice")
	case order > 0:
		return k.checkResumed()
	}
	return nil
}

func (k *tickRules) checkResumed() error {
	if k.mustResume {
		return fmt.Errorf("%v has committed only some of its writes", k.last)
	}
	return nil
}

// checkOtherTicks requires that the other ticks have caught up with the time of c. A tick that follows c at that very time must have
// run for its previous multiple, if its interval is shorter.
func (k *tickRules) checkOtherTicks(c call) error {
	ticks := k.journal.ticks
	mayBeCatchUp := k.mayBeCatchUp(c.tickTime)
	for index, other := range ticks {
		isSimultaneous := other.lastAt(c.tickTime) == c.tickTime

		var err error
		switch {
		case isSimultaneous && index < c.tick:
			err = k.checkFinished(index, c.tickTime)
		case mayBeCatchUp: // it causes no further ticks, or the steps back would never end
		case !isSimultaneous:
			err = k.checkFinished(index, c.tickTime)
		case other.every < ticks[c.tick].every:
			err = k.checkFinished(index, c.tickTime-1)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// mayBeCatchUp reports whether t is a tick's last multiple before one at which it follows a tick with a longer interval.
func (k *tickRules) mayBeCatchUp(t int64) bool {
	for index, shorter := range k.journal.ticks {
		next := t + shorter.every.Milliseconds()
		precedesNext := func(other tick) bool { return other.every > shorter.every && other.lastAt(next) == next }
		if shorter.lastAt(t) == t && slices.ContainsFunc(k.journal.ticks[:index], precedesNext) {
			return true
		}
	}
	return false
}

// checkFinished requires that a tick has run for its last multiple up to t, or for a later one.
func (k *tickRules) checkFinished(index int, t int64) error {
	due := k.journal.ticks[index].lastAt(t)
	hasBegun := k.begunBy > 0 && due > k.begunBy
	if hasBegun && k.finished[index] < due {
		return fmt.Errorf("tick %d for %s is missing", index, formatTime(due))
	}
	return nil
}

// checkReached requires that the partition's time has reached t.
func (k *tickRules) checkReached(t int64) error {
	for index := range k.finished {
		if err := k.checkFinished(index, t); err != nil {
			return err
		}
	}
	return k.checkResumed()
}

// closeEarlierRecords requires that a tick follows the records that were written before its time. The exception is a record
// behind another whose timestamp has reached that time.
func (k *tickRules) closeEarlierRecords(c call) error {
	j := k.journal
	triggers := j.selectRecords(func(s *script) bool {
		return s.timestamp >= c.tickTime && s.skew < farFuture && s.sentAt() <= c.began
	})

	// A trigger counts once it has been the next record.
	triggers = slices.DeleteFunc(triggers, func(trigger *script) bool {
		before := j.selectRecords(func(s *script) bool { return s.id < trigger.id && j.arePolledInOrder(s, trigger) })
		return j.firstUndone(before) != nil
	})

	earlier := j.selectRecords(func(s *script) bool {
		mayPrecede := func(trigger *script) bool { return trigger.id <= s.id || !j.arePolledInOrder(s, trigger) }
		return s.writtenAt < c.tickTime && !slices.ContainsFunc(triggers, mayPrecede)
	})
	if missing := j.firstUndone(earlier); missing != nil {
		return fmt.Errorf("the tick has overtaken record %d", missing.id)
	}

	for _, s := range earlier {
		j.progress[s].isClosed = true
	}
	return nil
}

// addRecord takes a committed call for a record, which must follow the ticks that its timestamp has reached.
func (k *tickRules) addRecord(c call) error {
	j := k.journal
	s := c.script
	k.allowNewBeginning(c)
	k.lastID = c.id
	if !c.hasTicks {
		return nil
	}

	holdsUpInput := func(other *script) bool {
		p := j.progress[other]
		return j.inputs > 1 && other.skew == farFuture && !p.isClosed
	}
	if mayBeIgnored := s.skew > 0 || slices.ContainsFunc(j.records, holdsUpInput); mayBeIgnored {
		return k.checkResumed()
	}
	if k.begunBy == 0 {
		k.begunBy = k.latestBeginning(s)
	}
	return k.checkReached(k.confirmedTime(c))
}

// confirmedTime returns the lowest time to which the following records can outvote the timestamp of a call's record.
func (k *tickRules) confirmedTime(c call) int64 {
	const witnessCount = 2
	j := k.journal
	s := c.script

	witnesses := j.selectRecords(func(other *script) bool {
		mayBeNext := other.input != s.input || other.offset <= s.offset+witnessCount
		return other.id > s.id && mayBeNext && other.sentAt() <= c.began
	})

	// The member has certainly seen a witness that is next, or that was written before the member started.
	confirmed := s.timestamp
	for i, w := range witnesses {
		isCertain := j.inputs == 1 && (i == 0 || w.writtenAt < c.memberStart)
		if isCertain && w.timestamp >= s.timestamp && w.skew < farFuture {
			return s.timestamp
		}
		confirmed = min(confirmed, w.timestamp)
	}
	return confirmed
}

// latestBeginning returns a limit for the beginning of the partition's time, if that precedes the call for s. The time begins at the
// timestamp of a record up to s, or at the wall clock before s was written.
func (k *tickRules) latestBeginning(s *script) int64 {
	latest := s.writtenAt
	for _, done := range k.journal.selectRecords(k.journal.isDone) {
		if done.skew < farFuture {
			latest = max(latest, done.timestamp)
		}
	}
	return latest
}
