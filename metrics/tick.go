package metrics

import (
	"time"

	"github.com/kafkafence/persistence"
)

var (
	tickTime    = scrapeMetric{"partition_tick_timestamp_seconds", "The partition's time, up to which all ticks have run, as Unix time; 0 until it is known. Present only with OnTick or OnExpiry.", []string{"topic", "partition"}}
	tickOverdue = scrapeMetric{"partition_tick_overdue_seconds", "How long the partition's next tick or deadline has been due, with the reason for its wait; 0 while the partition has no time. Present only from a second.", []string{"topic", "partition", "reason"}}

	tickMetrics = []scrapeMetric{tickTime, tickOverdue}
)

// collectTick exports p.Tick, which must not be nil.
func collectTick(sendGauge func(m scrapeMetric, value float64, labels ...string), p persistence.PartitionHealth) {
	h, id := p.Tick, partitionLabel(p.Partition)
	sendGauge(tickTime, unixSeconds(h.Time, false), p.Topic, id)
	if h.Reason == "" {
		return
	}

	var overdue time.Duration
	if !h.Next.IsZero() {
		overdue = time.Since(h.Next)
	}
	sendGauge(tickOverdue, overdue.Seconds(), p.Topic, id, h.Reason)
}
