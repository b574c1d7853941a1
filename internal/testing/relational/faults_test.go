package relational

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var _ = flag.Bool("faults", false, "check that the random jobs find planted bugs")

// The bugs are injected with an overlay, so no source changes. The first two change no final table.
func TestPlantedBugsAreFound(t *testing.T) {
	for _, bug := range []struct{ name, file, correct, faulty, symptom string }{
		{
			name: "a lookup waits only for the table's last step", file: "stream/internal/member/barriers.go",
			correct: "awaited = append(awaited, step.Inputs...)", faulty: "",
			symptom: "has found a stale or wrong row",
		},
		{
			name: "a foreign key outlives its rows", file: "stream/internal/steps/tableops/join.go",
			correct: "subscribers.Of(k).Len() == 0", faulty: "subscribers.Of(k).Len() < 0",
			symptom: "state remains",
		},
		{
			name: "a row that has returned is still listed as missing", file: "internal/engine/keystate/missingrows/missingrows.go",
			correct: "s.unwritten[s.offsets[key]] = false", faulty: "",
			symptom: "how often Rows has each version",
		},
		{
			name: "the partition that is read last wins", file: "stream/internal/records/rows/message.go",
			correct: "change.SourcePartition != m.SourcePartition && !isNewer", faulty: "change.SourcePartition != m.SourcePartition && !isNewer && false",
			symptom: "differs from its query",
		},
		{
			name: "a slow event loses the rest of its key batch", file: "internal/engine/scheduler/keybatch.go",
			correct: "in.replay(s.Key, []call.Task{t.SplitKeyBatch(s.BatchedEvents)})", faulty: "t.SplitKeyBatch(s.BatchedEvents)",
			symptom: "differs from its query",
		},
		{
			name: "events that cancel out are skipped", file: "internal/engine/call/batch.go",
			correct: "case c.BatchedEvents == 0:", faulty: "case true:",
			symptom: "differs from its query",
		},
		{
			name: "a lookup does not wait for missing rows", file: "internal/kafka/barrier/position.go",
			correct: "p.awaitedRows[at] = m.Missing.Count", faulty: "",
			symptom: "has found a stale or wrong row",
		},
	} {
		t.Run(bug.name, func(t *testing.T) {
			source := must(filepath.Abs("../../../" + bug.file))
			code := string(must(os.ReadFile(source)))
			require.Equal(t, 1, strings.Count(code, bug.correct), "%s has changed; update the planted bug", bug.file)
			tier.OptIn(t, "faults")

			binary := faketest.BuildWithOverlay(t, map[string]string{source: strings.Replace(code, bug.correct, bug.faulty, 1)})
			output, _ := exec.Command(binary, "-test.run", "Random", "-test.failfast", "-test.timeout", "5m").CombinedOutput()
			require.Contains(t, string(output), bug.symptom)
		})
	}
}
