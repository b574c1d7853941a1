package persistence

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/clientset"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/group"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// offlineModule returns a module that has no connection to Kafka.
func offlineModule(cfg config, inputs ...string) *Module {
	cfg.user.Topics = inputs
	m := &Module{cfg: cfg, clients: new(clientset.Set), assigned: group.NewAssignments[*Partition](new(sync.WaitGroup))}
	m.throughput = consumer.NewThroughput()
	m.group = &group.Member{Client: new(kgo.Client)}
	m.topics = topics.NewSet(m.cfg.topicsConfig(), m.group.Client, nil)
	m.placement = newPlacement(&m.cfg, m.topics)
	return m
}

// The stable offset and the log end are fetched concurrently, so the stable offset can be newer.
func TestLagToleratesAStableOffsetAboveTheEnd(t *testing.T) {
	cfg := defaults()
	cfg.snapshotTopic = "state"
	in := offlineModule(cfg, "in").newPartition(0, new(outage.Tracker), txnsize.First(1)).inputs.Primary
	in.Offsets.Start(offsets.Position{Offset: 5})
	in.Topic.List = func(_ context.Context, _ string, _ int32, at int64, committed bool) (int64, int32, error) {
		switch {
		case at == wire.LogStart:
			return 0, 0, nil
		case committed:
			return 12, 0, nil
		}
		return 10, 0, nil
	}
	l, err := lagOf(context.Background(), in, new(Partition))
	require.NoError(t, err)
	require.Zero(t, l.Open())
	require.EqualValues(t, 7, l.Behind())
}
