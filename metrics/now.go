package metrics

import (
	"context"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// scrapeMetric describes a metric whose value is read at scrape time. Its labels are in addition to
// the collector's "group" label.
type gauge struct {
	name, help string
	labels     []string
}

var (
	ready     = gauge{"ready", "1 if the member serves everything that is assigned to it.", nil}
	joined    = gauge{"joined", "1 if the member is in its group.", nil}
	stages    = gauge{"partitions", "Assigned partitions, by how far the member has come with them.", []string{"stage"}}
	lag       = gauge{"input_lag_offsets", "Offsets of the input that are not done.", []string{"topic", "partition"}}
	open      = gauge{"input_open_offsets", "Offsets of the input that wait for an open transaction.", []string{"topic", "partition"}}
	mergeWait = gauge{"merge_wait_seconds", "How long this input has been holding up the other inputs of its partition.", []string{"topic", "partition", "reason"}}
	waiting   = gauge{"writes_waiting", "Writes that are queued or in flight.", []string{"topic", "partition"}}
	progress  = gauge{"recovery_progress_ratio", "How much of its snapshots a partition has read, while it recovers.", []string{"topic", "partition"}}
	remaining = gauge{"recovery_remaining_seconds", "An estimate of how long a partition's recovery goes on.", []string{"topic", "partition"}}

	calls     = gauge{"flow_call_duration_seconds", "Calls of folds, timers and transforms, with their retries.", nil}
	letters   = gauge{"flow_dead_letters_total", "Dead letters that were committed, by cause.", []string{"cause"}}
	inFlight  = gauge{"flow_events_in_flight", "Events that were taken and are not done.", nil}
	keys      = gauge{"flow_keys", "Keys in memory.", nil}
	unsaved   = gauge{"flow_keys_unsaved", "Keys with changes that are not committed yet.", nil}
	timersDue = gauge{"flow_timers_due", "Keys with a timer whose time has come.", nil}
)

func (c *Collector) desc(g gauge) *prometheus.Desc {
	return prometheus.NewDesc("persistence_"+g.name, g.help, g.labels, c.labels)
}

// Describe implements prometheus.Collector.
func (c *Collector) Describe(to chan<- *prometheus.Desc) {
	if c.broken != nil {
		to <- prometheus.NewInvalidDesc(c.broken)
		return
	}
	for _, e := range c.events {
		e.Describe(to)
	}
	shown := []gauge{ready, joined, stages, lag, open, mergeWait, waiting, progress, remaining}
	if len(c.flows) > 0 {
		shown = append(shown, calls, letters, inFlight, keys, unsaved, timersDue)
	}
	for _, g := range shown {
		to <- c.desc(g)
	}
}

// Collect implements prometheus.Collector. If the brokers do not respond, it blocks for up to 3
// seconds and omits the consumer lag metrics.
func (c *Collector) Collect(to chan<- prometheus.Metric) {
	for _, e := range c.events {
		e.Collect(to)
	}
	show := func(g gauge, value float64, labels ...string) {
		to <- prometheus.MustNewConstMetric(c.desc(g), prometheus.GaugeValue, value, labels...)
	}
	c.collectHealth(show)
	for _, l := range c.lags() {
		show(lag, float64(l.Behind()), l.Topic, number(l.Partition))
		show(open, float64(l.Open()), l.Topic, number(l.Partition))
	}
	if len(c.flows) > 0 {
		c.collectFlows(to, show)
	}
}

func (c *Collector) collectHealth(show func(g gauge, value float64, labels ...string)) {
	h := c.module.Health()
	show(joined, truth(h.Joined))
	show(ready, truth(h.Ready() == nil))
	in := make(map[persistence.Stage]int)
	for _, p := range h.Partitions {
		in[p.Stage]++
		id := number(p.Partition)
		show(waiting, float64(p.Waiting), p.Topic, id)
		if p.Merge != nil {
			for _, w := range p.Merge.Waits {
				show(mergeWait, w.Waited.Seconds(), w.Topic, id, w.Reason)
			}
		}
		if r := p.Recovery; (p.Stage == persistence.StageTakeover || p.Stage == persistence.StageRecovery) && r != nil && r.Target > r.Start {
			show(progress, float64(r.Position-r.Start)/float64(r.Target-r.Start), p.Topic, id)
			show(remaining, r.Left().Seconds(), p.Topic, id)
		}
	}
	for s := persistence.StageTakeover; s <= persistence.StageInterrupted; s++ {
		show(stages, float64(in[s]), s.String())
	}
}

// cachedLag returns the consumer lag. Scrapes within lagCacheTTL of each other share one fetch.
func (c *Collector) lags() []persistence.Lag {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.asked) >= lagAge {
		ctx, cancel := context.WithTimeout(context.Background(), lagPatience)
		defer cancel()
		c.lag, _ = c.module.Lag(ctx) // partitions that failed are omitted
		c.asked = time.Now()
	}
	return c.lag
}

func (c *Collector) collectFlows(to chan<- prometheus.Metric, show func(g gauge, value float64, labels ...string)) {
	var all flow.Stats
	for _, f := range c.flows {
		all.Add(f.Stats())
	}
	buckets, below := make(map[float64]uint64), uint64(0)
	for i, n := range all.Calls.Buckets[:len(all.Calls.Buckets)-1] {
		below += n
		buckets[all.Calls.Bound(i).Seconds()] = below
	}
	to <- prometheus.MustNewConstHistogram(c.desc(calls), all.Calls.Count(), all.Calls.Total.Seconds(), buckets)
	for cause, n := range all.DeadLetters {
		to <- prometheus.MustNewConstMetric(c.desc(letters), prometheus.CounterValue, float64(n), cause)
	}
	show(inFlight, float64(all.InFlight))
	show(keys, float64(all.Keys))
	show(unsaved, float64(all.Unsaved))
	show(timersDue, float64(all.TimersDue))
}

func number(partition int32) string { return strconv.Itoa(int(partition)) }

func truth(is bool) float64 {
	if is {
		return 1
	}
	return 0
}
