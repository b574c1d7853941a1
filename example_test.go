package persistence_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This service counts the orders of each product. It runs against an in-process cluster, and stops after
// the third order.
func ExampleModule_ProcessSequentially() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	produce(cluster, "orders", "apple", "pear", "apple")

	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("orders")),
		persistence.SnapshotTopic("orders-count"),
		persistence.CreateSnapshotTopic(-1, nil),
		persistence.TransactionalIDPrefix("orders-count"),
		persistence.Logger(slog.New(slog.DiscardHandler)),
	)
	if err != nil {
		fmt.Println(err)
		return
	}

	ctx, stop := context.WithCancel(context.Background()) // a real service uses signal.NotifyContext
	defer stop()
	var processed atomic.Int32 // atomic, because different partitions are processed concurrently

	err = module.ProcessSequentially(ctx, func(order *kgo.Record) error {
		state, found, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}

		count := uint64(1)
		if found {
			count += binary.BigEndian.Uint64(state.Value)
		}
		fmt.Printf("%s: %d\n", order.Key, count)
		if processed.Add(1) == 3 {
			defer stop()
		}
		return module.Write(order.Context, state.Update(order, binary.BigEndian.AppendUint64(nil, count)))
	})
	if err := errors.Join(err, module.Close(context.Background())); err != nil {
		fmt.Println(err)
	}
	// Output:
	// apple: 1
	// pear: 1
	// apple: 2
}

// Under ProcessAtomically, the requests to another service overlap. The apple's request takes longer than the pear's, but
// the outputs keep the order of the input.
func ExampleModule_ProcessAtomically() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders", "prices"))
	defer cluster.Close()
	produce(cluster, "orders", "apple", "pear")

	fetchPrice := func(product string) []byte { // stands for a request to another service
		if product == "apple" {
			time.Sleep(50 * time.Millisecond)
			return []byte("30")
		}
		return []byte("45")
	}

	ctx, stop := context.WithCancel(context.Background())
	go func() {
		defer stop()
		for _, price := range consume(cluster, "prices", 2) {
			fmt.Printf("%s: %s cents\n", price.Key, price.Value)
		}
	}()

	module := newOrdersModule(cluster)
	err := module.ProcessAtomically(ctx, func(order *kgo.Record) error {
		price := fetchPrice(string(order.Key))
		return module.Emit(order.Context, &kgo.Record{Topic: "prices", Key: order.Key, Value: price})
	})
	if err := errors.Join(err, module.Close(context.Background())); err != nil {
		fmt.Println(err)
	}
	// Output:
	// apple: 30 cents
	// pear: 45 cents
}

// A bad record becomes a dead letter, which replaces the call's earlier writes.
func ExampleModule_DeadLetter() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders", "orders-dead"))
	defer cluster.Close()
	produce(cluster, "orders", "stone", "apple")

	// processOrders creates a module, and runs Module.ProcessSequentially for the given number of orders.
	processOrders(cluster, 2, func(module *persistence.Module, order *kgo.Record) error {
		state, _, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		if err := module.Write(order.Context, state.Update(order, []byte("ordered"))); err != nil {
			return err
		}

		if string(order.Key) == "stone" {
			return module.DeadLetter(order, "orders-dead", errors.New("no such product"))
		}
		return nil
	})

	for _, snapshot := range consume(cluster, "orders-count", 1) {
		fmt.Printf("%s: %s\n", snapshot.Key, snapshot.Value)
	}
	for _, letter := range consume(cluster, "orders-dead", 1) {
		fmt.Printf("dead letter: %s\n", letter.Key)
	}
	// Output:
	// apple: ordered
	// dead letter: stone
}

// Under Run, Write blocks until its transaction has committed, so the handler can act on the result.
func ExampleModule_Run_afterTheCommit() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	produce(cluster, "orders", "apple")

	module := newOrdersModule(cluster)
	ctx, stop := context.WithCancel(context.Background())
	defer stop()

	confirm := func(order *kgo.Record) error {
		state, _, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		if !state.Contains(order) { // an earlier owner may have crashed after this write
			if err := module.Write(order.Context, state.Update(order, []byte("ordered"))); err != nil {
				return err
			}
		}

		fmt.Printf("email: your order of one %s is confirmed\n", order.Key)
		stop()
		return nil
	}

	err := module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		for {
			orders, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, order := range orders {
				if err := confirm(order); err != nil {
					return err
				}
				if err := p.Done(order); err != nil {
					return err
				}
			}
		}
	})
	if err := errors.Join(err, module.Close(context.Background())); err != nil {
		fmt.Println(err)
	}
	// Output:
	// email: your order of one apple is confirmed
}

