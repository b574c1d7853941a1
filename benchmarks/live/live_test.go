package live

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(programs.Child)
	goleak.VerifyTestMain(m)
}

// The in-process cluster has no transaction log, so it counts no transactions.
func TestEveryProgramWritesItsResults(t *testing.T) {
	tier.Long(t)
	for _, w := range workloads {
		if w.partitions == 24 { // the same program also has a case with 6
			continue
		}
		t.Run(w.program.name, func(t *testing.T) {
			t.Parallel()
			w.partitions = 6
			var stdout bytes.Buffer
			env := bench.Env{Brokers: benchtest.Fake(t), Rounds: 1, Scale: 0.01, Out: result.NewLines(&stdout), Progress: t.Logf}
			require.NoError(t, w.compare(t.Context(), env))

			var o result.Outcome
			require.NoError(t, o.Collect(stdout.Bytes()))
			found := make(map[string]float64)
			for _, c := range o.Compared {
				found[strings.TrimPrefix(c.Case, w.name()+"-")] = c.Ours
			}
			for _, figure := range []string{"offsets", "bytes", "requests", "p50", "p99"} {
				require.Positive(t, found["2000-a-second-"+figure], figure)
				require.Positive(t, found["50-a-second-"+figure], figure)
			}
			require.Positive(t, found["start-connections"])
			require.Equal(t, w.countsLater, found["later-connections"] > 0)
			if w.longerInterval > 0 {
				require.Positive(t, found["50-a-second-p50"+IntervalSuffix(w.longerInterval)])
			}
			require.Contains(t, found, "idle-offsets")
			require.NotContains(t, found, "idle-p50")
			require.NotContains(t, found, "idle-broker-cpu")
		})
	}
}

func TestTheBaselineIsAContestant(t *testing.T) {
	peers := func(p program, b bench.Baseline) []string {
		b.Revision = "main"
		_, names := workload{program: p}.contestants(bench.Env{Baseline: &b})
		return names[1:]
	}
	require.Equal(t, []string{"ours at main"}, peers(readmeFold, bench.Baseline{}))
	require.Equal(t, []string{"ours at main"}, peers(readmeLoop, bench.Baseline{HasAtomicCalls: true, HasSequentialCalls: true}))
	require.Equal(t, []string{"ours at main, ProcessAtomically"}, peers(readmeLoop, bench.Baseline{HasAtomicCalls: true}))
	require.Empty(t, peers(readmeLoop, bench.Baseline{}))
}

func TestBothIntervalsAreComparedWithTheSameRunOfThePeer(t *testing.T) {
	oneRound := func(transactions int64) []measurement {
		samples := make(map[Load]sample)
		for _, load := range Loads() {
			samples[load] = sample{took: time.Second, transactions: transactions}
		}
		return []measurement{{samples: samples}}
	}
	rounds := map[string][]measurement{ours: oneRound(50), oursLonger: oneRound(9), streams: oneRound(8)}
	w := workload{program: readmeLoop, partitions: 6, longerInterval: LoopInterval}
	transactions := func(names ...string) (found []string) {
		for _, c := range w.results(names, rounds) {
			if suffix, ok := strings.CutPrefix(c.Case, w.name()+"-50-a-second-transactions"); ok {
				found = append(found, fmt.Sprintf("%v%s against %v", c.Ours, suffix, c.PeerValue))
			}
		}
		return found
	}

	require.Equal(t, []string{"50 against 8", "9-with-interval-125ms against 8"}, transactions(ours, oursLonger, streams))
	require.Equal(t, []string{"50 against 8"}, transactions(ours, streams))
	require.Equal(t, []string{"50 against 50", "9-with-interval-125ms against 50"}, transactions(ours, oursLonger))
}

func TestOnlyAStateTopicMayHaveOtherKeys(t *testing.T) {
	other := kgo.KeyStringRecord("other", "1")
	require.Empty(t, readmeLoop.newResultFinder()(other))
	require.Equal(t, []string{"other 1"}, runningTotal.newResultFinder()(other))
	require.Equal(t, []string{"key-007 1", "key-007 2"}, readmeLoop.newResultFinder()(kgo.KeyStringRecord(keyName(7), "2")))
}

func TestWrongOutputsFail(t *testing.T) {
	check := func(values ...string) error {
		var outputs []*kgo.Record
		for _, value := range values {
			outputs = append(outputs, kgo.KeyStringRecord("a", value))
		}
		brokers, topic := benchtest.TopicWith(t, outputs...)
		return runningTotal.checkOutputs(t.Context(), brokers, topic, balances([]event{{key: "a"}, {key: "a"}}))
	}
	require.NoError(t, check("1", "2"))
	require.NoError(t, check("2"), "a table may leave out an update")
	require.EqualError(t, check("2", "1"), "1 results are wrong or repeated, such as a 1")
	require.EqualError(t, check("1"), "1 results are missing, such as a 2")
	require.EqualError(t, check("1", "2", "2"), "1 results are wrong or repeated, such as a 2")
	require.EqualError(t, check("1", "3"), "1 results are wrong or repeated, such as a 3")
}
