package acceptance

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestProcessAtomicallyCommitsOutputsWithoutASnapshotInTheOrderOfTheInput(t *testing.T) {
	forward := func(module *persistence.Module, order *kgo.Record) error {
		return module.Emit(order.Context, &kgo.Record{Topic: "out", Key: order.Key, Value: order.Value})
	}
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.CreateTopic("out")
		c.Produce(records("orders", "ann:slow bob:tea dan:tea")...)
		c.Settle(c.Start(processAtomically(slowly(forward))))
		require.Equal(t, "ann:slow bob:tea dan:tea", listOf(c.Read("out")))
	})
}

func TestProcessAtomicallyMakesAtMostMaxConcurrentCalls(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		var calls atomic.Int32
		countCalls := func(module *persistence.Module, order *kgo.Record) error {
			calls.Add(1)
			return slowly(countOrder)(module, order)
		}
		c.Produce(records("orders", "ann:slow bob:slow dan:slow")...)
		member := c.Start(overriding(processAtomically(countCalls), persistence.MaxConcurrentCalls(2)))

		time.Sleep(slowCall / 2)
		require.EqualValues(t, 2, calls.Load())

		c.Settle(member)
		require.Equal(t, map[string]string{"ann": "1", "bob": "1", "dan": "1"}, c.State())
	})
}

// The rebalance ends the ownership during the call, and the same member then gets the record again.
func TestTheCallsOfAKeyDoNotOverlapAcrossARebalance(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		var calls atomic.Int32
		rebalanceInFirstCall := func(module *persistence.Module, order *kgo.Record) error {
			if calls.Add(1) == 1 {
				sealed.Open(module).Client().ForceRebalance()
				time.Sleep(slowCall)
			}
			return countOrder(module, order)
		}
		revokeAll := persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()))
		c.Produce(records("orders", "ann:tea")...)
		member := c.Start(overriding(processAtomically(rebalanceInFirstCall), revokeAll, persistence.RevokeTimeout(time.Second)))

		time.Sleep(slowCall - time.Second)
		require.EqualValues(t, 1, calls.Load())

		c.Settle(member)
		require.EqualValues(t, 2, calls.Load())
		require.Equal(t, map[string]string{"ann": "1"}, c.State())
	})
}

// countOrder does not call Snapshot.Contains, so ProcessAtomically has to recognize the records.
func TestProcessAtomicallyDoesNotRepeatTheWritesOfRedeliveredRecords(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.Produce(records("orders", "ann:tea bob:tea ann:milk")...)
		first := c.Start(processAtomically(countOrder))
		c.Settle(first)
		require.NoError(t, first.Stop())

		c.Rewind()
		c.Settle(c.Start(overriding(processAtomically(countOrder), acceptRewind())))
		require.Equal(t, map[string]string{"ann": "2", "bob": "1"}, c.State())
	})
}

// slowCall is much longer than a takeover and a commit.
const slowCall = 20 * time.Second

// slowly delays the calls of fn for records with the value "slow".
func slowly(fn processFunc) processFunc {
	return func(module *persistence.Module, r *kgo.Record) error {
		if string(r.Value) != "slow" {
			return fn(module, r)
		}

		select {
		case <-time.After(slowCall):
			return fn(module, r)
		case <-r.Context.Done():
			return context.Cause(r.Context)
		}
	}
}
