package metrics

import (
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/stream"
)

// NewJob returns a collector for all steps of a job. For each step, it exports the same metrics as [New] plus
// the progress of the step's backfill, with JOB.STEP as the "group" label. Call NewJob before the member
// runs; otherwise registering the collector fails.
//
// The collector is safe for concurrent use. If the brokers do not respond, a scrape blocks for up to 3
// seconds, however many steps there are, and omits the consumer lag.
func NewJob(member *stream.Member) prometheus.Collector {
	job := jobCollector{member: member}
	for _, s := range sealed.Open(member).Steps() {
		job.steps = append(job.steps, New(s.Module, s))
	}
	return job
}

var backfillRemaining = scrapeMetric{"backfill_remaining_keys", "Estimated number of keys that a step's backfill has yet to visit in this member. Present only while it runs.", nil}

type jobCollector struct {
	member *stream.Member
	steps  []*Collector // in the order of Health.Steps
}

func (job jobCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, c := range job.steps {
		c.Describe(ch)
		ch <- c.desc(backfillRemaining)
	}
}

func (job jobCollector) Collect(ch chan<- prometheus.Metric) {
	var collecting sync.WaitGroup
	for _, c := range job.steps {
		collecting.Go(func() { c.Collect(ch) })
	}
	job.collectBackfills(ch)
	collecting.Wait()
}

// collectBackfills exports no ratio, because that would fall whenever a partition finishes, and could not be summed over the members.
func (job jobCollector) collectBackfills(ch chan<- prometheus.Metric) {
	for i, step := range job.member.Health().Steps {
		if b := step.Backfill; b != nil {
			ch <- prometheus.MustNewConstMetric(job.steps[i].desc(backfillRemaining), prometheus.GaugeValue, float64(b.TotalKeys-b.Keys))
		}
	}
}
