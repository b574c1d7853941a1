package engine

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/retention"
)

func newRetentionMonitor(spec *Spec) *retention.Monitor {
	if spec.Step != nil {
		return retention.NewMonitor(spec.Links) // a job keeps its links until they are processed
	}
	return retention.NewMonitor(nil)
}

// warnOfRetention logs the outputs that Kafka would soon delete because of their event time.
func (d *driver) warnOfRetention(ctx context.Context, outputs []*kgo.Record) {
	if !d.f.spec.Clock.followsEvents() {
		return
	}
	d.f.retention.Check(ctx, d.p.Client(), outputs, func(f retention.Finding) {
		log := d.p.Logger().With("output", f.Topic, "timestamp", f.Timestamp.UTC(), "retention.ms", f.RetentionMillis)
		if f.Unknown != nil {
			log = log.With("assumed", "Kafka's default retention; the topic's own needs DescribeConfigs on it", "error", f.Unknown)
		}
		log.Warn("an output's timestamp is past or close to its topic's retention, so Kafka may delete it before it is read; raise the topic's retention.ms, or " +
			d.f.spec.Step.Say("set the record's Timestamp to the current time, unless the topic is a link", "set Output.Time with Stream.ToWith"))
	})
}
