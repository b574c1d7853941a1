package commit

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// markActive counts a partition as having something to commit, until markIdle. Both accept a nil
// receiver.
func (s *SharedCommitter) markActive() { s.addActive(1) }

func (s *SharedCommitter) markIdle() { s.addActive(-1) }

// addActive adds n to the number of partitions that have something to commit. s is nil if sharing is disabled.
func (s *SharedCommitter) addActive(n int) {
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.mu.activePartitions += n
	}
}

// Expect announces that the given number of partitions is about to be taken over, and starts a
// session if they are enough to share. Their claims can then name the shared ID, so that their first
// writes are already shared.
func (s *SharedCommitter) Expect(partitions int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.mu.avgActivePartitions = max(s.mu.avgActivePartitions, float64(partitions))
	if partitions > 0 && s.mu.session == nil && s.policy.applies(s.mu.avgActivePartitions, 0) {
		wait.Notify(s.wake)
	}
}

// shouldShare reports whether a partition's batch should join a shared transaction. It also updates
// the average of active partitions and requests a session if one is needed.
func (s *SharedCommitter) shouldShare(partition int32, batch []*Write) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.mu.avgActivePartitions += (float64(s.mu.activePartitions) - s.mu.avgActivePartitions) / 32
	s.mu.rate.count(time.Now())

	wanted := s.isBusyLocked(partition, countBytes(batch))
	if wanted && s.mu.session == nil {
		s.mu.wasWanted = true
		wait.Notify(s.wake)
	}

	// A partition that has recently delayed a shared transaction commits separately; see excludeSlow.
	if until, excluded := s.mu.excludedUntil[partition]; excluded {
		if time.Now().Before(until) {
			return false
		}
		delete(s.mu.excludedUntil, partition)
	}
	return wanted
}

// isBusy reports whether the load would make a partition share a small batch now.
func (s *SharedCommitter) isBusy(partition int32) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isBusyLocked(partition, 0)
}

// isBusyLocked applies the policy to a partition's batch of the given size.
func (s *SharedCommitter) isBusyLocked(partition int32, bytes int) bool {
	active := s.mu.avgActivePartitions
	hasOtherPartitions := s.mu.rounds.hasOtherPartitions(partition) // the others commit now too, so sharing delays nobody
	areFrequent := active >= minFrequentPartitions && s.mu.rate.isHigh(time.Now())
	if hasOtherPartitions || areFrequent {
		active = max(active, minActivePartitions)
	}
	return s.policy.applies(active, bytes)
}

// JoinRound adds a partition to the member's next round, and returns the round's start. The partition should
// wait until then to commit changes that no caller is waiting for. JoinRound does not block.
//
// It is for a flow or for atomic calls, whose functions never wait for a commit. Their polls may be paced too.
func (s *SharedCommitter) JoinRound(partition int32, now time.Time) time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()

	start := s.mu.rounds.join(partition, now)
	if waitsForToken := start.Sub(now) > roundJoinTime; waitsForToken {
		s.mu.pacedUntil = start.Add(s.mu.rounds.interval)
	}
	return start
}

// PacedInterval returns the time between two rounds if the callers of JoinRound have just had to wait for one, and
// otherwise 0. It does not block.
func (s *SharedCommitter) PacedInterval(now time.Time) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()

	if now.After(s.mu.pacedUntil) {
		return 0
	}
	return s.mu.rounds.interval
}

// leaveRound records that a partition commits on its own producer, so that the shared transaction of its round
// does not wait for it. It accepts a nil receiver.
func (s *SharedCommitter) leaveRound(partition int32) {
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.mu.rounds.leave(partition, time.Now())
	}
}

func (s *SharedCommitter) countDueInRound() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.rounds.countDue(time.Now())
}

// waitAtGate blocks until the next transaction accepts participants. A partition whose last
// transaction was shared calls it before taking its batch, so that the batch grows during the wait.
func (s *SharedCommitter) waitAtGate(ctx context.Context) {
	s.mu.Lock()
	if s.mu.session == nil {
		s.mu.Unlock()
		return
	}
	gate := s.mu.gate
	s.mu.atGate++
	s.wakeIfEnoughLocked()
	s.mu.Unlock()

	select {
	case <-gate:
	case <-ctx.Done():
	}
}

