package metrics

import (
	"context"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// scrapeMetric describes a metric whose value is read at scrape time. Its labels are in addition to
// the collector's "group" label.
type scrapeMetric struct {
	name, help string
	labels     []string
}

var (
	ready         = scrapeMetric{"ready", "1 if the member is serving all of its assigned partitions, otherwise 0.", nil}
	joined        = scrapeMetric{"joined", "1 if the member has joined its consumer group, otherwise 0.", nil}
	throttled     = scrapeMetric{"throttled", "1 for each quota to look for. Present only if a broker has throttled a request in the last 30 s.", []string{"quota"}}
	stages        = scrapeMetric{"partitions", "Number of assigned partitions, by lifecycle stage.", []string{"stage"}}
	lag           = scrapeMetric{"input_lag_offsets", "Consumer lag: unprocessed offsets below the input partition's high watermark. In a job's link, each event of a pack counts as an offset, and queued events count as processed.", []string{"topic", "partition"}}
	openOffsets   = scrapeMetric{"input_open_offsets", "Input offsets blocked by an open transaction: high watermark minus last stable offset.", []string{"topic", "partition"}}
	mergeWait     = scrapeMetric{"merge_wait_seconds", "How long this input has been blocking the other inputs of a join.", []string{"topic", "partition", "reason"}}
	stalled       = scrapeMetric{"partition_stalled_seconds", "How long a served partition has had input without progress, for each thing that it is waiting for. Present only after ProgressTimeout.", []string{"topic", "partition", "reason"}}
	failing       = scrapeMetric{"partition_failing", "Number of failures in the current run of dead letters. Present only while nearly all events of the partition fail, or many have unknown schema IDs.", []string{"topic", "partition"}}
	missingRows   = scrapeMetric{"partition_missing_rows", "Rows that a job's table lacks, because their records in this partition could not be decoded. Present only if there are any.", []string{"topic", "partition"}}
	pendingWrites = scrapeMetric{"writes_waiting", "Writes that are queued or in flight. The uncommitted writes of one call count as one.", []string{"topic", "partition"}}
	progress      = scrapeMetric{"recovery_progress_ratio", "Fraction of the snapshot partition that has been read, from 0 to 1. Present only during recovery.", []string{"topic", "partition"}}
	remaining     = scrapeMetric{"recovery_remaining_seconds", "Estimated time until the partition is recovered. Present only during recovery.", []string{"topic", "partition"}}

	calls       = scrapeMetric{"flow_call_duration_seconds", "Duration of fold, timer and transform calls, including retries.", nil}
	deadLetters = scrapeMetric{"flow_dead_letters_total", "Records committed to the dead letter queue (DLQ), by cause.", []string{"cause"}}
	inFlight    = scrapeMetric{"flow_events_in_flight", "Events that were polled but not yet folded or, in a transform, not yet committed.", nil}
	queued      = scrapeMetric{"flow_events_queued", "Events from a job's links that wait in memory for their event time.", nil}
	keys        = scrapeMetric{"flow_keys", "Number of keys held in memory, or with a local store in the copies of owned partitions.", nil}
	dirtyKeys   = scrapeMetric{"flow_keys_unsaved", "Number of dirty keys, which have uncommitted changes.", nil}
	timersDue   = scrapeMetric{"flow_timers_due", "Number of keys with a timer that is due but has not fired yet.", nil}
	lateEvents  = scrapeMetric{"flow_late_events_total", "Events that came too late for their window, or that a fold reported as late.", nil}
	watermark   = scrapeMetric{"flow_watermark_timestamp_seconds", "Lowest watermark of the member's partitions, as Unix time; 0 while an input has had no event. Present only with WatermarkClock.", nil}
)

func (c *Collector) desc(m scrapeMetric) *prometheus.Desc {
	return prometheus.NewDesc("persistence_"+m.name, m.help, m.labels, c.labels)
}

// Describe implements prometheus.Collector.
func (c *Collector) Describe(ch chan<- *prometheus.Desc) {
	if c.traceErr != nil {
		ch <- prometheus.NewInvalidDesc(c.traceErr)
		return
	}
	for _, e := range c.traceMetrics {
		e.Describe(ch)
	}
	scraped := []scrapeMetric{ready, joined, throttled, stages, lag, openOffsets, mergeWait, stalled, failing, missingRows, pendingWrites, progress, remaining}
	if len(c.flows) > 0 {
		scraped = append(scraped, calls, deadLetters, inFlight, queued, keys, dirtyKeys, timersDue, lateEvents, watermark)
	}
	for _, m := range slices.Concat(scraped, eventTimeMetrics, tickMetrics, storeMetrics, externalMetrics) {
		ch <- c.desc(m)
	}
}

// Collect implements prometheus.Collector. If the brokers do not respond, it blocks for up to 3
// seconds and omits the consumer lag metrics.
func (c *Collector) Collect(ch chan<- prometheus.Metric) {
	for _, e := range c.traceMetrics {
		e.Collect(ch)
	}
	sendGauge := func(m scrapeMetric, value float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(c.desc(m), prometheus.GaugeValue, value, labels...)
	}
	h := c.module.Health()
	collectHealth(sendGauge, h)
	c.collectExternal(ch, sendGauge, h.Partitions)
	if h.Store != nil {
		c.collectStore(ch, sendGauge, h.Store)
	}
	for _, l := range c.cachedLag() {
		sendGauge(lag, float64(l.Behind()), l.Topic, partitionLabel(l.Partition))
		sendGauge(openOffsets, float64(l.Open()), l.Topic, partitionLabel(l.Partition))
	}
	if len(c.flows) > 0 {
		c.collectFlows(ch, sendGauge)
	}
}

func collectHealth(sendGauge func(m scrapeMetric, value float64, labels ...string), h persistence.Health) {
	sendGauge(joined, boolValue(h.Joined))
	sendGauge(ready, boolValue(h.Ready() == nil))
	for _, quota := range h.Throttled {
		sendGauge(throttled, 1, quota)
	}

	perStage := make(map[persistence.Stage]int)
	for _, p := range h.Partitions {
		perStage[p.Stage]++
		id := partitionLabel(p.Partition)
		sendGauge(pendingWrites, float64(p.Waiting), p.Topic, id)
		if p.Stall != nil {
			for _, reason := range p.Stall.Reasons {
				sendGauge(stalled, p.Stall.Stalled.Seconds(), p.Topic, id, reason)
			}
		}
		if p.Failing != nil {
			sendGauge(failing, float64(p.Failing.Failures), p.Topic, id)
		}
		if p.MissingRows > 0 {
			sendGauge(missingRows, float64(p.MissingRows), p.Topic, id)
		}
		if p.EventTime != nil {
			collectEventTime(sendGauge, p)
		}
		if p.Tick != nil {
			collectTick(sendGauge, p)
		}
		if p.Merge != nil {
			for _, w := range p.Merge.Waits {
				sendGauge(mergeWait, w.Waited.Seconds(), w.Topic, id, w.Reason)
			}
		}
		isRecovering := p.Stage == persistence.StageTakeover || p.Stage == persistence.StageRecovery
		if r := p.Recovery; isRecovering && r != nil && r.Target > r.Start {
			sendGauge(progress, float64(r.Position-r.Start)/float64(r.Target-r.Start), p.Topic, id)
			sendGauge(remaining, r.Left().Seconds(), p.Topic, id)
		}
	}
	for s := persistence.StageTakeover; s <= persistence.StageInterrupted; s++ {
		sendGauge(stages, float64(perStage[s]), s.String())
	}
}

// cachedLag returns the consumer lag. Scrapes within lagCacheTTL of each other share one fetch.
func (c *Collector) cachedLag() []persistence.Lag {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.lagFetchedAt) >= lagCacheTTL {
		ctx, cancel := context.WithTimeout(context.Background(), lagTimeout)
		defer cancel()
		c.lag, _ = c.module.Lag(ctx) // partitions that failed are omitted
		c.lagFetchedAt = time.Now()
	}
	return c.lag
}

