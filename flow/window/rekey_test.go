package window_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/persistencetest"
)

// viewsPerPage prepares a service that rekeys views by their value and counts them per minute.
func viewsPerPage(t *testing.T, c *persistencetest.Cluster) persistencetest.Run {
	c.SetInputs("views", "by-page")
	c.CreateTopic("results")
	c.CreateTopic("late")
	spec := count(t, window.Tumbling(time.Minute, 10*time.Second), window.Final)
	spec.LateTopic = "late"
	spec.Rekey = []flow.Rekey{{From: "views", To: "by-page", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}
	return service(spec)
}

// views returns one view of the same page every 10 s, enough to close the first five minutes.
func views(user string) (records []*kgo.Record) {
	for i := range int64(32) {
		records = append(records, &kgo.Record{Topic: "views", Key: []byte(user), Value: []byte("home"), Timestamp: time.UnixMilli(1 + i*10_000)})
	}
	return records
}

func requireFiveMinutes(t *testing.T, c *persistencetest.Cluster, perMinute int) {
	var want []string
	for minute := range 5 {
		want = append(want, fmt.Sprintf("%d-%d=%d", minute*60_000, (minute+1)*60_000, perMinute))
	}
	c.Eventually("five windows close", func() bool { return len(c.Read("results")) >= len(want) })
	require.Equal(t, want, values(c.Read("results")))
	require.Empty(t, c.Read("late"))
}

func TestRekeyedBacklogGivesTheLiveResult(t *testing.T) {
	t.Run("backlog", func(t *testing.T) {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			run := viewsPerPage(t, c)
			c.Produce(views("user")...)
			c.Start(run)
			requireFiveMinutes(t, c, 6)
		})
	})
	t.Run("live", func(t *testing.T) {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.Start(viewsPerPage(t, c))
			for _, view := range views("user") {
				c.Produce(view)
				time.Sleep(time.Second)
			}
			requireFiveMinutes(t, c, 6)
		})
	})
}

func TestALaggingSourcePartitionHoldsWindowsOpen(t *testing.T) {
	persistencetest.Bubble(t, 3, func(c *persistencetest.Cluster) {
		run := viewsPerPage(t, c)
		lagging := views(keyIn("user", 2, 3))
		c.Produce(views(keyIn("user", 0, 3))...)
		c.Produce(views(keyIn("user", 1, 3))...)
		member := c.Start(run)
		for _, next := range lagging[:2] { // first the partition is empty, and then five minutes behind
			time.Sleep(40 * time.Second)
			require.Empty(t, values(c.Read("results")))
			c.Produce(next)
		}
		member.Crash()
		c.Start(run)
		c.Produce(lagging[2:]...)
		requireFiveMinutes(t, c, 18)
	})
}

// The sender's second partition stays empty, so only its idle timeout lets the receiver close windows.
func TestAnotherServiceCanRekeyAndAnnounceIdleness(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.SetInputs("views", "by-page")
		c.CreateTopic("results")
		c.CreateTopic("late")
		c.Produce(views("user")[:30]...)
		receiver := count(t, window.Tumbling(time.Minute, 10*time.Second), window.Final)
		receiver.LateTopic = "late"
		c.Start(service(receiver, persistence.Kafka(kgo.ConsumeTopics("by-page"))))
		sender := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, IdleTimeout: 20 * time.Second,
			Rekey: []flow.Rekey{{From: "views", To: "by-page", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}}
		c.Start(service(sender, persistence.Kafka(kgo.ConsumerGroup("sender"), kgo.ConsumeTopics("views")),
			persistence.TransactionalIDPrefix("sender"), persistence.SnapshotTopic("sender-state"), persistence.CreateSnapshotTopic(-1, nil)))
		time.Sleep(15 * time.Second)
		require.Empty(t, values(c.Read("results")))
		requireFiveMinutes(t, c, 6)
	})
}

// A rebuild forwards all events again. The earlier copies are still in the rekeyed topic, so open windows would
// count each event twice.
func TestARebuildNeedsAnEmptyRekeyedTopic(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		run := viewsPerPage(t, c)
		events := views("user")
		c.Produce(events[:3]...)
		first := c.Start(run)
		c.Settle(first)
		require.NoError(t, first.Stop())

		c.Rewind()
		rebuild := func(ctx context.Context, opts ...persistence.Option) error {
			return run(ctx, append(opts, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))...)
		}
		for _, attempt := range []persistencetest.Run{rebuild, run} {
			require.ErrorContains(t, c.Start(attempt).Wait(), "by-page still has events that were forwarded from it earlier")
		}

		cl, err := kgo.NewClient(c.Kafka()...)
		require.NoError(t, err)
		defer cl.Close()
		admin := kadm.NewClient(cl)
		ends, err := admin.ListEndOffsets(context.Background(), "by-page")
		require.NoError(t, err)
		_, err = admin.DeleteRecords(context.Background(), ends.Offsets())
		require.NoError(t, err)
		c.Rewind()
		c.Start(rebuild)
		c.Produce(events[3:]...)
		requireFiveMinutes(t, c, 6)
	})
}
