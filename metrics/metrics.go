// Package metrics exports Prometheus metrics for a module and the flows that run on it, including readiness,
// consumer lag, transactions, fencing, dead-letter records, standbys, the local store and a sink's database:
//
//	prometheus.MustRegister(metrics.New(module, accounts))
//
// For a job of package stream, use [NewJob].
//
// metrics/README.md lists all names and labels. The module's counters start at 0 when [New] is called. Gauges
// are read at scrape time, and consumer lag is fetched from the brokers. Labels never contain record keys.
package metrics

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

// Flow is a *flow.Flow or a *flow.Transformer.
type Flow interface{ Stats() flow.Stats }

// Collector is a prometheus.Collector for one module. It is safe for concurrent use.
type Collector struct {
	module       *persistence.Module
	flows        []Flow
	traceErr     error // error from registering the trace hooks; Describe reports it
	labels       prometheus.Labels
	traceMetrics []prometheus.Collector

	// mu guards the cached consumer lag, and is held while fetching it.
	mu           sync.Mutex
	lag          []persistence.Lag
	lagFetchedAt time.Time
}

// New returns a collector for a module and the flows that run on it. Call it before the module runs;
// otherwise registering the collector fails. Modules that share a registry need different consumer
// groups.
func New(module *persistence.Module, flows ...Flow) *Collector {
	group, _ := sealed.Open(module).Client().OptValue(kgo.ConsumerGroup).(string)
	c := &Collector{module: module, flows: flows, labels: prometheus.Labels{"group": group}}
	c.traceErr = module.AddTrace(c.newTrace())
	return c
}

// lagCacheTTL is how long fetched consumer lag is reused across scrapes.
const lagCacheTTL = time.Second

// lagTimeout limits the broker requests for consumer lag. It is below Prometheus' default
// scrape_timeout of 10 s.
const lagTimeout = 3 * time.Second

