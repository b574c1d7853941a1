// Counter is the README's service around Module.Recover and Module.Write as a whole program. It counts each customer's
// orders, and restarts halfway to show that the counts survive. It brings its own in-process Kafka:
//
//	go run ./examples/counter
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// countOrders is the service. It runs until ctx is canceled, and then returns nil.
func countOrders(ctx context.Context, brokers kgo.Opt) error {
	module, err := persistence.New(
		persistence.Kafka(brokers, kgo.ConsumerGroup("counter"), kgo.ConsumeTopics("orders")),
		persistence.SnapshotTopic("counter-snapshots"), // a compacted topic with each key's state
		persistence.CreateSnapshotTopic(-1, nil),       // with the brokers' default replication factor
		persistence.TransactionalIDPrefix("counter"),
	)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())

	return module.ProcessSequentially(ctx, func(order *kgo.Record) error {
		if len(order.Key) == 0 {
			return nil // it belongs to no customer
		}
		state, _, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		n, _ := strconv.Atoi(string(state.Value)) // 0 for a new customer
		return module.Write(order.Context, state.Update(order, []byte(strconv.Itoa(n+1))))
	})
}

func main() {
	slog.SetLogLoggerLevel(slog.LevelError)
	if err := demonstrate(); err != nil {
		log.Fatal(err)
	}
}

// demonstrate runs two instances of the service, one after the other.
func demonstrate() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	brokers := kgo.SeedBrokers(cluster.ListenAddrs()...)

	// Any read_committed consumer can read the state. This one looks often for the topic, which the service has yet to create.
	client, err := kgo.NewClient(brokers, kgo.DefaultProduceTopic("orders"), kgo.ConsumeTopics("counter-snapshots"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.MetadataMinAge(50*time.Millisecond), kgo.MetadataMaxAge(100*time.Millisecond))
	if err != nil {
		return err
	}
	defer client.Close()

	for _, customers := range [][]string{{"ada", "bob", "ada"}, {"bob", "ada"}} {
		fmt.Println("starting a new instance")
		running, stop := context.WithCancel(ctx) // a real service cancels it at a signal
		result := make(chan error, 1)
		go func() {
			defer stop()
			result <- countOrders(running, brokers)
		}()

		err := placeOrders(running, client, customers)
		stop()
		if err := errors.Join(err, <-result); err != nil {
			return err
		}
	}
	return nil
}

// placeOrders produces one order for each of customers, and prints the count that the service then commits.
func placeOrders(ctx context.Context, client *kgo.Client, customers []string) error {
	for _, customer := range customers {
		if err := client.ProduceSync(ctx, kgo.KeyStringRecord(customer, "coffee")).FirstErr(); err != nil {
			return err
		}

		snapshots := client.PollFetches(ctx)
		if err := snapshots.Err(); err != nil {
			return err
		}
		snapshots.EachRecord(func(r *kgo.Record) { fmt.Printf("%s: %s\n", r.Key, r.Value) })
	}
	return nil
}