// Once the snapshot has committed, read_committed consumers receive it.
func ExampleModule_Write() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	produce(cluster, "orders", "apple")

	// processOrders creates a module, and runs Module.ProcessSequentially for the given number of orders.
	processOrders(cluster, 1, func(module *persistence.Module, order *kgo.Record) error {
		state, _, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		return module.Write(order.Context, state.Update(order, []byte("ordered")))
	})

	for _, snapshot := range consume(cluster, "orders-count", 1) {
		fmt.Printf("%s: %s\n", snapshot.Key, snapshot.Value)
	}
	// Output:
	// apple: ordered
}

// After a restart, Recover returns the state that the partition's previous owner has written.
func ExampleModule_Recover() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()

	remember := func(module *persistence.Module, order *kgo.Record) error {
		state, found, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		fmt.Printf("%s: found=%t, state=%q\n", order.Key, found, state.Value)
		return module.Write(order.Context, state.Update(order, []byte("ordered")))
	}

	for range 2 {
		produce(cluster, "orders", "apple")
		processOrders(cluster, 1, remember) // creates a new module, and runs Module.ProcessSequentially for one order
	}
	// Output:
	// apple: found=false, state=""
	// apple: found=true, state="ordered"
}

// Recover delivers every committed snapshot, oldest first. A later snapshot of a key replaces an
// earlier one.
func ExamplePartition_Recover() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	produce(cluster, "orders", "apple", "apple", "pear", "pear")

	own(cluster, func(ctx context.Context, p *persistence.Partition) error {
		err := p.Write(ctx,
			persistence.Snapshot{Key: []byte("apple"), Value: []byte("2"), SourceOffset: 1},
			persistence.Snapshot{Key: []byte("pear"), Value: []byte("1"), SourceOffset: 2},
		)
		if err != nil {
			return err
		}
		return p.Write(ctx, persistence.Snapshot{Key: []byte("pear"), SourceOffset: 3}) // no Value deletes the key
	})

	own(cluster, func(ctx context.Context, p *persistence.Partition) error {
		state := make(map[string]string)
		recovered, err := p.Recover(ctx,
			func(s persistence.Snapshot) error {
				fmt.Printf("%s=%s as of event %d\n", s.Key, s.Value, s.SourceOffset)
				if s.Value == nil {
					delete(state, string(s.Key))
				} else {
					state[string(s.Key)] = string(s.Value)
				}
				return nil
			},
			func() { clear(state) }, // discard the state if delivery starts over
		)
		fmt.Println(recovered.Records, "snapshots,", recovered.Tombstones, "deletion:", state)
		return err
	})
	// Output:
	// apple=2 as of event 1
	// pear=1 as of event 2
	// pear= as of event 3
	// 3 snapshots, 1 deletion: map[apple:2]
}

// This example serves readiness and liveness probes. A member is not ready until it has joined the
// group and recovered. It is alive unless Run has failed, a recovery has stalled or a handler is
// stuck.
func ExampleModule_Health() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("orders")),
		persistence.SnapshotTopic("orders-count"),
		persistence.CreateSnapshotTopic(-1, nil),
		persistence.TransactionalIDPrefix("orders-count"),
		persistence.Logger(slog.New(slog.DiscardHandler)),
	)
	if err != nil {
		fmt.Println(err)
		return
	}
	defer module.Close(context.Background())

	endpoint := func(check func(persistence.Health) error) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			if err := check(module.Health()); err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
				return
			}
			fmt.Fprintln(w, "ok")
		}
	}
	mux := http.NewServeMux()
	mux.Handle("/readyz", endpoint(persistence.Health.Ready))
	mux.Handle("/livez", endpoint(persistence.Health.Alive))

	get := func(path string) {
		response := httptest.NewRecorder()
		mux.ServeHTTP(response, httptest.NewRequest(http.MethodGet, path, nil))
		fmt.Print(path, " ", response.Code, ": ", response.Body)
	}
	get("/readyz")
	get("/livez")
	// Output:
	// /readyz 503: not a member of the group
	// /livez 200: ok
}

