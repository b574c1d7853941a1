package backlog

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(programs.Child, tablejobs.Child, SlidingChild)
	goleak.VerifyTestMain(m)
}

func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	for _, c := range Cases() {
		t.Run(c.Name, func(t *testing.T) {
			t.Parallel()
			peers := []string{"ours"}
			switch c.Name {
			case "loop-uniform-keys", "loop-zipf-keys":
				peers = []string{processAtomically, readmeFold}
			case "loop-floor":
				peers = []string{mapSession}
			}
			require.Equal(t, map[string][]string{c.Name: peers, c.Name + "-cpu": peers, c.Name + "-memory": peers}, benchtest.Run(t, []bench.Case{c}, 1, 0.0005))
		})
	}
}

func TestAWrongRunFails(t *testing.T) {
	t.Parallel()
	discountedOrders := func(topic string, events int) dataset { return newOrders(events).discounted(topic) }
	in, err := writeInput(t.Context(), benchtest.Fake(t), discountedOrders, 100)
	require.NoError(t, err)
	defer in.Close()
	run := func(program string, serve server) error {
		_, err := in.measure(t.Context(), contestant{program: program, serve: serve})
		return err
	}
	require.ErrorContains(t, run(programs.Fold, inChild(programs.Child, "", "")), "store-changelog: some of the 11 rows are wrong")
	require.ErrorContains(t, run("typo", inChild(programs.Child, "", "")), `there is no program "typo"`)
	require.ErrorContains(t, run(programs.ReadmeFold, func(ctx context.Context, s programs.Spec, measure func(context.Context, *peer.Process) error) error {
		require.NoError(t, inChild(programs.Child, "", "")(ctx, s, measure))
		return in.Client.ProduceSync(ctx, &kgo.Record{Topic: s.Output(), Value: []byte("after the clock has stopped")}).FirstErr()
	}), "34 rows instead of 33")
}

func TestAHungRunNamesThePartitionsThatLag(t *testing.T) {
	t.Parallel()
	in, err := writeInput(t.Context(), benchtest.Fake(t), laggingOrders, 100)
	require.NoError(t, err)
	defer in.Close()

	ctx, cancel := context.WithTimeoutCause(t.Context(), 100*time.Millisecond, errors.New("time is up"))
	defer cancel()
	require.EqualError(t, in.awaitOffsets(ctx, "nobody"), "waiting for the committed offsets ("+in.Name+"/0 is at 0 of 100): time is up")
}

func TestSettingsReachTheJob(t *testing.T) {
	t.Parallel()
	in, err := writeInput(t.Context(), benchtest.Fake(t), payments, 100)
	require.NoError(t, err)
	defer in.Close()

	var storeDir string
	inspect := func(ctx context.Context, s programs.Spec, measure func(context.Context, *peer.Process) error) error {
		require.NoError(t, inChild(programs.Child, "", "")(ctx, s, measure))
		storeDir = s.StoreDir
		require.DirExists(t, filepath.Join(storeDir, "balance"))
		topics, err := in.Admin.ListTopics(ctx)
		require.Contains(t, topics.Names(), s.Name+".dead-letters")
		return err
	}
	_, err = in.measure(t.Context(), contestant{program: programs.RunningTotal, serve: settings{guide: true, localStore: true}.applyTo(inspect)})
	require.NoError(t, err)
	require.NoDirExists(t, storeDir)
}

func TestAJobWithTablesRunsBesideABaselineThatHasThem(t *testing.T) {
	lookup := workload{program: tablejobs.Lookup, settings: settings{tables: true}}
	names := func(b bench.Baseline) (all []string) {
		for _, c := range lookup.contestants(bench.Env{Baseline: &b}) {
			all = append(all, c.name)
		}
		return all
	}

	require.Contains(t, names(bench.Baseline{Revision: "main", HasTables: true}), "ours at main")
	require.NotContains(t, names(bench.Baseline{Revision: "main"}), "ours at main")
}

func TestABaselineWithAllProgramsEntersEveryWorkloadButTheSlidingCount(t *testing.T) {
	env := bench.Env{Baseline: &bench.Baseline{Revision: "main", HasTables: true, HasAllPrograms: true, HasAtomicCalls: true, HasSequentialCalls: true}}
	for _, w := range workloads {
		all := w.contestants(env)
		require.Equal(t, w.program != slidingCount, newInputs(w, env).enter(all[len(all)-1]).IsBaseline, w.name)
	}
}

