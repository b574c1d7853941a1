// Embed runs a handler with a goroutine per key, whose blocking writes share a transaction. A second member joins
// under load. It is then paused just before its writes and loses its partitions. When it resumes as a
// stale owner, its writes are rejected. A final audit checks every count and receipt.
//
// The service is in processor.go. A program that does not need its own goroutines is simpler with
// Module.ProcessSequentially; see examples/counter.
package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

var example = demo.Example{Name: "embed", Scenario: runScenario, About: `Counts orders with Module.Run, Recover, Apply and Done, through a rebalance
and a stale owner.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

const (
	customers      = 40
	ordersPerRound = 10 // of each customer
	rounds         = 3
)

func runScenario(ctx context.Context, env *demo.Env) (string, error) {
	topics, err := env.CreateTopics(ctx, "orders", "receipts")
	if err != nil {
		return "", err
	}
	orders, group := topics[0], env.GroupName("embed")
	healthy := processor{snapshots: env.TopicName("order-counts"), receipts: topics[1], beforeWrite: func() {}, rejected: func([]byte, error) {}}
	pause := newPause(env)
	defer pause.resume()
	pausing := healthy
	pausing.beforeWrite, pausing.rejected = pause.beforeWrite, pause.noteRejection

	a := env.Start(ctx, "A", group, orders, healthy.run)
	if err := a.WaitForPartition(ctx); err != nil {
		return "", err
	}
	b := env.Start(ctx, "B", group, orders, pausing.run)
	if err := errors.Join(produceRound(ctx, env, orders), b.WaitForPartition(ctx), env.WaitUntilProcessed(ctx, group, orders, a, b)); err != nil {
		return "", err
	}

	pause.armed.Store(true)
	if err := produceRound(ctx, env, orders); err != nil {
		return "", err
	}
	select {
	case <-pause.reached:
	case <-ctx.Done():
		return "", fmt.Errorf("waiting for member B to receive an order: %w", context.Cause(ctx))
	}
	env.Logf("member B is paused between Recover and Apply")
	b.Disconnect()
	if err := env.WaitUntilProcessed(ctx, group, orders, a); err != nil {
		return "", err
	}
	b.Reconnect()
	pause.resume()

	if err := errors.Join(produceRound(ctx, env, orders), env.WaitUntilProcessed(ctx, group, orders, a, b), b.Stop(), a.Stop()); err != nil {
		return "", err
	}
	if err := audit(ctx, env, healthy); err != nil {
		return "", err
	}
	if pause.rejected.Load() == 0 {
		return "", errors.New("no write of the stale owner was rejected")
	}
	return fmt.Sprintf("customers=%d orders=%d stale_rejected=%d lost=0 duplicated=0", customers, customers*ordersPerRound*rounds, pause.rejected.Load()), nil
}

func produceRound(ctx context.Context, env *demo.Env, topic string) error {
	var records []*kgo.Record
	for i := range customers * ordersPerRound {
		records = append(records, &kgo.Record{Topic: topic, Key: fmt.Appendf(nil, "customer-%02d", i%customers), Value: []byte("order")})
	}
	env.Logf("producing %d orders", len(records))
	return env.Produce(ctx, records...)
}

// pause holds a member's goroutines just before their writes, as a long garbage collection would.
type pause struct {
	env      *demo.Env
	armed    atomic.Bool
	reached  chan struct{} // closed when the first goroutine is held
	resumed  chan struct{}
	hold     func()
	resume   func()
	rejected atomic.Int64 // the member's writes that have failed since the pause was armed
}

func newPause(env *demo.Env) *pause {
	p := &pause{env: env, reached: make(chan struct{}), resumed: make(chan struct{})}
	p.hold, p.resume = sync.OnceFunc(func() { close(p.reached) }), sync.OnceFunc(func() { close(p.resumed) })
	return p
}

func (p *pause) beforeWrite() {
	if p.armed.Load() {
		p.hold()
		<-p.resumed
	}
}

func (p *pause) noteRejection(customer []byte, why error) {
	if p.armed.Load() && p.rejected.Add(1) == 1 {
		p.env.Logf("member B cannot write the count of %s, and carries on: %v", customer, why)
	}
}

// audit checks that each customer has the right count, and one receipt for each order.
func audit(ctx context.Context, env *demo.Env, p processor) error {
	counts, err := env.States(ctx, p.snapshots)
	if err != nil {
		return err
	}
	receipts, err := env.ReadCommitted(ctx, p.receipts)
	if err != nil {
		return err
	}
	received := make(map[string]int)
	for _, r := range receipts {
		received[string(r.Key)]++
		if string(r.Value) != strconv.Itoa(received[string(r.Key)]) {
			return fmt.Errorf("receipt %d of %s has the count %s", received[string(r.Key)], r.Key, r.Value)
		}
	}
	if len(counts) != customers {
		return fmt.Errorf("%d of %d customers have a count", len(counts), customers)
	}
	for customer, count := range counts {
		if want := ordersPerRound * rounds; string(count) != strconv.Itoa(want) || received[customer] != want {
			return fmt.Errorf("%s has %d orders, but the count %s and %d receipts", customer, want, count, received[customer])
		}
	}
	return nil
}
