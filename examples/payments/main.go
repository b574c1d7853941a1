// Payments joins orders with customer profiles by key, and looks up exchange rates in a view. One of
// two members is disconnected halfway through. The example then checks every customer's state with
// an HTTP query.
//
// The service is in payments.go.
package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/examples/internal/stage"
	"github.com/kafkafence/persistence/flow"
)

var example = stage.Example{Name: "payments", Tell: tell, About: `Joins orders with customer profiles, disconnects one of two members, and
queries the results over HTTP.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

const customers, orders = 40, 2_000

func tell(ctx context.Context, on *stage.Stage) (string, error) {
	made, err := on.Topics(ctx, "payments-orders", "payments-profiles", "payments-invoices", "payments-statements", "payments-rejected")
	if err != nil {
		return "", err
	}
	table, err := on.Table(ctx, "payments-rates")
	if err != nil {
		return "", err
	}
	t, group := topics{made[0], made[1], table, on.Topic("payments-customers"), made[2], made[3], made[4]}, on.Group("payments")
	first := []*kgo.Record{{Topic: t.rates, Key: []byte("EUR"), Value: []byte("100")}, {Topic: t.rates, Key: []byte("SEK"), Value: []byte("9")}}
	for i := range customers {
		first = append(first, &kgo.Record{Topic: t.profiles, Key: name(i), Value: fmt.Appendf(nil, `{"Name":"Customer %d","Currency":%q}`, i, []string{"EUR", "SEK"}[i%2])})
	}
	first = append(first, &kgo.Record{Topic: t.profiles, Key: []byte("deleted-customer")})
	rates, stop, err := stage.View(ctx, on, flow.Table[int]{Topic: t.rates, Codec: flow.JSON[int](1)}, first...)
	if err != nil {
		return "", err
	}
	defer stop()

	start := func(who string) (*stage.Member, string) {
		mux, address, stop := on.Serve()
		return on.Start(ctx, who, group, t.orders, func(ctx context.Context, opts ...persistence.Option) error {
			defer stop()
			return t.run(ctx, rates, on.Session/4, mux, address, opts...)
		}), address
	}
	a, address := start("A")
	b, _ := start("B")
	if err := b.Own(ctx); err != nil {
		return "", err
	}
	for sent := 0; sent < orders; sent += customers {
		if sent == orders/2 {
			b.CutOff()
		}
		batch := make([]*kgo.Record, customers)
		for i := range batch {
			batch[i] = &kgo.Record{Topic: t.orders, Key: name(i), Value: fmt.Append(nil, "order ", sent+i)}
		}
		if err := on.Produce(ctx, batch...); err != nil {
			return "", err
		}
	}
	c, _ := start("C")
	if err := on.Settle(ctx, group, t.orders, a, c); err != nil {
		return "", err
	}
	on.Say("querying each customer, starting with GET %s/customers/%s", address, name(0))
	for i := range customers {
		var got customer
		want := customer{fmt.Sprint("Customer ", i), []string{"EUR", "SEK"}[i%2], orders / customers, orders / customers * []int{100, 9}[i%2]}
		if err := on.Ask(ctx, address+"/customers/"+string(name(i)), &got); err != nil {
			return "", fmt.Errorf("querying %s: %w", name(i), err)
		}
		if got != want {
			return "", fmt.Errorf("%s is %+v, want %+v", name(i), got, want)
		}
	}
	invoices, err := on.Once(ctx, t.invoices, orders, " cents")
	statements, late := on.Once(ctx, t.statements, customers, fmt.Sprintf(" %d orders", orders/customers))
	err = errors.Join(err, late, a.Stop(), c.Stop())
	b.Await()
	return fmt.Sprintf("customers=%d orders=%d invoices=%d statements=%d lost=0 duplicated=0", customers, orders, invoices, statements), err
}

func name(i int) []byte { return fmt.Append(nil, "customer-", i) }
