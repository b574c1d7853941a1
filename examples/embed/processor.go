package main

import (
	"cmp"
	"context"
	"errors"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// processor counts the orders of each customer, and emits a receipt with the count for each order.
type processor struct {
	snapshots, receipts string
	beforeWrite         func()                           // lets the scenario pause a goroutine
	rejected            func(customer []byte, why error) // called for a write whose partition has moved
}

// run returns nil after ctx is canceled.
func (p processor) run(ctx context.Context, opts ...persistence.Option) error {
	module, err := persistence.New(append(opts, persistence.SnapshotTopic(p.snapshots), persistence.CreateSnapshotTopic(-1, nil), persistence.RecoverAtTakeover())...)
	if err != nil {
		return err
	}
	return errors.Join(module.Run(ctx, handleByKey(module, p.count)), module.Close(context.Background()))
}

// handleByKey returns a handler that processes each key's records on a goroutine, and then marks them as processed. The
// goroutines' writes share a transaction. Run ignores an error that a revocation has caused, and the next owner receives the records.
func handleByKey(module *persistence.Module, process func(context.Context, *persistence.Module, []*kgo.Record) error) persistence.Handler {
	return func(ctx context.Context, p *persistence.Partition) error {
		for {
			records, err := p.Poll(ctx)
			if err != nil {
				return err
			}

			byKey := make(map[string][]*kgo.Record)
			for _, record := range records {
				if len(record.Key) > 0 { // a snapshot needs a key
					byKey[string(record.Key)] = append(byKey[string(record.Key)], record)
				}
			}

			results := make(chan error)
			for _, ofKey := range byKey {
				go func() { results <- process(ctx, module, ofKey) }()
			}
			for range byKey {
				err = cmp.Or(err, <-results)
			}
			if err != nil {
				return err
			}

			for _, record := range records {
				if err := p.Done(record); err != nil {
					return err
				}
			}
		}
	}
}

// count processes one customer's orders. ctx ties every call to the ownership that has polled them.
func (p processor) count(ctx context.Context, module *persistence.Module, orders []*kgo.Record) error {
	state, _, err := module.Recover(ctx, orders[0].Key)
	if err != nil {
		return err
	}

	var receipts []*kgo.Record
	for _, order := range orders {
		if state.Contains(order) { // redelivered, because the committed offset trails the snapshots
			continue
		}
		n, _ := strconv.Atoi(string(state.Value)) // 0 for a new customer
		state = state.Update(order, []byte(strconv.Itoa(n+1)))
		receipts = append(receipts, &kgo.Record{Topic: p.receipts, Key: order.Key, Value: state.Value})
	}

	// Apply is Write with outputs. It blocks until the transaction has committed, or the brokers have rejected it.
	p.beforeWrite()
	err = module.Apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: receipts})
	if errors.Is(err, persistence.ErrNotOwned) {
		p.rejected(state.Key, err)
	}
	return err
}
