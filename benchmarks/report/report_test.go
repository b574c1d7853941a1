package main

import (
	"bytes"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/headline"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const emptyReadme = "before\n" + readmeBegin + "old\n" + readmeEnd + "after\n"

func compared(name, peer string, ratio float64) result.Compared {
	return result.Compared{Case: name, Ours: 400 * ratio, Peer: peer, PeerValue: 400, Unit: "events/s", Ratio: ratio, Min: ratio / 2, Max: ratio * 2, Rounds: 3}
}

func generated(t *testing.T, scale float64, outcomes ...result.Outcome) map[string][]byte {
	t.Helper()
	files, err := generate(&result.File{Run: result.Run{Began: time.Unix(0, 0), Rounds: 3, Scale: scale}, Outcomes: outcomes}, []byte(emptyReadme))
	require.NoError(t, err)
	return files
}

func TestThePageShowsRatesCostsTiesAndGaps(t *testing.T) {
	fold := compared("fold", "kafka-streams", 3.14)
	fold.OurRuns, fold.PeerRuns = &result.Runs{Seconds: []float64{9.2}}, &result.Runs{Seconds: []float64{12}, WarmUp: &result.WarmUp{Seconds: 61}}
	files := generated(t, 1,
		result.Outcome{Network: "local", Step: "fold", Workload: "Fold", Compared: []result.Compared{
			compared("fold", "ours at main", 9), fold, compared("fold-cpu", "kafka-streams", 0.01), compared("fold-memory", "kafka-streams", 0.5)}},
		result.Outcome{Network: "local", Step: "loop-uniform", Workload: "Loop", Compared: []result.Compared{compared("loop", "fold", 0.8)}},
		result.Outcome{Network: "10ms", Step: "fold", Workload: "Fold", Error: "it hung"})
	page := string(files[tablesPath])
	for _, want := range []string{
		"| Fold | Kafka Streams | 3.1 (1.6–6.3) | 1,300 / 400 | 4.0 / 400 | 200 / 400 |\n", "| Loop | fold | tie (0.40–1.6) |",
		"| Fold, 10 ms round trip |  | not measured |", "have no figures: `10ms/fold`.", "have not been run, and have no figures: `10ms/loop-one-partition`, `10ms/",
		"That took 61 s. It had not settled at the time limit in `local/fold`", "3 rounds, and a turn took 9 to 12 s",
	} {
		require.Contains(t, page, want)
	}
	require.NotContains(t, page, "trial run")
	require.Equal(t, "before\n"+readmeBegin+"\n| Workload | Events/s | Compared with | Ratio |\n|---|---|---|---|\n"+
		"| Fold | 1,300 | Kafka Streams | 3.1 (1.6–6.3) |\n"+
		"| Six Nexmark queries, geometric mean |  | Kafka Streams | not measured |\n\n"+readmeEnd+"after\n", string(files[readmePath]))
}

func TestKnownLossesLeaveOutWinsTiesAndOwnAPIs(t *testing.T) {
	files := generated(t, 1,
		result.Outcome{Network: "local", Step: "fold", Workload: "Win", Compared: []result.Compared{compared("fold", "kafka-streams", 3)}},
		result.Outcome{Network: "local", Step: "disk-fold", Workload: "Tie", Compared: []result.Compared{compared("disk", "kafka-streams", 0.8)}},
		result.Outcome{Network: "local", Step: "loop-uniform", Workload: "Own", Compared: []result.Compared{compared("loop", "fold", 0.4)}},
		result.Outcome{Network: "local", Step: "postgres-sink", Workload: "Loss", Compared: []result.Compared{compared("sink", "loop", 0.4)}})
	require.Contains(t, string(files[summaryPath]), "| Ratio | Range |\n|---|---|---|---|\n| Loss | loop | 0.40 | 0.20–0.80 |\n\n")
}

func TestAPeerThatCommitsEverySecondHasItsOwnRows(t *testing.T) {
	const slow = "kafka-streams" + slowCommits
	files := generated(t, 1, result.Outcome{Network: "local", Step: "job-running-total", Workload: "Total", Compared: []result.Compared{
		compared("total", "kafka-streams", 3), compared("total-cpu", "kafka-streams", 2), compared("total", slow, 0.4), compared("total-cpu", slow, 1)}})

	page := string(files[tablesPath])
	require.Contains(t, page, "| Total | Kafka Streams | 3.0 (1.5–6.0) | 1,200 / 400 | 800 / 400 |  |\n"+
		"| Total | Kafka Streams, 1 s commits | 0.40 (0.20–0.80) | 160 / 400 | 400 / 400 |  |\n")
	require.Contains(t, string(files[summaryPath]), "|---|---|---|\n| Total | Kafka Streams, 1 s commits | 0.40 | 0.20–0.80 |\n\n")
	require.Contains(t, string(files[readmePath]), "| Total | 160 | Kafka Streams, 1 s commits |")
}

func TestTheLoopIsShownBesideKafkaStreams(t *testing.T) {
	files := generated(t, 1,
		result.Outcome{Network: "local", Step: "loop-uniform", Workload: "Loop", Compared: []result.Compared{
			compared("loop", "kafka-streams", 0.4), compared("loop", "ProcessAtomically", 3), compared("loop", "README's fold", 0.2)}})

	page := string(files[tablesPath])
	for _, want := range []string{
		"|---|\n| Loop | Kafka Streams | 0.40 (0.20–0.80) | 160 / 400 |",
		"| Loop | ProcessAtomically | 3.0 ", "| Loop | README's fold | 0.20 ",
		"| `local/live-loop-6` | not measured |", " `local/loop-zipf`,",
	} {
		require.Contains(t, page, want)
	}

	summary := string(files[summaryPath])
	require.Contains(t, summary, "|---|\n| Loop | Kafka Streams | 0.40 | 0.20–0.80 | 160 / 400 |")
	require.Contains(t, summary, "|---|\n| Loop | Kafka Streams | 0.40 | 0.20–0.80 |\n\n", "the loss")
	require.Contains(t, string(files[readmePath]), "|---|\n| Loop | 160 | Kafka Streams | 0.40 (0.20–0.80) |\n| Six Nexmark")
}

func TestTheReadmeLeadsWithItsLoop(t *testing.T) {
	var outcomes []result.Outcome
	for _, s := range headline.Suite() {
		outcomes = append(outcomes, result.Outcome{Network: s.Network, Step: s.Name, Workload: s.Workload,
			Compared: []result.Compared{compared(s.Case, "kafka-streams", 3)}})
	}
	require.Contains(t, string(generated(t, 1, outcomes...)[readmePath]), "|---|\n| `ProcessSequentially`, 10,000 uniform keys |")
}

func TestTheReadmeHasTheLoopWithJSONAndTheTablesHaveAllLoops(t *testing.T) {
	var outcomes []result.Outcome
	for _, s := range headline.Suite() {
		outcomes = append(outcomes, result.Outcome{Network: s.Network, Step: s.Name, Workload: s.Workload,
			Compared: []result.Compared{compared(s.Case, "kafka-streams", 3), compared(s.Case, "GroupTransactSession with a map", 0.25)}})
	}
	files := generated(t, 1, outcomes...)

	require.Equal(t, 3, strings.Count(string(files[readmePath]), "`ProcessSequentially`"))
	require.Contains(t, string(files[readmePath]), "JSON state and an output | 1,200 | Kafka Streams | 3.0 ")
	for _, want := range []string{
		"a number as state and an output | Kafka Streams | 3.0 ", "transfer between two keys | Kafka Streams | 3.0 ",
		"`ProcessSequentially`, backlog in one of 24 partitions, 10 ms round trip | Kafka Streams | 3.0 ",
		"fold, backlog in one of 24 partitions, 10 ms round trip | Kafka Streams | 3.0 ", "| GroupTransactSession with a map | 0.25 ",
	} {
		require.Contains(t, string(files[tablesPath]), want)
	}
}

func TestTheFootprintHasTheConnectionsAtTheStartAndLater(t *testing.T) {
	const name, peer = "live-loop-6-partitions-", "kafka-streams"
	files := generated(t, 1, result.Outcome{Network: "local", Step: "live-loop-6", Workload: "Loop", Compared: []result.Compared{
		compared(name+"start-connections", peer, 0.25), compared(name+"later-connections", peer, 1), compared(name+"idle-requests", peer, 2)}})
	require.Contains(t, string(files[tablesPath]), "| Program, partitions | Connections at the start | After a minute | Requests/s at 0 events/s |")
	require.Contains(t, string(files[tablesPath]), "| Loop | **100 / 400** | 400 / 400 | 800 / 400 | not measured | not measured |\n")
}

func TestTheSentenceOnHeapsNamesTheLeast(t *testing.T) {
	const full, least = "kafka-streams, heap of 4096 MiB", "kafka-streams, heap of 512 MiB"
	figures := []result.Compared{compared("heap", full, 3), compared("heap-memory", full, 8), compared("heap", least, 4), compared("heap-memory", least, 2)}
	page := func(figures []result.Compared) string {
		return string(generated(t, 1, result.Outcome{Network: "local", Step: "least-heap", Compared: figures})[tablesPath])
	}

	require.Contains(t, page(figures), "down to a heap of 512 MiB, and then peaked at 400 MiB, against 800 MiB for this library.")
	require.Contains(t, page(figures[:2]), "With half that heap, it lost more than a tenth")
	require.Contains(t, page(nil), "Smaller heaps were not measured.")
}

func TestTheLiveTableMarksLossesAndGivesNoRatioOfZero(t *testing.T) {
	const name, peer = "live-readme-fold-6-partitions-", "kafka-streams"
	idle := result.Compared{Case: name + "idle-offsets", Ours: 3, Peer: peer, Ratio: 0.04, Min: 0.04, Max: 0.04, Rounds: 2}
	page := string(generated(t, 1, result.Outcome{Network: "local", Step: "live-readme-fold-6", Workload: "Fold, 6", Compared: []result.Compared{
		compared(name+"50-a-second-offsets", "ours at main", 9), compared(name+"50-a-second-offsets", peer, 0.25),
		compared(name+"50-a-second-bytes", peer, 0.8), compared(name+"50-a-second-p50", peer, 4), idle}})[tablesPath])
	require.Contains(t, page, "| Fold, 6 | 0 |  | **3.0 / 0** |  |  |  |  |  |  |  |\n"+
		"|  | 50 |  | **100 / 400** | 320 / 400 |  |  | 1,600 / 400 |  | 0.25 (0.12–0.50) | 4.0 (2.0–8.0) |\n")
	require.Contains(t, page, "| `local/live-readme-fold-24` | not measured |")
}

func TestTheSummaryHasTheMainFiguresOfLiveTrafficAndRestarts(t *testing.T) {
	const name, peer = "live-twelve-steps-12-partitions-", "kafka-streams"
	restore := result.Compared{Case: "disk-restore", Ours: 20, Peer: peer, PeerValue: 70, Unit: "ms"}
	summary := string(generated(t, 1,
		result.Outcome{Network: "local", Step: "disk-restart", Compared: []result.Compared{compared("disk-restore", "ours at main", 9), restore}},
		result.Outcome{Network: "local", Step: "live-twelve-steps-12", Workload: "Big", Compared: []result.Compared{
			compared(name+"50-a-second-transactions", peer, 0.25), compared(name+"50-a-second-p50", peer, 4),
			compared(name+"start-connections", peer, 2), compared(name+"later-connections", peer, 0.01)}},
	)[summaryPath])

	for _, want := range []string{
		"| Big | 50 | **100 / 400** |  |  | 1,600 / 400 |\n|  | 2,000 |", "| `local/live-loop-6` | not measured |  |  |  |  |\n",
		"the first start took 20 ms, against 70 ms for",
		"had 800 connections to one broker at its start,", "and 4 after a minute. Kafka Streams had 400.",
	} {
		require.Contains(t, summary, want)
	}
}

func TestALongerIntervalHasItsOwnRows(t *testing.T) {
	const name, peer, longer = "live-loop-6-partitions-50-a-second-", "kafka-streams", "-with-interval-125ms"
	files := generated(t, 1, result.Outcome{Network: "local", Step: "live-loop-6", Workload: "Loop, 6", Compared: []result.Compared{
		compared(name+"transactions"+longer, peer, 1), compared(name+"transactions", peer, 0.25),
		compared(name+"broker-cpu", peer, 2), compared(name+"broker-cpu"+longer, peer, 0.1),
		compared(name+"p50", peer, 4), compared(name+"p50-with-interval-1s", peer, 4)}})

	summary := string(files[summaryPath])
	require.Contains(t, summary, "| Loop, 6 | 50 | **100 / 400** | 800 / 400 |  | 1,600 / 400 |\n")
	require.Contains(t, summary, "| Loop, 6, every 125 ms | 50 | 400 / 400 | **40 / 400** |  |  |\n")
	require.Contains(t, summary, "`persistence.TransactionInterval(125 * time.Millisecond)`")

	page := string(files[tablesPath])
	require.Contains(t, page, "|  | 50 | **100 / 400** |  |  | 800 / 400 |")
	require.Contains(t, page, "| Loop, 6, every 125 ms | 0 |  |  |  |  |  |  |  |  |  |\n|  | 50 | 400 / 400 |  |  | **40 / 400** |")
	require.Contains(t, page, "| `local/live-running-total-6`, every 250 ms | not measured |")
}

func TestTheSummaryHasTheTimeThatABurstAdds(t *testing.T) {
	summary := string(generated(t, 1, result.Outcome{Network: "local", Step: "burst",
		Compared: []result.Compared{compared("burst", "plain", 50)},
		Measured: []result.Measured{result.Measure("burst", "added", "ms", []float64{20, 12, 31})}})[summaryPath])
	require.Contains(t, summary, "with 10 KiB each, took 100 ms.")
	require.Contains(t, summary, "this library added 20 ms (12–31).")
}

func TestTheNexmarkMeanIsGeometricAndNeedsAllQueries(t *testing.T) {
	var outcomes []result.Outcome
	for i, ratio := range []float64{1, 4, 4, 4, 4, 16} {
		query := strings.TrimPrefix(nexmarkRows[i].step, "local/")
		outcomes = append(outcomes, result.Outcome{Network: "local", Step: query, Compared: []result.Compared{
			compared(query, "kafka-streams", ratio), compared(query+"-cpu", "kafka-streams", 0.1)}})
	}
	require.Contains(t, string(generated(t, 1, outcomes...)[tablesPath]), "Nexmark ratios is 4.0; the queries range from 1.0 to 16.\n")
	require.Contains(t, string(generated(t, 1, outcomes[1:]...)[tablesPath]), "Nexmark ratios is not measured.\n")
}

func TestTheSummaryNamesTheRecordedCPU(t *testing.T) {
	files, err := generate(&result.File{Run: result.Run{CPU: "Some CPU", CPUs: 8, Scale: 1}}, []byte(emptyReadme))
	require.NoError(t, err)
	require.Contains(t, string(files[summaryPath]), "with 8 cores (Some CPU)")
	require.Contains(t, string(generated(t, 1)[summaryPath]), "(an unrecorded CPU model)")
}

func TestNoCellOfTheSummaryHasThreeFigures(t *testing.T) {
	files, err := generateFrom(filepath.Join("..", ".."))
	require.NoError(t, err)

	figure := regexp.MustCompile(`\d[\d,.]*`)
	for _, line := range regexp.MustCompile(`(?m)^\|.*`).FindAllString(string(files[summaryPath]), -1) {
		for cell := range strings.SplitSeq(line, "|") {
			require.Less(t, len(figure.FindAllString(cell, -1)), 3, line)
		}
	}
}

func TestAScaledRunIsMarked(t *testing.T) {
	files := generated(t, 0.1)
	for _, path := range []string{readmePath, summaryPath, tablesPath} {
		require.Contains(t, string(files[path]), "trial run at 0.1", path)
	}
}

func TestAReadmeWithoutMarkersIsRefused(t *testing.T) {
	_, err := generate(&result.File{}, []byte("text\n"))
	require.ErrorContains(t, err, "README.md needs the lines")
}

func TestThePagesAndTheSuiteHaveTheSameSteps(t *testing.T) {
	shown, measured := make(map[string]bool), make(map[string]bool)
	for _, row := range slices.Concat(slices.Collect(maps.Values(groups))...) {
		shown[row.step] = true
	}
	for _, quoted := range regexp.MustCompile(`"(local|\d[\w-]+)/[\w-]+"`).FindAllString(summaryTemplate+tablesTemplate, -1) {
		shown[strings.Trim(quoted, `"`)] = true
	}
	for _, s := range headline.Suite() {
		measured[s.ID()] = true
	}
	require.Equal(t, measured, shown)
}

func TestTheGeneratedFilesAreCurrent(t *testing.T) {
	root := filepath.Join("..", "..")
	files, err := generateFrom(root)
	require.NoError(t, err)
	for name, want := range files {
		got, err := os.ReadFile(filepath.Join(root, name))
		require.NoError(t, err)
		require.True(t, bytes.Equal(want, got), "%s is outdated: run make bench-report", name)
	}
}
