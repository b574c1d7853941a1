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

func TestThePageShowsTheBestPeerAndEveryLoss(t *testing.T) {
	files := generated(t, 1,
		result.Outcome{Network: "10ms", Step: "loop-50B", Workload: "Loop", Compared: []result.Compared{
			compared("loop", "kafka-streams, tuned", 3), compared("loop", "kafka-clients tuned", 0.8)}},
		result.Outcome{Network: "local", Step: "fold", Workload: "Fold", Compared: []result.Compared{compared("fold", "kafka-streams, tuned", 2)}},
		result.Outcome{Network: "10ms", Step: "200-partitions", Workload: "Writers", Compared: []result.Compared{
			compared("steady-p99", "plain", 0.1), compared("steady", "plain", 0.25)}},
		result.Outcome{Network: "10ms", Step: "fold", Workload: "Fold", Error: "it hung"})
	page := string(files[pagePath])
	for _, want := range []string{
		"| Loop (10 ms round trip) | 320 events/s | Java client: 400 | 0.8 (0.4–1.6) |\n",
		"|---|\n| Writers (10 ms round trip) | plain producer | 0.25 | all |\n| Loop (10 ms round trip) | Java client | 0.8 | some |\n\n",
		"| Fold (10 ms round trip) | not measured |",
		"have no figures: `10ms/fold`.", "have not been run, and have no figures: `2ms/loop-50B`, ", "All figures come from one run",
		"](performance/throughput.svg)",
	} {
		require.Contains(t, page, want)
	}
	require.NotContains(t, page, "trial run")
	require.NotContains(t, page, laterMark)
	require.NotContains(t, page, "state.svg")
	require.Contains(t, string(files[chartsPath+"/throughput.svg"]), "0.8 × Java client")
	require.Equal(t, "before\n"+readmeBegin+"\n| Workload | Result | Compared with | Ratio |\n|---|---|---|---|\n"+
		"| Fold | 800 events/s | Kafka Streams | 2 |\n| Loop (10 ms round trip) | 320 events/s | Java client | 0.8 |\n"+
		"| Writers (10 ms round trip) | 100 events/s | plain producer | 0.25 |\n\n"+readmeEnd+"after\n", string(files[readmePath]))
}

func TestFiguresOfLaterRunsAreMarked(t *testing.T) {
	second, third := &result.Run{Began: time.Unix(3600, 0)}, &result.Run{Began: time.Unix(7200, 0), Kafka: "9.9"}
	files := generated(t, 1,
		result.Outcome{Network: "10ms", Step: "startup", Rerun: third, Measured: []result.Measured{{Metric: "time", Value: 2, Unit: "ms", Min: 1, Max: 3}}},
		result.Outcome{Network: "local", Step: "loop-50B", Workload: "Loop", Compared: []result.Compared{compared("loop", "kafka-clients", 2)}},
		result.Outcome{Network: "local", Step: "fold", Workload: "Fold", Rerun: second, Compared: []result.Compared{compared("fold", "kafka-streams", 2)}},
		result.Outcome{Network: "local", Step: "readme", Rerun: second, Compared: []result.Compared{compared("readme", "fold without outputs", 1),
			compared("readme-submit", "README's fold", 0.5), compared("readme-submit", "fold without outputs", 0.25),
			compared("readme-write-lanes", "README's fold", 0.1), compared("readme-write", "README's fold", 0.01)}})
	page, readme := string(files[pagePath]), string(files[readmePath])
	for _, want := range []string{
		"| Fold † | 800 events/s |", "| Loop | 800 events/s |",
		"| The fold | 400 events/s † | not measured |\n| `Submit`, one goroutine | 200 events/s, 0.5 of the fold † | not measured |\n" +
			"| `Write`, 61 goroutines | 40 events/s, 0.1 of the fold † | not measured |\n| `Write`, one goroutine | 4 events/s, 0.01 of the fold † |",
	} {
		require.Contains(t, page, want)
		require.Contains(t, readme, want)
	}
	require.Contains(t, readme, "† From a later run")
	require.Contains(t, page, "2 ms (1 to 3) †")
	require.Contains(t, page, "no outputs | 0.25 (0.125–0.5) † |")
	require.Contains(t, page, "- 1970-01-01 01:00 UTC: `local/fold`, `local/readme`.\n- 1970-01-01 02:00 UTC, with Kafka 9.9, ")
	require.NotContains(t, page, "All figures come from one run")
}

func TestNexmarkShowsRatesAndTheirMean(t *testing.T) {
	var outcomes []result.Outcome
	for i, ratio := range []float64{0.5, 2, 2, 2, 2, 8} {
		query := strings.TrimPrefix(groups["nexmark"][i].step, "local/")
		outcomes = append(outcomes, result.Outcome{Network: "local", Step: query, Workload: query, Compared: []result.Compared{
			compared(query, "kafka-streams", ratio), compared(query+"-cpu", "kafka-streams", 0.1), compared("nexmark-geometric-mean", "kafka-streams", 0.2)}})
	}
	page := string(generated(t, 1, outcomes...)[pagePath])
	require.Contains(t, page, "| nexmark-q11 | 3,200 events/s | Kafka Streams: 400 | 8 (4–16) |\n")
	require.Contains(t, page, "|---|\n| nexmark-q3 | Kafka Streams | 0.5 | some |\n\n")
	require.Contains(t, page, "mean of the six ratios is 2.\n")
	require.Contains(t, string(generated(t, 1, outcomes[1:]...)[pagePath]), "mean of the six ratios is not measured.\n")
}

func TestAScaledRunIsMarked(t *testing.T) {
	files := generated(t, 0.1)
	require.Contains(t, string(files[pagePath]), "trial run at 0.1")
	require.Contains(t, string(files[readmePath]), "trial run at 0.1")
}

func TestAReadmeWithoutMarkersIsRefused(t *testing.T) {
	_, err := generate(&result.File{}, []byte("text\n"))
	require.ErrorContains(t, err, "README.md needs the lines")
}

func TestThePageAndTheSuiteHaveTheSameSteps(t *testing.T) {
	shown, measured := make(map[string]bool), make(map[string]bool)
	for _, row := range slices.Concat(append(slices.Collect(maps.Values(groups)), summaryRows)...) {
		shown[row.step] = true
	}
	for _, quoted := range regexp.MustCompile(`"(local|\d[\w-]+)/[\w-]+"`).FindAllString(pageTemplate, -1) {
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
	charts, err := filepath.Glob(filepath.Join(root, chartsPath, "*.svg"))
	require.NoError(t, err)
	require.Len(t, charts, len(files)-2, "there are unused charts: run make bench-report")
}

func TestNumbersHaveThreeDigits(t *testing.T) {
	for x, want := range map[float64]string{0.9999: "1", 0: "0", 0.03517: "0.0352", 0.9: "0.9", 12.345: "12.3", 1234567: "1,230,000"} {
		require.Equal(t, want, number(x))
	}
}
