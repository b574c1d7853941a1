package chaintest

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// These tests change a service that has stored timers, as docs/flows/changes.md describes.

func TestATimerWithoutAHandlerFollowsTimerPoison(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		spec := receiverReminders()
		start := func() *persistencetest.Member { return c.Start(linkService("reminders", linkFlow(t, spec), "in")) }

		m := start()
		c.Produce(linkEvent("a", 10), linkEvent("b", 20))
		c.Eventually("the first reminder", func() bool { return len(c.Read("out")) == 1 })
		require.NoError(t, m.Stop())

		spec.Fold = func(context.Context, linkKey, *kgo.Record) error { return nil }
		spec.Timer = nil
		c.Produce(linkEvent("c", 30))
		require.ErrorContains(t, start().Wait(), `timer "remind" is due, but Spec.Timer is nil`)

		spec.TimerPoison = flow.DeadLetters("dead")
		m = start()
		c.Eventually("the dead letter", func() bool { return len(c.Read("dead")) == 1 })
		require.NoError(t, m.Stop())
	})
}

func TestTimersContinueAfterALinkIsTurnedOff(t *testing.T) {
	linkCluster(t, 1, func(c *persistencetest.Cluster) {
		sends, receives := receiverForwarder(), receiverReminders()
		receives.LinkInputs = []string{"link"}
		sender := c.Start(linkService("sender", linkFlow(t, sends), "in"))
		receiver := c.Start(linkService("receiver", linkFlow(t, receives), "link"))
		c.Produce(linkEvent("a", 10), linkEvent("b", 20))
		c.Eventually("the first reminder", func() bool { return len(c.Read("out")) == 1 })

		ctx := context.Background()
		admin, err := kadm.NewOptClient(c.Kafka()...)
		require.NoError(t, err)
		defer admin.Close()

		require.NoError(t, sender.Stop())
		c.Eventually("no lag", func() bool {
			lags, err := admin.Lag(ctx, "receiver")
			return err == nil && lags["receiver"].Lag.Total() == 0
		})
		require.NoError(t, receiver.Stop())

		ends, err := admin.ListEndOffsets(ctx, "link")
		require.NoError(t, err)
		deleted, err := admin.DeleteRecords(ctx, ends.Offsets())
		require.NoError(t, err)
		require.NoError(t, deleted.Error())

		sends.Links, receives.LinkInputs = nil, nil
		sends.Fold = func(_ context.Context, k linkKey, e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "link", Key: e.Key, Timestamp: k.EventTime()})
			return nil
		}
		c.Start(linkService("sender", linkFlow(t, sends), "in"))
		c.Start(linkService("receiver", linkFlow(t, receives), "link"))

		c.Produce(linkEvent("c", 30), linkEvent("d", 40))
		c.Eventually("the later reminders", func() bool { return len(c.Read("out")) >= 3 })
		require.Equal(t, []string{"a 12", "b 22", "c 32"}, receiverValues(c.Read("out")))
	})
}
