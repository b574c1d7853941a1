package blackbox

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// followedTopic is a running view of the snapshot topic.
type followedTopic struct {
	view  *flow.View[[]byte]
	ready chan struct{}
	ended chan error
	log   *kit.LogRecorder
}

// follow follows the snapshot topic until the test ends.
func follow(w *kit.Env, opts ...kgo.Opt) *followedTopic {
	c := &followedTopic{ready: make(chan struct{}), ended: make(chan error, 1), log: w.LogRecorder()}
	var err error
	c.view, err = flow.NewView(flow.ViewConfig[[]byte]{Topic: w.State, Codec: flow.Bytes(), Logger: c.log.Logger()})
	require.NoError(w, err)

	ctx, stop := context.WithCancel(context.Background())
	w.Cleanup(func() {
		stop()
		require.NoError(w, <-c.ended)
	})
	go func() {
		defer close(c.ended)
		c.ended <- c.view.Run(ctx, slices.Concat([]kgo.Opt{kgo.SeedBrokers(w.Brokers...)}, w.Opts, opts)...)
	}()
	go func() {
		if c.view.Ready(ctx) == nil {
			close(c.ready)
		}
	}()
	return c
}

// isBlocked returns a condition that holds once a transaction blocks the load of the partition.
func (c *followedTopic) isBlocked(partition int32) func() bool {
	return func() bool {
		return c.log.Has("blocks loading the local copy", fmt.Sprintf("partition=%d ", partition))
	}
}

// has returns a condition that holds once the view has exactly these rows.
func (c *followedTopic) has(want map[string]string) func() bool {
	return func() bool {
		rows := make(map[string]string)
		for key, value := range c.view.All() {
			rows[key] = string(value)
		}
		return maps.Equal(want, rows)
	}
}

// The topic is recreated while an open transaction blocks the view's load.
func TestAViewReloadsATopicThatIsRecreatedDuringTheLoad(t *testing.T) {
	t.Run("for the first time", func(t *testing.T) {
		inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
			w.Foreign("writer").Begin("old", "1")
			c := follow(w)
			w.Eventually("the load is blocked", c.isBlocked(0))
			w.Recreate(w.State)
			w.Put("new", "1")
			kit.Await(t, c.ready)
			w.Eventually("the view has the rows of the new topic", c.has(map[string]string{"new": "1"}))
		})
	})
	t.Run("again", func(t *testing.T) {
		inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
			w.Put("old", "1")
			c := follow(w)
			kit.Await(t, c.ready)
			w.Grow(w.State, 1)
			w.Foreign("writer").BeginOn(1)
			w.Eventually("the new partition is being read", c.isBlocked(1))
			w.Recreate(w.State)
			w.Put("new", "1")
			w.Eventually("the view has the rows of the new topic", c.has(map[string]string{"new": "1"}))
		})
	})
}

// The view may be given kgo options that were meant for another consumer of the service.
func TestAViewIgnoresOptionsForTopicPatternsAndControlRecords(t *testing.T) {
	for name, opts := range map[string][]kgo.Opt{
		"patterns": {kgo.ConsumeExcludeTopics("old"), kgo.ConsumeTopics("orders-.*"), kgo.ConsumeRegex()},
		"markers":  {kgo.KeepControlRecords()},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
				c := follow(w, opts...)
				kit.Await(t, c.ready)
				writer := w.Foreign("writer")
				writer.Begin("a", "1")
				writer.End(kgo.TryCommit)
				w.Put("b", "1") // behind the marker
				w.Eventually("the view has both rows, and no marker", c.has(map[string]string{"a": "1", "b": "1"}))
			})
		})
	}
}

// Without fetch sessions, every fetch response reports the missing topic.
func TestAViewPollsForADeletedTopicEveryFiveSeconds(t *testing.T) {
	inVirtualTime(t, 3, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		metadataRequests := func() (all int) {
			for _, e := range n.Log(0) {
				if _, is := e.Request.(*kmsg.MetadataRequest); is {
					all++
				}
			}
			return all
		}
		c := follow(w, n.Opt(), kgo.DisableFetchSessions())
		kit.Await(t, c.ready)
		rows := make(map[string]string)
		for partition := range int32(3) {
			key := fmt.Sprint("old", partition)
			rows[key] = "1"
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, w.Records(partition, key, "1")...).FirstErr())
			w.Eventually("the view has the row", c.has(rows))
		}
		_, err := kadm.NewClient(w.Admin).DeleteTopic(w.Ctx, w.State)
		require.NoError(t, err)
		c.log.Await("the table is stale", "[0 1 2]")
		before := metadataRequests()
		time.Sleep(time.Minute)
		require.InDelta(t, 12, metadataRequests()-before, 1, "one Metadata request every five seconds")
		w.CreateTopic(w.State, 3, map[string]string{"cleanup.policy": "compact"})
		w.Admin.PurgeTopicsFromProducing(w.State)
		w.Put("new", "1")
		w.Eventually("the view has the rows of the new topic", c.has(map[string]string{"new": "1"}))
	})
}
