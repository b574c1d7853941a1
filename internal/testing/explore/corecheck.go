package explore

import (
	"errors"
	"fmt"

	"github.com/kafkafence/persistence"
)

// check compares the logs with the writes that were acknowledged and refused.
func (s *core) check() {
	j := &coreChecker{s: s, seen: make([]int, len(s.writes)), hasOutput: make([]bool, len(s.writes))}
	for name := range s.logs {
		for _, l := range s.tails(name) {
			if l.gaps && name != s.w.Input {
				j.gaps = true
			}
		}
	}

	for id := range s.partitions.Load() {
		j.partition(id)
	}
	j.allWrites()
}

type coreChecker struct {
	s         *core
	seen      []int  // number of records of each write in the logs
	hasOutput []bool // for each write, whether an output is in the logs
	gaps      bool   // compaction may have removed records before they were read
}

// snapshot is a parsed record of the snapshot topic.
type snapshot struct {
	offset int64
	count
	write int
	owner int
}

func (j *coreChecker) partition(id int32) {
	s := j.s
	events := make(map[string][]int64)
	for _, r := range s.logs[s.w.Input][id].records {
		events[string(r.Key)] = append(events[string(r.Key)], r.Offset)
	}

	snapshots := j.snapshots(id, events)
	j.outputs(id, events)
	for key, all := range events {
		if log := snapshots[key]; len(log) == 0 || log[len(log)-1].n != len(all) {
			s.reportFault("COUNT: %s of partition %d has %d events, and its last snapshot is %+v", key, id, len(all), log[max(0, len(log)-1):])
		}
	}

	j.offsets(id, events, snapshots)
	for _, o := range s.owners {
		if o.partition != id {
			continue
		}
		for key := range events {
			_, last := before(events[key], o.resume)
			recovered := o.counts[key]
			missing := recovered.n == 0 && last >= 0
			outdated := recovered.n > 0 && recovered.source < last
			if missing || outdated {
				s.reportFault("GAP: member %s resumed partition %d at offset %d with %s as %+v, which lacks the event at offset %d",
					o.name, id, o.resume, key, recovered, last)
			}
		}
	}
}

// before returns the number of events below an offset, and the offset of the last of them, or -1.
func before(events []int64, offset int64) (n int, last int64) {
	last = -1
	for _, at := range events {
		if at < offset {
			n, last = n+1, at
		}
	}
	return n, last
}

// snapshots checks a partition's snapshots and returns them by key.
func (j *coreChecker) snapshots(id int32, events map[string][]int64) map[string][]snapshot {
	s, all, owner := j.s, make(map[string][]snapshot), -1
	for _, r := range s.logs[s.w.State][id].records {
		if isScratch(r.Key) {
			continue
		}
		key, at := string(r.Key), snapshot{offset: r.Offset}
		if _, err := fmt.Sscanf(string(r.Value), snapshotText, &at.n, &at.source, &at.write, &at.owner); err != nil {
			s.reportFault("MALFORMED: snapshot %q", r.Value)
			continue
		}
		j.seen[at.write]++
		log := all[key]
		if len(log) > 0 && log[len(log)-1].source > at.source {
			s.reportFault("REGRESSION: %s of partition %d: the snapshot %+v came after %+v", key, id, at, log[len(log)-1])
		}
		if n, _ := before(events[key], at.source+1); n != at.n {
			s.reportFault("COUNT: %s of partition %d: the snapshot %+v should count %d events", key, id, at, n)
		}
		if at.owner < owner {
			s.reportFault("STALE: partition %d: write %d of ownership %d came after one of ownership %d", id, at.write, at.owner, owner)
		}
		owner = max(owner, at.owner)
		all[key] = append(log, at)
	}
	return all
}

// outputs checks that each event has exactly one output, in order.
func (j *coreChecker) outputs(id int32, events map[string][]int64) {
	s, last := j.s, make(map[string]int)
	for _, r := range s.logs[s.topic("out")][id].records {
		var n, write, owner int
		if _, err := fmt.Sscanf(string(r.Value), outputText, &n, &write, &owner); err != nil {
			s.reportFault("MALFORMED: output %q", r.Value)
			continue
		}
		j.seen[write]++
		j.hasOutput[write] = true
		key := string(r.Key)
		if n != last[key]+1 {
			s.reportFault("OUTPUT: %s of partition %d: output %d of write %d, ownership %d, came after output %d", key, id, n, write, owner, last[key])
		}
		last[key] = n
	}
	for key, all := range events {
		if last[key] != len(all) {
			s.reportFault("OUTPUT: %s of partition %d has %d events, and its last output is %d", key, id, len(all), last[key])
		}
	}
}

// offsets checks that no committed offset was ahead of the persisted state.
func (j *coreChecker) offsets(id int32, events map[string][]int64, snapshots map[string][]snapshot) {
	s := j.s
	for _, at := range s.samples {
		if at.partition != id {
			continue
		}
		for key := range events {
			_, last := before(events[key], at.offset)
			persisted := int64(-1)
			for _, snapshot := range snapshots[key] {
				if snapshot.offset < at.end {
					persisted = max(persisted, snapshot.source)
				}
			}
			if last > persisted && !j.gaps {
				s.reportFault("AHEAD: at %v, offset %d of partition %d was committed; %s had an event at %d, and was persisted up to %d", at.at, at.offset, id, key, last, persisted)
			}
		}
	}
}

func (j *coreChecker) allWrites() {
	s := j.s
	for number, w := range s.writes {
		isAcknowledged := w.err == nil && !w.isAtomic

		// A later call's snapshot of the key replaces that of an atomic write if they fall into one transaction.
		mayLackSnapshot := w.isAtomic && j.hasOutput[number]
		n := j.seen[number]
		isComplete := n == w.size || (mayLackSnapshot && n == w.size-1)

		switch {
		case !w.done:
			s.reportFault("HANG: write %d of ownership %d never returned", number, w.owner)
		case w.err != nil && n > 0 && !errors.Is(w.err, persistence.ErrUnknownOutcome):
			s.reportFault("REFUSED: %d of %d records of write %d are in the logs, although it was refused: %v", n, w.size, number, w.err)
		case !isComplete && (isAcknowledged || n > 0) && !j.gaps:
			s.reportFault("MISSING: %d of %d records of write %d of ownership %d are in the logs: %v", n, w.size, number, w.owner, w.err)
		}
	}
}
