package postgres

import (
	"context"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(Child)
	os.Exit(pgtest.Main(m))
}

func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	url := pgtest.Database(t)
	var cases []bench.Case
	for _, s := range scenarios {
		cases = append(cases, bench.Case{Name: s.name, Run: func(ctx context.Context, env bench.Env) error {
			return s.measure(session{Env: env, name: s.name, url: url, server: "a test server"}, ctx)
		}})
	}
	found := benchtest.Run(t, cases, 1, 0.001)
	require.Equal(t, []string{"unfenced pgx loop on a test server"}, found["postgres-sink"])
	require.Equal(t, []string{"publish-then-delete loop on a test server"}, found["postgres-relay"])
}

func TestWrongResultsFail(t *testing.T) {
	tier.Long(t)
	s := sequence{records: 3, keys: 2}
	check := func(numbers ...int) error {
		return s.checkPublished(func(each func(*kgo.Record)) error {
			for _, i := range numbers {
				each(s.row("", i))
			}
			return nil
		})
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
