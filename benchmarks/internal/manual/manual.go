// Package manual holds the programs of the README and the manual, so that the benchmarks measure the code that users copy.
package manual

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// Fold is the README's fold, in the service of the getting-started page.
type Fold struct {
	Output  string // the topic of the discounts
	OnEvent func() // called before each event, concurrently
}

// Run runs the service until ctx is canceled.
func (f Fold) Run(ctx context.Context, opts ...persistence.Option) error { return f.run(ctx, opts...) }

func (f Fold) observed(ctx context.Context, k *flow.Key[int], order *kgo.Record) error {
	f.OnEvent()
	return f.countOrder(ctx, k, order)
}

// Processor is a function that counts a record, and a loop that calls it for each record. The loop runs until ctx is
// canceled, and closes the module.
type Processor struct {
	Count func(*persistence.Module, *kgo.Record) error
	Loop  func(ctx context.Context, m *persistence.Module, process func(*kgo.Record) error) error
}

// The existing processors.
var (
	Submit       = Processor{count, consumeInOrder}
	Write        = Processor{countAndWait, consumeInOrder}
	WriteInLanes = Processor{countAndWait, consume}
)

// BatchSender is the part of a postgres.Tx that [Apply] uses. A pgx.Tx has it too.
type BatchSender interface {
	SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
}

// Apply is the function of the manual's PostgreSQL sink. It adds each order's cents to the table totals.
func Apply(ctx context.Context, tx BatchSender, orders []*kgo.Record) error {
	return applyOrders(ctx, tx, orders)
}
