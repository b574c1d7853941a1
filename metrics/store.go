package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kafkafence/persistence"
)

// These metrics are present only for a member with a local store or standbys.
var (
	diskBytes       = scrapeMetric{"store_disk_bytes", "Size of the local store's files; 0 for copies in memory.", nil}
	cacheLookups    = scrapeMetric{"store_cache_lookups_total", "Lookups in the caches of the local store, by cache and result.", []string{"cache", "result"}}
	copies          = scrapeMetric{"store_copies", "Number of local copies of snapshot partitions, by role.", []string{"role"}}
	copyWarm        = scrapeMetric{"store_copy_warm", "1 if a takeover would not have to wait for this copy, otherwise 0.", []string{"partition", "role"}}
	copyLag         = scrapeMetric{"store_copy_lag_offsets", "Unread offsets below the last high watermark that this copy has seen.", []string{"partition", "role"}}
	copyBehind      = scrapeMetric{"store_copy_behind_seconds", "Time since this copy last had every committed snapshot. Absent until it has caught up once.", []string{"partition", "role"}}
	restoreProgress = scrapeMetric{"store_restore_progress_ratio", "Fraction of the snapshot partition's offsets that this copy has read, from 0 to 1. Present only during a restore.", []string{"partition", "role"}}
	discards        = scrapeMetric{"store_copy_discards_total", "Times that this partition's copy was discarded because it was damaged or might differ from the topic.", []string{"partition"}}

	storeMetrics = []scrapeMetric{diskBytes, cacheLookups, copies, copyWarm, copyLag, copyBehind, restoreProgress, discards}
)

// Values of the "role" label.
const owned, standby, unused = "owned", "standby", "unused"

func roleOf(c persistence.CopyHealth) string {
	switch {
	case c.Owned:
		return owned
	case c.Standby:
		return standby
	}
	return unused
}

func (c *Collector) collectStore(ch chan<- prometheus.Metric, sendGauge func(m scrapeMetric, value float64, labels ...string), h *persistence.StoreHealth) {
	sendCounter := func(m scrapeMetric, value int64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(c.desc(m), prometheus.CounterValue, float64(value), labels...)
	}
	sendGauge(diskBytes, float64(h.DiskBytes))
	sendCounter(cacheLookups, h.CacheHits, "state", "hit")
	sendCounter(cacheLookups, h.CacheMisses, "state", "miss")
	sendCounter(cacheLookups, h.BlockHits, "block", "hit")
	sendCounter(cacheLookups, h.BlockMisses, "block", "miss")
	perRole := map[string]int{owned: 0, standby: 0, unused: 0}
	for _, local := range h.Copies {
		id, role := partitionLabel(local.Partition), roleOf(local)
		perRole[role]++
		sendCounter(discards, int64(local.Discards), id)
		if role == unused { // it is not followed, so its lag is unknown
			continue
		}
		sendGauge(copyWarm, boolValue(local.Warm), id, role)
		sendGauge(copyLag, float64(local.Lag()), id, role)
		if local.Behind >= 0 {
			sendGauge(copyBehind, local.Behind.Seconds(), id, role)
		}
		if local.Restoring {
			sendGauge(restoreProgress, float64(local.Position-local.Start)/float64(max(local.End-local.Start, 1)), id, role)
		}
	}
	for role, n := range perRole {
		sendGauge(copies, float64(n), role)
	}
}
