package explore

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

// Steps that delete the state.
const (
	purgeRunning = "an operator purges the snapshot topic while the service runs"
	purgeStopped = "an operator stops the service and purges the snapshot topic"
	rebuild      = "an operator rebuilds the state"
)

// action is an operator's step that has taken effect on a partition.
type action struct {
	do        string
	partition int32
	at        time.Time
	hadState  bool  // the snapshot partition had committed records
	logStart  int64 // of the snapshot partition, after a purge
}

func (a action) isPurge() bool { return a.do == purgeRunning || a.do == purgeStopped }

// reportedMismatch is a call of Trace.Mismatch.
type reportedMismatch struct {
	persistence.MismatchInfo
	member string
	at     time.Time
}

// causedMismatches lists the mismatches that each action can cause. The first is the one that it must cause if
// the
// partition has state. A rewind causes the others if the last events wrote no snapshot, or none did.
var causedMismatches = map[string][]persistence.Mismatch{
	rewind:             {persistence.OffsetBehind, persistence.OffsetAhead, persistence.SnapshotsEmptied},
	deleteOffsets:      {persistence.OffsetMissing},
	deleteInputOffsets: {persistence.OffsetMissing},
	rebuild:            {persistence.OffsetMissing, persistence.RebuildInterrupted},
	purgeRunning:       {persistence.SnapshotsEmptied, persistence.RebuildInterrupted},
	purgeStopped:       {persistence.SnapshotsEmptied, persistence.RebuildInterrupted},
}

// mismatchOptions returns the choices that the history's operator makes.
func (s *runner) mismatchOptions() (opts []persistence.Option) {
	choose := func(m persistence.Mismatch, c persistence.Choice, steps ...string) {
		if s.has(steps...) {
			opts = append(opts, persistence.OnMismatch(m, c))
		}
	}
	// A key of these histories stays in its partition.
	opts = append(opts, persistence.OnMismatch(persistence.PartitionCountChanged, persistence.Accept))
	// A tool's commit lacks the metadata that records the previous offset.
	choose(persistence.OffsetAhead, persistence.Accept, rewind)
	// Retention may have deleted processed events that wrote no snapshot.
	choose(persistence.OffsetBelowInput, persistence.Accept, deleteOffsets, deleteInputOffsets)
	if s.Service == onJobStep { // an early offset may have passed only watermark records, which write no snapshot
		choose(persistence.SnapshotsEmptied, persistence.Accept, rewind)
	}
	if s.Service == combined {
		choose(persistence.OffsetMissing, persistence.Rebuild, rebuild)
		choose(persistence.SnapshotsEmptied, persistence.Rebuild, purgeRunning, purgeStopped, rewind)
	}
	return opts
}

func (s *runner) noteMismatch(l *member, i persistence.MismatchInfo) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mismatches = append(s.mismatches, reportedMismatch{i, l.name, time.Now()})
	if i.Choice == persistence.Rebuild { // the offsets go back when the takeover commits
		s.offsetResets = append(s.offsetResets, offsetReset{s.since(), s.since() + settleTime})
	}
}

// noteAction records that a step has taken effect on a partition of a stopped service.
func (s *runner) noteAction(do string, id int32) {
	a := action{do: do, partition: id, at: time.Now()}
	defer s.lockLogs()()
	l := s.logs[s.w.State][id]
	a.hadState = s.catchUp(l) == nil && l.hasRecordsFrom(s.c.PartitionInfo(s.w.State, id).LogStartOffset)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.actions = append(s.actions, a)
}

func (l *tail) hasRecordsFrom(offset int64) bool {
	return slices.ContainsFunc(l.records, func(r *kgo.Record) bool { return r.Offset >= offset })
}

// purge deletes all records of the snapshot topic, between two transactions.
func (s *runner) purge(step Step) {
	s.removeSnapshots(s.TransactionTimeout, func() {
		for _, p := range s.c.PartitionInfos(s.w.State) {
			if p.LogStartOffset == p.HighWatermark {
				continue
			}
			l := s.logs[s.w.State][p.Partition]
			a := action{step.Do, p.Partition, time.Now(), l.hasRecordsFrom(p.LogStartOffset), p.HighWatermark}
			err := fakekafka.DeleteRecords(s.c, s.w.State, p.Partition, p.HighWatermark)
			l.gaps, l.next = l.gaps || l.next < p.HighWatermark, p.HighWatermark
			s.mu.Lock()
			s.logLocked("  partition %d of the snapshots starts at %d: %v", p.Partition, p.HighWatermark, err)
			s.actions = append(s.actions, a)
			s.mu.Unlock()
		}
	})
}

// awaitIdleGroup waits until the group has no members, and no transaction can still commit an offset.
func (s *runner) awaitIdleGroup(ctx context.Context) error {
	for g := s.c.GroupInfo(s.w.Group); g != nil && len(g.Members) > 0; g = s.c.GroupInfo(s.w.Group) {
		if ended(ctx.Done(), 500*time.Millisecond) {
			return ctx.Err()
		}
	}
	for id := range s.partitions.Load() {
		if _, err := s.offsets[s.w.Input].Stable(ctx, id); err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
			return err
		}
	}
	return nil
}

// restartsOf returns how often a partition's outputs may have started again, and when they last had to.
func (s *runner) restartsOf(id int32) (n int, since time.Time) {
	for _, a := range s.actions {
		deletesState := a.isPurge() || a.do == rebuild
		if a.partition != id || !deletesState {
			continue
		}
		n++
		if a.hadState {
			since = a.at
		}
	}
	return n, since
}

// checkMismatches checks that each reported mismatch follows from an operator's action. An action must be
// reported if it was a partition's only one; a second one can remove the evidence of the first.
func (s *runner) checkMismatches() {
	for id := range s.partitions.Load() {
		actions := slices.DeleteFunc(slices.Clone(s.actions), func(a action) bool { return a.partition != id })
		reports := slices.DeleteFunc(slices.Clone(s.mismatches), func(m reportedMismatch) bool { return m.Partition != id })
		for _, m := range reports {
			if !slices.ContainsFunc(actions, func(a action) bool { return !a.at.After(m.at) && slices.Contains(causedMismatches[a.do], m.Mismatch) }) {
				s.reportFault("FALSE MISMATCH: no action explains what member %s reports at %v: %v", m.member, m.at.Sub(s.began), m.MismatchError)
			}
		}

		if len(actions) != 1 || !actions[0].hadState {
			continue
		}
		a := actions[0]
		if !slices.ContainsFunc(reports, func(m reportedMismatch) bool {
			aheadAfterRewind := a.do == rewind && m.Mismatch == persistence.OffsetAhead
			return m.Mismatch == causedMismatches[a.do][0] || aheadAfterRewind
		}) {
			s.reportFault("UNREPORTED: %s at %v, and no member reports %s for partition %d", a.do, a.at.Sub(s.began), causedMismatches[a.do][0].String(), id)
		}
	}
}