func (s *SharedCommitter) countWaiting() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.atGate + len(s.mu.waiting)
}

// wakeIfEnoughLocked wakes Run if the number of partitions that it is waiting for has arrived.
func (s *SharedCommitter) wakeIfEnoughLocked() {
	if s.mu.atGate+len(s.mu.waiting) >= s.mu.wakeThreshold {
		wait.Notify(s.wake)
	}
}

// openGateLocked releases the partitions blocked in waitAtGate and returns their number.
func (s *SharedCommitter) openGateLocked() (released int) {
	close(s.mu.gate)
	s.mu.gate = make(chan struct{})

	released = s.mu.atGate
	s.mu.atGate = 0
	return released
}

// gather collects the participants of the next transaction in two phases. It first waits briefly for partitions
// to arrive in waitAtGate, where their batches keep growing. It then releases them all, and waits for them to
// take their batches and submit their offsets.
func (s *SharedCommitter) gather(ctx context.Context) []*participant {
	switch due := s.countDueInRound(); {
	case s.Linger > 0:
		wait.Sleep(ctx, s.Linger)
	case due > 0:
		s.awaitPartitions(ctx, due, roundGatherTimeout)
	default:
		// First wait for both the last transaction's partitions and the partitions that missed it, or the two
		// sets would take turns. Then settle for as many partitions as the last transaction had.
		merge := s.stats.mergeTimeout()
		if merge > 0 {
			s.awaitPartitions(ctx, s.stats.lastParticipants+s.stats.missedLast, merge)
		}
		s.awaitPartitions(ctx, s.stats.lastParticipants, s.stats.gatherTimeout()-merge)
	}
	s.stats.missedLast = 0

	s.mu.Lock()
	released := s.openGateLocked()
	expected := released + len(s.mu.waiting)
	s.mu.Unlock()

	// This wait needs a timeout too: a released partition may not join, because of a large batch or an ownership check.
	s.awaitPartitions(ctx, expected, max(s.stats.gatherTimeout(), time.Millisecond))
	return s.takeWaiting()
}

// takeWaiting removes and returns as many waiting participants as fit one transaction.
func (s *SharedCommitter) takeWaiting() []*participant {
	s.mu.Lock()
	defer s.mu.Unlock()

	n := countFitting(s.mu.waiting, maxSharedOffsets/len(s.Inputs()))
	taken := s.mu.waiting[:n:n]
	s.mu.waiting = s.mu.waiting[n:]
	now := time.Now()
	for _, p := range taken {
		s.mu.rounds.leave(p.partition, now)
	}

	if len(s.mu.waiting)+s.mu.atGate > 0 {
		wait.Notify(s.wake) // the others need another transaction
	}
	return taken
}

// countFitting returns how many participants from the front of waiting fit into one transaction, which is
// limited by maxCount and maxSharedBytes. The first participant may have any size, or it could never commit.
func countFitting(waiting []*participant, maxCount int) int {
	bytes := 0
	for i, p := range waiting {
		bytes += p.bytes
		tooLarge := i > 0 && bytes > maxSharedBytes
		if i == maxCount || tooLarge {
			return i
		}
	}
	return len(waiting)
}

// awaitPartitions blocks until the expected number of partitions is at the gate or waiting, the
// timeout expires or ctx ends.
func (s *SharedCommitter) awaitPartitions(ctx context.Context, expected int, timeout time.Duration) {
	t := time.NewTimer(timeout)
	defer t.Stop()

	for {
		s.mu.Lock()
		s.mu.wakeThreshold = expected
		reached := s.mu.atGate+len(s.mu.waiting) >= expected
		if reached {
			s.mu.wakeThreshold = 0
		}
		s.mu.Unlock()
		if reached {
			return
		}

		select {
		case <-s.wake:
		case <-t.C:
			expected = 0 // the next iteration resets wakeThreshold and returns
		case <-ctx.Done():
			expected = 0
		}
	}
}

// excludeSlow makes the partitions that delayed the transaction commit separately for slowExclusion.
func (s *SharedCommitter) excludeSlow(ps participants, isSlow func(*kgo.Record) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range ps {
		if slices.ContainsFunc(p.produced, isSlow) {
			s.mu.excludedUntil[p.partition] = time.Now().Add(slowExclusion)
		}
	}
}
