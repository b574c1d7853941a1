package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
)

// customer is a state: what the profile says, and what was ordered.
type customer struct {
	Name, Currency string
	Orders, Cents  int
}

// topics are those that the service reads, and those that it writes.
type topics struct{ orders, profiles, rates, customers, invoices, statements, rejected string }

// payments joins orders with their customers' profiles, and looks the rates of currencies up.
func (t topics) payments(rates *flow.View[int], quiet time.Duration) (*flow.Flow[customer], error) {
	type key = *flow.Key[customer]
	return flow.New(flow.Spec[customer]{
		Codec: flow.JSON[customer](1),
		Folds: map[string]func(context.Context, key, *kgo.Record) error{
			t.profiles: func(_ context.Context, k key, profile *kgo.Record) error {
				if profile.Value == nil { // the customer is gone
					k.Delete()
					return nil
				}
				return json.Unmarshal(profile.Value, &k.State) // name and currency
			},
			t.orders: func(_ context.Context, k key, order *kgo.Record) error {
				cents, there := rates.Get(k.State.Currency)
				if !there {
					return fmt.Errorf("there is no rate for %q", k.State.Currency)
				}
				k.State.Orders, k.State.Cents = k.State.Orders+1, k.State.Cents+cents
				k.Emit(&kgo.Record{Topic: t.invoices, Key: order.Key, Value: fmt.Appendf(nil, "%s: %s pays %d cents", order.Value, k.State.Name, cents)})
				k.SetTimer("statement", time.Now().Add(quiet))
				return nil
			},
		},
		Timer: func(_ context.Context, k key, _ string) error { // there was no order for a while
			k.Emit(&kgo.Record{Topic: t.statements, Key: k.Key(), Value: fmt.Appendf(nil, "%d orders", k.State.Orders)})
			return nil
		},
		Poison: flow.DeadLetters(t.rejected), // orders of nobody, or without a rate
	})
}

// run is one member, which can be asked for customers at an address. opts are its group's.
func (t topics) run(ctx context.Context, rates *flow.View[int], quiet time.Duration, mux *http.ServeMux, address string, opts ...persistence.Option) error {
	f, err := t.payments(rates, quiet)
	module, err2 := persistence.New(append(opts, persistence.Kafka(kgo.ConsumeTopics(t.orders, t.profiles)), persistence.Address(address),
		persistence.MergeTieOrder(t.profiles), // a profile comes before an order of the same millisecond
		persistence.SnapshotTopic(t.customers), persistence.CreateSnapshotTopic(-1, nil))...)
	if err := errors.Join(err, err2); err != nil {
		return err
	}
	mux.Handle("GET /customers/{key}", &answers.Handler[customer]{Flow: f, Module: module})
	return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
}
