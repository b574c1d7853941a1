package write

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Runs every case with few writes. The cases check the written records themselves.
func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	found := benchtest.Run(t, Cases(), 2, 0.005)
	plain := []string{"plain"}
	want := map[string][]string{"write-one-writer-500x50B": {"plain", "offset last"}, "write-burst-500x50B": {"plain", addedMetric},
		"write-burst-2000x10KiB": {"plain", "ours, MaxWritesPerTransaction 1", "ours, MaxWritesPerTransaction 16", "ours, MaxWritesPerTransaction 256", addedMetric}}
	want["write-flows-2000x10KiB"] = []string{"plain", onlyWritesName}
	shared := []string{"plain", "ours, each partition alone"}
	for steady, peers := range map[string][]string{"write-steady-1-partition": plain, "write-steady-200-partitions": shared} {
		want[steady], want[steady+"-p50"], want[steady+"-p99"] = peers, peers, peers
	}
	require.Equal(t, want, found)
}

func TestTheAddedTimeComparesTheBurstsOfOneRound(t *testing.T) {
	ours := []measurement{{rate: 20_000}, {rate: 40_000}} // 100 ms and 50 ms
	peer := []measurement{{rate: 25_000}, {rate: 20_000}} // 80 ms and 100 ms
	require.Equal(t, []float64{20, -50}, addedMillis(workload{writes: 2_000}, ours, peer))
}

func TestWrongSnapshotsFail(t *testing.T) {
	all := values(10)
	check := func(second ...*kgo.Record) error {
		brokers, topic := benchtest.TopicWith(t, append(second, &kgo.Record{Key: keyOf(0), Value: all[0]})...)
		return topics{brokers: brokers}.checkState(t.Context(), topic, workload{writes: 2, bytes: 10, partitions: 2}, 1)
	}
	require.NoError(t, check(&kgo.Record{Partition: 1, Key: keyOf(1), Value: all[1]}))
	require.ErrorContains(t, check(), "1 records are committed, instead of 2")
	require.ErrorContains(t, check(&kgo.Record{Key: keyOf(0), Value: all[0]}), "more than 1 times")
	require.ErrorContains(t, check(&kgo.Record{Key: keyOf(1), Value: all[1]}), "does not belong in partition 0")
	require.ErrorContains(t, check(&kgo.Record{Partition: 1, Key: keyOf(1), Value: all[2]}), "key-1 has a wrong value")
}
