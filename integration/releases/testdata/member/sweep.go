package main

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

func init() { programs["sweep"] = runSweep }

// runSweep stores each order, and expires all orders at each full hour. An event without a value only advances the time.
func runSweep(ctx context.Context) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		module.OnTick(time.Hour, func(tick *kgo.Record) error { return expireOrders(module, tick) })
		return module.ProcessSequentially(ctx, func(e *kgo.Record) error {
			if len(e.Value) == 0 {
				return nil
			}
			return addAmount(module, e, string(e.Key), 1)
		})
	}, *input)
}

func expireOrders(module *persistence.Module, tick *kgo.Record) error {
	for order, err := range module.Scan(tick.Context, nil) {
		if err != nil {
			return err
		}

		err = module.Apply(tick.Context, persistence.Batch{
			Snapshots: []persistence.Snapshot{order.Update(tick, nil)},
			Outputs:   []*kgo.Record{output(string(order.Key), tick.Timestamp.Unix())},
		})
		if err != nil {
			return err
		}
	}
	return nil
}
