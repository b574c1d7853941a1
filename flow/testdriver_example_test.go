package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// This example tests a flow that totals each customer's cart, and sends a reminder an hour after the
// last item was added.
func ExampleTestDriver() {
	carts := flow.Spec[int]{
		Codec: flow.JSON[int](1),
		Fold: func(_ context.Context, k *flow.Key[int], item *kgo.Record) error {
			price, err := strconv.Atoi(string(item.Value))
			if err != nil {
				return err
			}
			k.State += price
			k.SetTimer("remind", k.Now().Add(time.Hour))
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int], _ string) error {
			k.Emit(&kgo.Record{Topic: "reminders", Key: k.Key(), Value: fmt.Appendf(nil, "your cart is worth %d", k.State)})
			return nil
		},
		Poison: flow.DeadLetters("failed"),
	}
	d, err := flow.NewTestDriver(carts, flow.TestConfig{})
	if err != nil {
		panic(err)
	}

	err = d.Send(
		&kgo.Record{Key: []byte("ann"), Value: []byte("30")},
		&kgo.Record{Key: []byte("ann"), Value: []byte("twelve")},
		&kgo.Record{Key: []byte("ann"), Value: []byte("12")},
	)
	if err != nil {
		panic(err)
	}
	fmt.Println("states:", d.States())
	fmt.Println("reminder in:", d.Timers("ann")["remind"].Sub(d.Now()))
	fmt.Println("dead letter:", d.DeadLetters()[0].Err)

	// The state and the timer survive a restart.
	if err := errors.Join(d.Restart(), d.Advance(time.Hour)); err != nil {
		panic(err)
	}
	for _, r := range d.Outputs("reminders") {
		fmt.Printf("%s: %s\n", r.Key, r.Value)
	}
	// Output:
	// states: map[ann:42]
	// reminder in: 1h0m0s
	// dead letter: strconv.Atoi: parsing "twelve": invalid syntax
	// ann: your cart is worth 42
}
