package nexmark

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestEveryCaseWritesItsResults(t *testing.T) {
	t.Parallel()
	want := map[string][]string{"nexmark-geometric-mean": {ours}, "job-defaults": {ours}, "job-defaults-cpu": {ours}, "job-running-total": {ours}, "job-running-total-cpu": {ours}}
	for _, query := range []string{"q3", "q5", "q7", "q8", "q9", "q11"} {
		want["nexmark-"+query], want["nexmark-"+query+"-cpu"] = []string{ours}, []string{ours}
	}
	require.Equal(t, want, benchtest.Run(t, Cases(), 1, 0.0005))
}

func TestARowAfterTheClockHasStoppedFails(t *testing.T) {
	t.Parallel()
	in, brokers := workloads[2].generate(2000), benchtest.Fake(t)
	_, err := in.measure(t.Context(), brokers, func(ctx context.Context, cfg runConfig) (instance, error) {
		r, err := startJob(ctx, cfg)
		stop := r.stop
		r.stop = func() error {
			cl, err := kgo.NewClient(kgo.SeedBrokers(brokers...))
			require.NoError(t, err)
			defer cl.Close()
			return errors.Join(stop(), cl.ProduceSync(ctx, &kgo.Record{Topic: cfg.output, Value: []byte(in.want[0])}).FirstErr())
		}
		return r, err
	})
	require.ErrorContains(t, err, "1 are repeated or wrong")
}

func TestRowsAreComparedAsAMultiset(t *testing.T) {
	check := func(updates bool, keysAndValues ...string) error {
		r := newRows([]string{"a", "b", "b"}, updates)
		for i := 0; i < len(keysAndValues); i += 2 {
			r.add(kgo.KeyStringRecord(keysAndValues[i], keysAndValues[i+1]))
		}
		return r.check()
	}
	require.NoError(t, check(false, "1", "b", "1", "a", "1", "b"))
	require.ErrorContains(t, check(false, "1", "a", "1", "b"), `1 rows are missing, such as "b"`)
	require.ErrorContains(t, check(false, "1", "a", "1", "a", "1", "b", "1", "b"), `1 are repeated or wrong, such as "a"`)

	require.NoError(t, check(true, "1", "old", "2", "b", "3", "deleted", "1", "a\nb", "3", ""))
	require.ErrorContains(t, check(true, "1", "a\nb", "2", "b", "1", "a"), `1 rows are missing, such as "b"`)
	require.ErrorContains(t, check(true, "1", "a\nb", "2", "b", "3", "c"), `1 are repeated or wrong, such as "c"`)
}

func TestTheMeanIsGeometric(t *testing.T) {
	require.Equal(t, result.Compared{Case: "nexmark-geometric-mean", Unit: "events/s", Ours: 4, Peer: "peer", PeerValue: 2, Ratio: 2, Min: 1, Max: 4, Rounds: 3},
		geometricMean([]rates{{[]float64{2, 1, 4}, []float64{1, 1, 1}, "peer"}, {[]float64{8, 4, 16}, []float64{4, 4, 4}, "peer"}}))
}
