package localstate

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(Member)
	goleak.VerifyTestMain(m)
}

func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	recovery := []string{"restore on an empty disk", "peak resident memory, with the restore", "resident memory under load",
		"recovery after a graceful stop", "recovery after SIGKILL"}
	want := map[string][]string{
		"state-recovery-1M-keys":    recovery,
		"state-recovery-10M-keys":   recovery,
		"state-standby-1M-keys":     {"planned handover", "failover", "failover, beyond the session timeout"},
		"state-fold-1M-skewed-keys": {onDisk},
	}
	require.Len(t, Cases(), len(want))
	for _, c := range Cases() {
		t.Run(c.Name, func(t *testing.T) {
			t.Parallel()
			results := benchtest.RunOn(t, benchtest.Fake(t), []bench.Case{c}, 1, 0.0005)
			require.Equal(t, want[c.Name], results[c.Name])
		})
	}
}

func output(partition int32, number, count uint64) *kgo.Record {
	return &kgo.Record{Partition: partition, Key: []byte("k"), Value: newGenerator().record("", 0, count, number).Value[:outputFlagAt]}
}

func TestWrongOutputsFail(t *testing.T) {
	o, now := newOutputs(), time.Now()
	o.expect(1, 7)
	o.expect(2, 8)
	require.NoError(t, o.add(output(0, 1, 7), now))
	require.ErrorContains(t, o.add(output(0, 1, 7), now), "event 1 is duplicated")
	require.ErrorContains(t, o.add(output(0, 2, 1), now), "counts 1 events of k instead of 8")
	require.ErrorContains(t, o.add(&kgo.Record{}, now), "malformed")
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorContains(t, o.await(ended), "waiting for the outputs of 1 events")
	require.NoError(t, o.add(output(0, 2, 8), now))
	require.NoError(t, o.await(ended))
}

func TestAGapIsMeasuredPerPartition(t *testing.T) {
	o, began, number := newOutputs(), time.Now(), uint64(0)
	arrive := func(partition int32, after time.Duration) {
		number++
		o.expect(number, 1)
		require.NoError(t, o.add(output(partition, number, 1), began.Add(after)))
	}
	arrive(0, 0)
	arrive(1, 0)
	o.takeLongestGap()
	arrive(0, 2*time.Second)
	arrive(0, 4*time.Second)
	arrive(1, 5*time.Second)
	require.Equal(t, 5*time.Second, o.takeLongestGap())
	require.Zero(t, o.takeLongestGap())
}

func TestAWrongStateFails(t *testing.T) {
	s, err := newService(t.Context(), bench.Env{Brokers: benchtest.Fake(t), Scale: 1}, onDisk, 100, func(err error) { t.Error(err) })
	require.NoError(t, err)
	defer func() { require.NoError(t, s.close()) }()
	require.NoError(t, s.checkState(t.Context()))

	s.event(41)
	require.EqualError(t, s.checkState(t.Context()), "the state of key 41 counts 42 events instead of 43")
	require.NoError(t, s.Client.ProduceSync(t.Context(), s.generator.record(s.state, 41, 43, 0)).FirstErr())
	require.EqualError(t, s.checkState(t.Context()), "the state of key 41 ends with event 0 instead of 1")
	require.NoError(t, s.Client.ProduceSync(t.Context(), s.generator.record(s.state, 41, 43, 1)).FirstErr())
	require.NoError(t, s.checkState(t.Context()))

	require.NoError(t, s.Client.ProduceSync(t.Context(), s.generator.record(s.state, 100, 1, 1)).FirstErr())
	require.ErrorContains(t, s.checkState(t.Context()), `unexpected record "customer-00000100"`)

	s.stopWatching()
	require.NoError(t, s.checkOutputCount(t.Context()))
	require.NoError(t, s.Client.ProduceSync(t.Context(), s.generator.record(s.output, 41, 43, 1)).FirstErr())
	require.EqualError(t, s.checkOutputCount(t.Context()), "the output topic has 1 records instead of 0")
}
