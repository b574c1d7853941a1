package stream_test

import (
	"errors"
	"fmt"
	"log"

	"github.com/kafkafence/persistence/stream"
)

type Payment struct {
	Account string
	Cents   int64
}

// balances writes an account's balance after each of its payments.
func balances() *stream.Job {
	job := stream.NewJob("bank", stream.Config{})
	payments := stream.From(job, "payments", stream.Source[Payment]{})
	byAccount := stream.By(payments, func(p Payment) string { return p.Account })
	stream.Fold("balance", byAccount, func(k *stream.Key[string, int64, int64], e stream.Event[Payment]) error {
		k.State += e.Value.Cents
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To("balances", nil, nil)
	return job
}

func ExampleFold() {
	d, err := stream.NewTestDriver(balances())
	if err != nil {
		log.Fatal(err)
	}
	sent := stream.Send(d, "payments", Payment{"savings", 100}, Payment{"savings", -30})
	results, err := stream.Results[int64](d, "balances")
	if err := errors.Join(sent, err); err != nil {
		log.Fatal(err)
	}
	for _, e := range results {
		fmt.Println(string(e.Key), e.Value)
	}
	// Output:
	// savings 100
	// savings 70
}
