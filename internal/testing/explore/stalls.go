package explore

import "time"

// progressTimeout is the ProgressTimeout of combined histories. It is below their longest persist interval, which
// must not count as a stall.
const progressTimeout = 5 * time.Second

// checkNoStall checks that no member reports a stalled partition. It applies once all faults have ended.
func (s *runner) checkNoStall() {
	// With room for one key, each window that a partial outage has left open takes a commit, and the input does wait for them.
	commitsEachKeySlowly := s.Stores.CacheBudget == 1 && s.Linger+s.Interval >= 30*time.Millisecond
	if !s.undisturbed || (commitsEachKeySlowly && s.has(partialOutages...)) {
		return
	}
	for _, l := range s.running() {
		if l.module == nil {
			continue
		}
		for _, p := range l.module.Health().Partitions {
			if p.Stall != nil {
				s.reportFault("STALL: all faults have ended, and member %s reports for partition %d: %+v", l.name, p.Partition, *p.Stall)
				s.undisturbed = false // one report is enough
			}
		}
	}
}