// newTrace creates the counters and histograms, and returns the trace hooks that update them.
func (c *Collector) newTrace() persistence.Trace {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		v := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "persistence_" + name, Help: help, ConstLabels: c.labels}, labels)
		c.traceMetrics = append(c.traceMetrics, v)
		return v
	}
	histogram := func(name, help string, buckets []float64, labels ...string) *prometheus.HistogramVec {
		v := prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: "persistence_" + name, Help: help, ConstLabels: c.labels, Buckets: buckets}, labels)
		c.traceMetrics = append(c.traceMetrics, v)
		return v
	}
	seconds := prometheus.ExponentialBuckets(0.001, 2, 16) // up to 33 s
	minutes := prometheus.ExponentialBuckets(0.01, 4, 10)  // up to 44 min

	takeovers := histogram("takeover_duration_seconds", "Time to take over an assigned partition until its handler starts, by source of the resume offset.", seconds, "from")
	recoveries := histogram("recovery_duration_seconds", "Time to restore a partition's state from the snapshot topic, by outcome.", minutes, "outcome")
	transactions := histogram("transaction_duration_seconds", "Duration of a partition's transactions, including retries, by outcome.", seconds, "outcome")
	records := histogram("transaction_records", "Number of snapshot and output records per committed transaction of a partition.", prometheus.ExponentialBuckets(1, 4, 9)).WithLabelValues()
	writes := counter("writes_total", "Writes whose transaction has finished, by outcome.", "outcome")
	released := counter("partitions_given_up_total", "Partitions released by this member, by reason.", "reason")
	fences := counter("fences_total", "Fencing events: commits rejected for a stale group generation, by whether the member kept the partition.", "outcome")
	mismatches := counter("mismatches_total", "Inconsistencies detected between the committed offset, the snapshot topic and the input topic, by kind and action taken.", "mismatch", "choice")
	renewals := counter("producers_renewed_total", "Transactional producers that were replaced with a new one.").WithLabelValues()
	stuck := counter("handlers_stuck_total", "Times that a partition handler exceeded HandlerTimeout.").WithLabelValues()
	repeats := counter("repeated_calls_total", "Calls that ProcessAtomically has repeated, because they had run ahead of an earlier record that they depend on.", "topic")
	expired := counter("merge_wait_expired_total", "Times that MergeWait expired while an open transaction blocked this input.", "topic")

	type outcome struct {
		took   prometheus.Observer
		writes prometheus.Counter
	}
	newOutcome := func(name string) outcome {
		return outcome{transactions.WithLabelValues(name), writes.WithLabelValues(name)}
	}
	committed, failed := newOutcome("committed"), newOutcome("failed")
	survived, fatal := fences.WithLabelValues("survived"), fences.WithLabelValues("fatal")
	for _, r := range releaseReasons { // export zeros, or increase() would miss the first event
		released.WithLabelValues(r.name)
	}
	consumer := sealed.Open(c.module).Client()
	return persistence.Trace{
		TakenOver: func(i persistence.TakeoverInfo) {
			takeovers.WithLabelValues(i.ResumeFrom).Observe(i.Took.Seconds())
			if inputs := consumer.GetConsumeTopics(); len(inputs) > 1 { // known only once the module runs
				for _, topic := range inputs {
					expired.WithLabelValues(topic)
				}
			}
		},
		Mismatch: func(i persistence.MismatchInfo) {
			mismatches.WithLabelValues(i.Mismatch.String(), i.Choice.String()).Inc()
		},
		GivenUp: func(i persistence.GiveUpInfo) { released.WithLabelValues(releaseReason(i.Reason)).Inc() },
		RecoveryDone: func(i persistence.RecoveryInfo) {
			recoveries.WithLabelValues(recoveryOutcome(i.Err)).Observe(i.Took.Seconds())
		},
		Transaction: func(i persistence.TransactionInfo) {
			o := committed
			if i.Err != nil {
				o = failed
			} else {
				records.Observe(float64(i.Records))
			}
			o.took.Observe(i.Took.Seconds())
			o.writes.Add(float64(i.Writes))
		},
		FenceSurvived:    func(persistence.FenceInfo) { survived.Inc() },
		Fenced:           func(persistence.FenceInfo) { fatal.Inc() },
		HandlerStuck:     func(persistence.HandlerStuckError) { stuck.Inc() },
		ProducerRenewed:  func(persistence.RenewInfo) { renewals.Inc() },
		CallRepeated:     func(i persistence.RepeatInfo) { repeats.WithLabelValues(i.Topic).Inc() },
		MergeWaitExpired: func(i persistence.MergeWaitInfo) { expired.WithLabelValues(i.Topic).Inc() },
	}
}

// releaseReasons maps the error that ended an ownership to its "reason" label. The last entry is the
// fallback.
var releaseReasons = []struct {
	err  error
	name string
}{{persistence.ErrRevoked, "revoked"}, {persistence.ErrLost, "lost"}, {persistence.ErrFenced, "fenced"}, {persistence.ErrClosed, "closed"}, {nil, "refused"}}

func releaseReason(err error) string {
	for _, r := range releaseReasons {
		if errors.Is(err, r.err) {
			return r.name
		}
	}
	return releaseReasons[len(releaseReasons)-1].name
}

// recoveryOutcome returns the "outcome" label for a recovery's error. "cut short" means that a
// rebalance or shutdown interrupted the recovery, which is normal.
func recoveryOutcome(err error) string {
	_, stalled := errors.AsType[*persistence.RecoveryStalledError](err)
	switch {
	case err == nil:
		return "complete"
	case stalled:
		return "stalled"
	case errors.Is(err, persistence.ErrRevoked), errors.Is(err, persistence.ErrLost), errors.Is(err, persistence.ErrClosed), errors.Is(err, context.Canceled):
		return "cut short"
	}
	return "failed"
}