// Apply commits snapshots, outputs and the input offset atomically.
func ExamplePartition_Apply() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders", "invoices"))
	defer cluster.Close()
	produce(cluster, "orders", "apple", "pear")

	own(cluster, func(ctx context.Context, p *persistence.Partition) error {
		for n := 0; n < 2; {
			orders, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, order := range orders {
				n++
				err := p.Apply(ctx, persistence.Batch{
					Snapshots: []persistence.Snapshot{{Key: []byte("orders"), Value: strconv.AppendInt(nil, int64(n), 10), SourceOffset: order.Offset}},
					Outputs:   []*kgo.Record{{Topic: "invoices", Value: fmt.Appendf(nil, "invoice %d: one %s", n, order.Key)}},
					Through:   order,
				})
				if err != nil {
					return err
				}
			}
		}
		return nil
	})

	fmt.Println("committed offset:", committed(cluster))
	for _, invoice := range consume(cluster, "invoices", 2) {
		fmt.Println(string(invoice.Value))
	}
	// Output:
	// committed offset: 2
	// invoice 1: one apple
	// invoice 2: one pear
}

// Advance marks events without effects as processed. It starts no transaction: here the offset is
// committed when the partition is released.
func ExamplePartition_Advance() {
	cluster := kfake.MustCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	produce(cluster, "orders", "apple", "pear", "plum")

	own(cluster, func(ctx context.Context, p *persistence.Partition) error {
		for {
			orders, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, order := range orders {
				if err := p.Advance(order); err != nil {
					return err
				}
				if string(order.Key) == "pear" {
					return nil // "plum" stays unprocessed
				}
			}
		}
	})

	fmt.Println("committed offset:", committed(cluster))
	// Output:
	// committed offset: 2
}

// newOrdersModule returns a member of group "orders".
func newOrdersModule(cluster *kfake.Cluster) *persistence.Module {
	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("orders")),
		persistence.SnapshotTopic("orders-count"),
		persistence.CreateSnapshotTopic(-1, nil),
		persistence.TransactionalIDPrefix("orders-count"),
		persistence.Logger(slog.New(slog.DiscardHandler)),
	)
	if err != nil {
		panic(err)
	}
	return module
}

// processOrders starts a member of group "orders", passes n orders to fn, and then shuts the member down
// gracefully.
func processOrders(cluster *kfake.Cluster, n int32, fn func(*persistence.Module, *kgo.Record) error) {
	module := newOrdersModule(cluster)
	ctx, stop := context.WithCancel(context.Background())
	defer stop()

	var processed atomic.Int32
	err := module.ProcessSequentially(ctx, func(order *kgo.Record) error {
		err := fn(module, order)
		if processed.Add(1) == n {
			stop()
		}
		return err
	})
	if err := errors.Join(err, module.Close(context.Background())); err != nil {
		fmt.Println(err)
	}
}

// own starts a member of group "orders", calls do as the owner of the only partition, and then shuts
// the member down gracefully.
func own(cluster *kfake.Cluster, do func(ctx context.Context, p *persistence.Partition) error) {
	module := newOrdersModule(cluster)
	defer module.Close(context.Background())
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	err := module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		if err := do(ctx, p); err != nil {
			return err
		}
		stop()
		for {
			if _, err := p.Poll(ctx); err != nil {
				return err
			}
		}
	})
	if err != nil {
		fmt.Println(err)
	}
}

// produce writes one event per key.
func produce(cluster *kfake.Cluster, topic string, keys ...string) {
	cl, err := kgo.NewClient(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.DefaultProduceTopic(topic))
	if err != nil {
		panic(err)
	}
	defer cl.Close()
	for _, key := range keys {
		event := &kgo.Record{Key: []byte(key), Value: []byte("1")}
		if err := cl.ProduceSync(context.Background(), event).FirstErr(); err != nil {
			panic(err)
		}
	}
}

// consume reads n committed records.
func consume(cluster *kfake.Cluster, topic string, n int) []*kgo.Record {
	cl, err := kgo.NewClient(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		panic(err)
	}
	defer cl.Close()
	var records []*kgo.Record
	for len(records) < n {
		records = append(records, cl.PollFetches(context.Background()).Records()...)
	}
	return records
}

// committed fetches the offset that group "orders" has committed.
func committed(cluster *kfake.Cluster) int64 {
	cl, err := kgo.NewClient(kgo.SeedBrokers(cluster.ListenAddrs()...))
	if err != nil {
		panic(err)
	}
	defer cl.Close()
	byInput, err := kadm.NewClient(cl).FetchOffsets(context.Background(), "orders")
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		panic(err)
	}
	o, _ := byInput.Lookup("orders", 0)
	return o.At
}