func TestTheLoopRunsBesideKafkaStreamsAndTheEarlierLoopOfABaseline(t *testing.T) {
	loop := workload{program: programs.Loop}
	env := bench.Env{Java: new(peer.Pool), Baseline: &bench.Baseline{Revision: "main", HasAllPrograms: true, HasAtomicCalls: true}}

	all := loop.contestants(env)
	var names []string
	for _, c := range all {
		names = append(names, c.name)
	}
	require.Equal(t, []string{"ours", tunedStreams, processAtomically, readmeFold, "ours at main, ProcessAtomically"}, names)

	earlier := all[len(all)-1]
	require.Equal(t, programs.Atomic, earlier.program)
	require.False(t, earlier.isBaseline, "it would get as many events as this library")

	env.Baseline.HasAtomicCalls = false
	require.Empty(t, loop.baseline(env))
}

func TestAPurchaseHasAboutOneKBAndNoUnknownField(t *testing.T) {
	size := 0
	for r := range nestedPurchases("purchases", 100).records {
		decoder := json.NewDecoder(bytes.NewReader(r.Value))
		decoder.DisallowUnknownFields()
		require.NoError(t, decoder.Decode(new(tablejobs.Purchase)))
		size += len(r.Value)
	}
	require.InDelta(t, 1000, size/100, 100)
}

func TestDrawnKeysHaveTheirDistribution(t *testing.T) {
	const events = 100_000
	count := func(generate generator) (keys, hottest int) {
		counts := make(map[string]int)
		for r := range generate("orders", events).records {
			counts[string(r.Key)]++
			hottest = max(hottest, counts[string(r.Key)])
		}
		return len(counts), hottest
	}

	keys, hottest := count(uniformOrders)
	require.InDelta(t, customers, keys, 5)
	require.InDelta(t, 25, hottest, 10, "keys that take turns would have 10 each")
	_, hottest = count(zipfOrders)
	require.InDelta(t, 0.15*events, hottest, 0.005*events)
}

func TestOnlyOneOfManyPartitionsHasTheBacklog(t *testing.T) {
	t.Parallel()
	in, err := writeInput(t.Context(), benchtest.Fake(t), laggingOrders, 100)
	require.NoError(t, err)
	defer in.Close()

	require.Len(t, in.ends[in.Name], 24)
	require.EqualValues(t, 100, in.ends[in.Name][0].Offset)
}

func TestATransferHasTwoOtherKeysOfItsPartition(t *testing.T) {
	for r := range transfers("transfers", 20_000).records {
		words := bytes.Fields(r.Value)
		require.NotEqual(t, words[0], words[1])
		for _, account := range words[:2] {
			require.Equal(t, persistence.Murmur2(r.Key, partitions), persistence.Murmur2(account, partitions))
		}
	}
}

func TestABaselineWithoutTheSequentialLoopKeepsNoAccounts(t *testing.T) {
	env := bench.Env{Baseline: &bench.Baseline{Revision: "main", HasAllPrograms: true, HasAtomicCalls: true}}
	for _, program := range accountLoops {
		require.Empty(t, workload{program: program}.baseline(env), program)
	}
}

func TestEachWaveChangesTheResults(t *testing.T) {
	want := movingCustomers("orders", 100).want()
	require.Len(t, want.waves, customerWaves)
	for i, later := range want.waves[1:] {
		require.ErrorContains(t, later.want.check(want.waves[i].want), "rows are wrong")
	}
}

func TestRowsAreComparedAsAMultiset(t *testing.T) {
	var want digest
	for _, row := range []string{"a", "b", "b"} {
		want.add([]byte(row))
	}
	check := func(apply format, keysAndValues ...string) error {
		var got rows
		for i := 0; i < len(keysAndValues); i += 2 {
			apply(&got, kgo.KeyStringRecord(keysAndValues[i], keysAndValues[i+1]))
		}
		return got.check(want)
	}
	require.NoError(t, check(appended, "1", "b", "1", "a", "1", "b"))
	require.ErrorContains(t, check(appended, "1", "a", "1", "b"), "2 rows instead of 3")
	require.ErrorContains(t, check(appended, "1", "a", "1", "a", "1", "a"), "rows are wrong")

	require.NoError(t, check(updated, "1", "old", "2", "b", "3", "deleted", "1", "a\nb", "3", ""))
	require.ErrorContains(t, check(updated, "1", "a\nb", "2", "b", "1", "a"), "2 rows instead of 3")
	require.ErrorContains(t, check(updated, "1", "a\nb", "2", "b", "2", "c"), "rows are wrong")
}

func TestATableIsComparedWithItsKeysAndDeletions(t *testing.T) {
	var want digest
	want.add([]byte("1a"))

	var got rows
	table(&got, kgo.KeyStringRecord("2", "a"))
	require.ErrorContains(t, got.check(want), "rows are wrong")
	table(&got, kgo.KeyStringRecord("1", "a"))
	require.ErrorContains(t, got.check(want), "2 rows instead of 1")
	table(&got, &kgo.Record{Key: []byte("2")})
	require.NoError(t, got.check(want))
}
