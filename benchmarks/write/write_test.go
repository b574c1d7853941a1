package write

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Runs every case with few writes and without Java. The cases count the written records themselves.
func TestEveryCaseWritesItsResults(t *testing.T) {
	found := benchtest.Run(t, Cases(), 2, 0.005)
	plain := []string{"plain"}
	bursts := []string{"plain", "plain, a goroutine for each"}
	want := map[string][]string{"write-one-writer-500x50B": {"offset last", "plain", "session"}, "write-one-writer-200x50B-with-6-outputs": {"session"},
		"write-burst-500x50B": bursts, "write-burst-2000x10KiB": bursts, "write-burst-10000x10KiB": bursts, "write-burst-100000x100B": bursts,
		"write-burst-2000x10KiB-bounds": {"ours, MaxWritesPerTransaction 1", "ours, MaxWritesPerTransaction 16", "ours, MaxWritesPerTransaction 256", "ours, MaxWritesPerTransaction 1024"}}
	for _, burst := range []string{"write-burst-500x50B", "write-burst-2000x10KiB", "write-burst-10000x10KiB", "write-burst-100000x100B"} {
		want[burst+"-in-one-call"] = bursts
	}
	shared := []string{"plain", "ours, each partition alone"}
	for steady, peers := range map[string][]string{"write-steady-1-partition": plain, "write-steady-16-partitions": shared, "write-steady-200-partitions": shared,
		"write-steady-module-write": {"Partition.Write", "Module.Write without Recover"}} {
		want[steady], want[steady+"-p50"], want[steady+"-p99"] = peers, peers, peers
	}
	want["write-paced-200-partitions-p50"], want["write-paced-200-partitions-p99"] = shared, shared
	require.Equal(t, want, found)
}

func TestAMissingRecordFails(t *testing.T) {
	brokers := benchtest.Fake(t)
	tp, err := newTopics(brokers)
	require.NoError(t, err)
	defer tp.Close()
	input, state, err := tp.create(t.Context(), 0, 1, 1)
	require.NoError(t, err)
	w := workload{writes: 3, bytes: 10, partitions: 1}
	p := &plain{brokers: brokers}
	require.NoError(t, p.open(t.Context(), input, state, w))
	defer p.close()
	_, err = p.write(t.Context(), w)
	require.NoError(t, err)
	require.NoError(t, tp.check(t.Context(), state, 3))
	require.ErrorContains(t, tp.check(t.Context(), state, 4), "3 records are committed, instead of 4")
}
