package manual

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// These functions are copies from the README and the manual. TestTheProgramsAreThoseOfTheManual has the only
// differences.

func (f Fold) countOrder(_ context.Context, k *flow.Key[int], order *kgo.Record) error {
	if order.Value == nil { // the customer is deleted
		k.Delete()
		return nil
	}
	k.State++
	if k.State%3 == 0 {
		k.Emit(&kgo.Record{Topic: f.Output, Key: order.Key, Value: fmt.Appendf(nil, "free %s", order.Value)})
	}
	return nil
}

func (f Fold) run(ctx context.Context, opts ...persistence.Option) error {
	customers, err := flow.New(flow.Spec[int]{
		Codec: flow.JSON[int](1), // 1 is the version of the state's schema
		Fold:  f.countOrder,
	})
	if err != nil {
		return err
	}
	module, err := persistence.New(opts...)
	if err != nil {
		return err
	}
	return errors.Join(customers.Run(ctx, module), module.Close(context.Background()))
}

func countAtomically(module *persistence.Module, order *kgo.Record) error {
	if len(order.Key) == 0 {
		return nil // it belongs to no customer
	}
	state, _, err := module.Recover(order.Context, order.Key)
	if err != nil {
		return err
	}
	n, _ := strconv.Atoi(string(state.Value)) // 0 for a new customer
	return module.Write(order.Context, state.Update(order, []byte(strconv.Itoa(n+1))))
}

func (p Payments) pay(module Module, payment *kgo.Record) error {
	cents, err := strconv.Atoi(string(payment.Value))
	if err != nil {
		return module.DeadLetter(payment, "payments-dead", err)
	}
	if len(payment.Key) == 0 {
		return module.DeadLetter(payment, "payments-dead", errors.New("no account"))
	}

	state, _, err := module.Recover(payment.Context, payment.Key)
	if err != nil {
		return err
	}
	balance, _ := strconv.Atoi(string(state.Value)) // 0 for a new account
	next := []byte(strconv.Itoa(balance + cents))
	if err := module.Write(payment.Context, state.Update(payment, next)); err != nil {
		return err
	}

	return module.Emit(payment.Context, &kgo.Record{Topic: p.Receipts, Key: payment.Key, Value: next})
}

func applyOrders(ctx context.Context, tx BatchSender, orders []*kgo.Record) error {
	// Partitions that lock shared rows in the same order cannot deadlock.
	slices.SortStableFunc(orders, func(a, b *kgo.Record) int { return bytes.Compare(a.Key, b.Key) })
	var b pgx.Batch
	for _, order := range orders {
		cents, err := strconv.ParseInt(string(order.Value), 10, 64)
		if err != nil {
			return err
		}
		b.Queue(`INSERT INTO totals (customer, cents) VALUES ($1, $2)
			ON CONFLICT (customer) DO UPDATE SET cents = totals.cents + EXCLUDED.cents`, string(order.Key), cents)
	}
	return tx.SendBatch(ctx, &b).Close()
}
