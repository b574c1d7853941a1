package main

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const ticksTopic = "ticks"

func init() {
	programs["sequential-with-ticks"] = func(ctx context.Context) error { return processWithTicks(ctx, countThenReject) }
	programs["counter-with-ticks"] = func(ctx context.Context) error { return processWithTicks(ctx, countOrder(addAmount)) }
}

// processWithTicks adds a frequent and a daily tick to a sequential loop. Each writes a record with its interval and its time.
func processWithTicks(ctx context.Context, fn recordFunc) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		for _, every := range []time.Duration{200 * time.Millisecond, 24 * time.Hour} {
			module.OnTick(every, func(tick *kgo.Record) error {
				announcement := output(tick.Partition, every, tick.Timestamp.UnixMilli())
				announcement.Topic = ticksTopic
				return module.Emit(tick.Context, announcement)
			})
		}
		return module.ProcessSequentially(ctx, func(e *kgo.Record) error { return fn(module, e) })
	}, *input)
}
