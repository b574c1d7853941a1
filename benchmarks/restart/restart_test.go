package restart

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(Child)
	goleak.VerifyTestMain(m)
}

// Runs every case at a small scale. Times are not checked.
func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	t.Setenv("GORACE", "atexit_sleep_ms=0") // otherwise each child sleeps a second at exit under -race
	gap := []string{"a partition was not served"}
	require.Equal(t, map[string][]string{
		"restart": gap, "restart-default-heartbeat": gap, "restart-surge": gap, "restart-static": gap, "restart-kip-848": gap,
		"crash-200-partitions": {"a partition was not served, beyond the session timeout"},
	}, benchtest.Run(t, Cases(), 1, 0.01))
}

func TestALostOrRepeatedOutputFails(t *testing.T) {
	for _, second := range []string{"0", "2"} {
		brokers, outputs := benchtest.TopicWith(t, kgo.StringRecord("0"), kgo.StringRecord(second))
		topics, err := kafka.NewTopics(brokers, "restart")
		require.NoError(t, err)
		g := group{Brokers: brokers, Input: topics.Name, Group: outputs, Partitions: 1}
		require.NoError(t, topics.Create(t.Context(), g.Input, 1, nil))
		ctx, fail := context.WithCancelCause(t.Context())
		monitor, err := g.watch(ctx, topics, 10*time.Millisecond, fail)
		require.NoError(t, err)
		require.ErrorContains(t, monitor.awaitSteady(ctx), "the output of event "+second+" instead of 1")
		monitor.close()
		require.NoError(t, topics.Close())
	}
}
