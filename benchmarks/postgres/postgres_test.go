package postgres

import (
	"context"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/integration/pgtest"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Main(m)) }

func TestEveryCaseWritesItsResults(t *testing.T) {
	url := pgtest.Database(t)
	var cases []bench.Case
	for _, s := range scenarios {
		cases = append(cases, bench.Case{Name: s.name, Run: func(ctx context.Context, env bench.Env) error {
			return s.measure(contest{Env: env, name: s.name, url: url, server: "a test server"}, ctx)
		}})
	}
	require.Equal(t, map[string][]string{
		"postgres-sink":          {"unfenced pgx loop on a test server"},
		"postgres-relay":         {"publish-then-delete loop on a test server"},
		"postgres-relay-latency": {"median", "p99"},
	}, benchtest.Run(t, cases, 1, 0.001))
}

func TestWrongResultsFail(t *testing.T) {
	s := sequence{records: 3, keys: 2}
	check := func(numbers ...int) error {
		var published []*kgo.Record
		for _, i := range numbers {
			published = append(published, s.row("", i))
		}
		return s.checkPublished(published)
	}
	require.NoError(t, check(1, 0, 2))
	require.ErrorContains(t, check(0, 1), "only 2 of 3 rows")
	for _, wrong := range [][]int{{0, 1, 3}, {2, 0, 1}, {0, 1, 1}} {
		require.ErrorContains(t, check(wrong...), "is not the next row")
	}

	require.NoError(t, s.checkTotals(map[string]int{s.key(0): 4, s.key(1): 2}))
	require.ErrorContains(t, s.checkTotals(map[string]int{s.key(0): 4, s.key(1): 4}), "customer-0000001 is 4 instead of 2")
	require.ErrorContains(t, s.checkTotals(map[string]int{s.key(0): 4, s.key(1): 2, "other": 1}), "3 totals instead of 2")
}
