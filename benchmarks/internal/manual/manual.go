// Package manual holds the programs of the README and the manual, so that the benchmarks measure the code that users copy.
package manual

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Fold is the README's fold, in the service of the getting-started page.
type Fold struct {
	Output string // the topic of the discounts
}

// Run runs the service until ctx is canceled.
func (f Fold) Run(ctx context.Context, opts ...persistence.Option) error { return f.run(ctx, opts...) }

// Submit runs the embedding page's function with Submit in one goroutine until ctx is canceled, and closes the module.
func Submit(ctx context.Context, m *persistence.Module) error {
	return consumeInOrder(ctx, m, func(order *kgo.Record) error { return count(m, order) })
}

// BatchSender is the part of a postgres.Tx that [Apply] uses. A pgx.Tx has it too.
type BatchSender interface {
	SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
}

// Apply is the function of the manual's PostgreSQL sink. It adds each order's cents to the table totals.
func Apply(ctx context.Context, tx BatchSender, orders []*kgo.Record) error {
	return applyOrders(ctx, tx, orders)
}
