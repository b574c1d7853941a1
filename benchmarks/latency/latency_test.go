package latency

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(programs.Child, tablejobs.Child)
	goleak.VerifyTestMain(m)
}

func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	for _, c := range Cases() {
		want := map[string][]string{c.Name + "-p50": {ours}, c.Name + "-p99": {ours}}
		if strings.Contains(c.Name, "lookup") {
			want = map[string][]string{c.Name: {addedMetric}, c.Name + "-p50": {noLookup}, c.Name + "-p99": {noLookup}}
		}
		if c.Name == readmeLoop.name {
			want = map[string][]string{c.Name + "-p50": {processAtomically}, c.Name + "-p99": {processAtomically}}
		}
		require.Equal(t, want, benchtest.Run(t, []bench.Case{c}, 1, 0.001))
	}
}

func TestOnlyTheJobRunsBesideTheBaseline(t *testing.T) {
	env := bench.Env{Baseline: &bench.Baseline{Revision: "main"}}
	_, names := runningTotal.contestants(env)
	require.Equal(t, []string{ours, "ours at main"}, names)
	_, names = copying.contestants(env)
	require.Equal(t, []string{ours}, names)
}

func TestWrongOutputsFail(t *testing.T) {
	check := func(numbers ...int) error {
		var outputs []*kgo.Record
		for _, i := range numbers {
			outputs = append(outputs, kgo.StringRecord(value(i)))
		}
		brokers, topic := benchtest.TopicWith(t, outputs...)
		return copying.checkOutputs(t.Context(), brokers, topic, 2)
	}
	require.NoError(t, check(0, 1))
	require.ErrorContains(t, check(0), "1 outputs instead of 2")
	require.ErrorContains(t, check(0, 0), "output 1 is that of")
}

func TestABalanceStandsForTheEarlierOnes(t *testing.T) {
	check := func(balances ...string) error {
		var outputs []*kgo.Record
		for _, balance := range balances {
			outputs = append(outputs, kgo.StringRecord(balance))
		}
		brokers, topic := benchtest.TopicWith(t, outputs...)
		return runningTotal.checkOutputs(t.Context(), brokers, topic, 3)
	}
	require.NoError(t, check("1", "3"))
	require.ErrorContains(t, check("1", "2"), "2 outputs instead of 3")
	require.ErrorContains(t, check("2", "2", "3"), "output 1 is that of")
}
