package acceptance

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestConcurrentFlowsShareTransactionsWhileTheOffsetTrails(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		want := make(map[string]string)
		c.Produce(records("orders", "ann:tea")...)
		for i := range 300 {
			customer := fmt.Sprint("customer", i%100)
			c.Produce(records("orders", customer+":tea")...)
			want[customer] = "3"
		}

		var writes, transactions atomic.Int32
		countTransactions := persistence.WithTrace(persistence.Trace{Transaction: func(info persistence.TransactionInfo) {
			if info.Records > 0 {
				transactions.Add(1)
			}
		}})
		hangForAnn := func(ctx context.Context, module *persistence.Module, orders []*kgo.Record) error {
			if string(orders[0].Key) == "ann" {
				<-ctx.Done()
				return context.Cause(ctx)
			}
			defer writes.Add(1)
			return countOrders(ctx, module, orders)
		}

		first := c.Start(overriding(flowPerKey(hangForAnn), countTransactions))
		c.Eventually("the other flows have written", func() bool { return writes.Load() == 100 })
		require.Equal(t, want, c.State())
		require.Positive(t, transactions.Load())
		require.LessOrEqual(t, transactions.Load(), int32(5), "100 writes share a few transactions")
		require.EqualValues(t, 0, c.Committed(0), "the offset trails the states")

		first.Crash()
		c.Settle(c.Start(flowPerKey(countOrders)))
		want["ann"] = "1"
		require.Equal(t, want, c.State())
		require.EqualValues(t, 301, c.Committed(0))
	})
}

func TestTheOffsetOfAHandlerNeverPassesAnUnfinishedRecord(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		module := w.startPoller()
		w.send(w.Input, "ann:tea bob:tea dan:tea")
		ann, bob, dan := module.next(), module.next(), module.next()
		partition, err := module.Partition(0)
		require.NoError(t, err)

		require.NoError(t, partition.Done(ann))
		require.NoError(t, partition.Done(dan))
		time.Sleep(time.Second)
		require.EqualValues(t, 1, w.Committed(0).Offset)

		require.NoError(t, partition.Done(bob))
		w.awaitOffset(3)
	})
}

func TestRunRefusesAWriteThatACrashWouldRepeat(t *testing.T) {
	withoutContains := func(_ context.Context, module *persistence.Module, orders []*kgo.Record) error {
		return countOrder(module, orders[0])
	}
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.Produce(records("orders", "ann:tea")...)
		require.ErrorContains(t, c.Start(flowPerKey(withoutContains)).Wait(), "a crash would apply that record twice")
		require.Empty(t, c.State())
	})
}

// keyFlow processes the records of one key from one poll.
type keyFlow func(context.Context, *persistence.Module, []*kgo.Record) error

// countOrders is a keyFlow. Its Write blocks until the count has committed.
func countOrders(ctx context.Context, module *persistence.Module, orders []*kgo.Record) error {
	state, _, err := module.Recover(ctx, orders[0].Key)
	if err != nil {
		return err
	}

	for _, order := range orders {
		if !state.Contains(order) {
			state = state.Update(order, plusOne(state))
		}
	}
	return module.Write(ctx, state)
}

// flowPerKey returns a service under Module.Run. For each poll, it runs one flow for each key concurrently, and then advances the offset.
func flowPerKey(run keyFlow) persistencetest.Run {
	return withModule(func(ctx context.Context, module *persistence.Module) error {
		return module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
			for {
				polled, err := p.Poll(ctx)
				if err != nil {
					return err
				}
				if err := run.forEachKey(ctx, module, polled); err != nil {
					return err
				}
				if err := p.Advance(polled[len(polled)-1]); err != nil {
					return err
				}
			}
		})
	})
}

func (run keyFlow) forEachKey(ctx context.Context, module *persistence.Module, polled []*kgo.Record) (err error) {
	byKey := make(map[string][]*kgo.Record)
	for _, r := range polled {
		byKey[string(r.Key)] = append(byKey[string(r.Key)], r)
	}

	results := make(chan error)
	for _, ofKey := range byKey {
		go func() { results <- run(ctx, module, ofKey) }()
	}
	for range byKey {
		err = errors.Join(err, <-results)
	}
	return err
}
