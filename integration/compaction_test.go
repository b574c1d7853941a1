package integration

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestCompactedLogsOnARealBroker(t *testing.T) {
	tier.Nightly(t)
	cluster := kafkatest.Start(t, kafkatest.NodeControl(), kafkatest.BrokerConfig("log.cleaner.backoff.ms", "200"))
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	var views sync.WaitGroup
	defer views.Wait()
	defer cancel()
	w := kit.NewEnv(t, kit.Backend{Brokers: cluster.Brokers()}, 1)
	w.Ctx = ctx
	w.State = cluster.Topic(t, 2, "cleanup.policy=compact", "segment.ms=100", "min.cleanable.dirty.ratio=0", "delete.retention.ms=100")
	network, log := w.NewNetwork(), w.LogRecorder()
	start := func() *flow.View[int] {
		v, err := flow.NewView(flow.ViewConfig[int]{Topic: w.State, Codec: flow.JSON[int](1), Logger: log.Logger()})
		require.NoError(t, err)
		// With this limit, Kafka returns a complete batch for only one partition of a fetch.
		views.Go(func() { _ = v.Run(ctx, kgo.SeedBrokers(w.Brokers...), network.Opt(), kgo.FetchMaxBytes(100)) })
		require.NoError(t, v.Ready(ctx))
		return v
	}
	requireCurrent := func(v *flow.View[int]) {
		t.Helper()
		require.NoError(t, v.Sync(ctx))
		require.Equal(t, map[string]int{"kept": 1, "filler": 1, "other": 1}, maps.Collect(v.All()))
	}
	w.Put("kept", "1", "deleted", "1")
	require.NoError(t, w.Admin.ProduceSync(ctx, w.Records(1, "other", "1")...).FirstErr())
	view := start()

	network.Cut()
	require.NoError(t, w.Admin.ProduceSync(ctx, &kgo.Record{Topic: w.State, Key: []byte("deleted")}).FirstErr())
	w.Eventually("the tombstone has expired", func() bool {
		w.Put("filler", "1")
		return string(w.Read(w.State, 0)[1].Key) == "filler"
	})
	network.Reconnect()
	requireCurrent(view)
	require.True(t, log.Has("tombstones among them may have expired"), "the rewritten batch is still recognized")

	if cluster.Backend() != "java" {
		return // the rest needs the broker's files
	}
	// An empty active segment above the last batch, as a cleaner without KAFKA-17076 can leave it.
	dirs, err := kadm.NewClient(w.Admin).DescribeBrokerLogDirs(ctx, int32(cluster.Node(0).ID()), nil)
	require.NoError(t, err)
	end := w.End(w.State, 0)
	require.NoError(t, cluster.Node(0).Stop(ctx))
	require.NoError(t, os.WriteFile(filepath.Join(dirs.Sorted()[0].Dir, w.State+"-0", fmt.Sprintf("%020d.log", end+10)), nil, 0o600))
	require.NoError(t, cluster.Node(0).Start(ctx))
	requireCurrent(view)
	requireCurrent(start())
	c := cursor.New(w.Client(), w.Topic(w.State), 0, 1<<20)
	w.Eventually("the tail is proven empty", func() bool {
		b, err := c.Fetch(ctx, end)
		return err == nil && b.Empty && b.Next == end+10
	})
}
