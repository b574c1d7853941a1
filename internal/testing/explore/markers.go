package explore

import "github.com/kafkafence/persistence/internal/testing/fakekafka"

// checkMarkers marks the history as inconclusive if the snapshot topic lacks an abort marker; see fakekafka.LacksAbortMarker.
func (s *runner) checkMarkers() {
	for id := range s.partitions.Load() {
		if fakekafka.LacksAbortMarker(s.w.Ctx, s.c, s.w.Admin, s.w.State, id) {
			s.logf("  partition %d of the snapshots lists an aborted transaction without its marker: the history is inconclusive", id)
			s.mu.Lock()
			s.result.Inconclusive = true
			s.mu.Unlock()
		}
	}
}