func (c *Collector) collectFlows(ch chan<- prometheus.Metric, sendGauge func(m scrapeMetric, value float64, labels ...string)) {
	total := sumStats(c.flows)
	buckets, count := make(map[float64]uint64), uint64(0)
	for i, n := range total.Calls.Buckets {
		count += n
		if i < len(total.Calls.Buckets)-1 { // the last bucket has no bound
			buckets[total.Calls.Bound(i).Seconds()] = count
		}
	}
	ch <- prometheus.MustNewConstHistogram(c.desc(calls), count, total.Calls.Total.Seconds(), buckets)
	for cause, n := range total.DeadLetters {
		ch <- prometheus.MustNewConstMetric(c.desc(deadLetters), prometheus.CounterValue, float64(n), cause)
	}
	sendGauge(inFlight, float64(total.InFlight))
	sendGauge(queued, float64(total.Queued))
	sendGauge(keys, float64(total.Keys))
	sendGauge(dirtyKeys, float64(total.Unsaved))
	sendGauge(timersDue, float64(total.TimersDue))
	ch <- prometheus.MustNewConstMetric(c.desc(lateEvents), prometheus.CounterValue, float64(total.LateEvents))
	if !total.Watermark.IsZero() {
		hasEnded := total.Watermark.Year() >= 9999
		sendGauge(watermark, unixSeconds(total.Watermark, hasEnded))
	}
}

// sumStats adds up the current metrics of flows. The watermark is the lowest one that is not zero.
func sumStats(flows []Flow) flow.Stats {
	total := flow.Stats{DeadLetters: make(map[string]uint64)}
	for _, f := range flows {
		s := f.Stats()
		total.Calls.Total += s.Calls.Total
		for i, n := range s.Calls.Buckets {
			total.Calls.Buckets[i] += n
		}
		for cause, n := range s.DeadLetters {
			total.DeadLetters[cause] += n
		}

		total.InFlight += s.InFlight
		total.Queued += s.Queued
		total.Keys += s.Keys
		total.Unsaved += s.Unsaved
		total.TimersDue += s.TimersDue
		total.LateEvents += s.LateEvents

		isLower := !s.Watermark.IsZero() && s.Watermark.Before(total.Watermark)
		if isLower || total.Watermark.IsZero() {
			total.Watermark = s.Watermark
		}
	}
	return total
}

func partitionLabel(partition int32) string { return strconv.Itoa(int(partition)) }

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
