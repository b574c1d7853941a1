package acceptance

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestTheRecordsOfAPartitionShareAStateInOrder(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.CreateTopic("tickets")
		c.Produce(records("orders", "ann:slow bob:tea dan:tea ann:milk")...)
		c.Settle(c.Start(processSequentially(slowly(drawTicket))))

		require.Equal(t, "ann:1 bob:2 dan:3 ann:4", listOf(c.Read("tickets")))
		require.Equal(t, map[string]string{"ticket": "4"}, c.State())
	})
}

func TestASlowCallOfProcessSequentiallyHoldsBackOnlyItsPartition(t *testing.T) {
	t.Parallel()
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.Produce(records("orders", "ann:slow bob:tea dan:tea")...)
		member := c.Start(processSequentially(slowly(countOrder)))

		time.Sleep(slowCall / 2)                                   // the slow call is still running
		require.Equal(t, map[string]string{"dan": "1"}, c.State()) // bob shares the partition of ann

		c.Settle(member)
		require.Equal(t, map[string]string{"ann": "1", "bob": "1", "dan": "1"}, c.State())
	})
}

// The first order has written no state, so only the offset that the snapshots cover shows that it was processed.
func TestAnOffsetResetRepeatsNothingThatTheSnapshotsCover(t *testing.T) {
	declineBeer := func(module *persistence.Module, order *kgo.Record) error {
		if string(order.Value) != "beer" {
			return drawTicket(module, order)
		}
		return sendTicket(module, order, []byte("declined"))
	}
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.CreateTopic("tickets")
		c.Produce(records("orders", "ann:beer bob:tea")...)
		first := c.Start(processSequentially(declineBeer))
		c.Settle(first)
		require.NoError(t, first.Stop())

		c.Rewind()
		c.Produce(records("orders", "dan:tea")...)
		c.Settle(c.Start(processSequentially(declineBeer)))
		require.Equal(t, "ann:declined bob:1 dan:2", listOf(c.Read("tickets")))
	})
}

// drawTicket gives each order the next number of its partition.
func drawTicket(module *persistence.Module, order *kgo.Record) error {
	last, _, err := module.Recover(order.Context, []byte("ticket"))
	if err != nil {
		return err
	}

	number := plusOne(last)
	if err := module.Write(order.Context, last.Update(order, number)); err != nil {
		return err
	}
	return sendTicket(module, order, number)
}

func sendTicket(module *persistence.Module, order *kgo.Record, ticket []byte) error {
	return module.Apply(order.Context, persistence.Batch{Outputs: []*kgo.Record{{Topic: "tickets", Key: order.Key, Value: ticket}}})
}
