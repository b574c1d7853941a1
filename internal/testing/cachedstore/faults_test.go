package cachedstore

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var _ = flag.Bool("faults", false, "check that the oracle and the relational model find a planted bug in the cache")

const (
	plantedIn = "../../state/rowcache/generation.go"
	correct   = "			previous.overwrite(op.Value, deleted)\n"
)

// With the bug, a write is lost if it would replace a cached row in place. The explorer has its own list of bugs.
func TestAPlantedBugIsFound(t *testing.T) {
	source, err := filepath.Abs(plantedIn)
	require.NoError(t, err)
	code, err := os.ReadFile(source)
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(code), correct), "%s has changed; update the planted bug", plantedIn)
	tier.OptIn(t, "faults")

	overlay := map[string]string{source: strings.Replace(string(code), correct, "", 1)}
	for name, args := range map[string][]string{
		"oracle":     {"-test.run", "OnACluster", "-cluster-seeds", "10"},
		"relational": {"-test.run", "Random", "-seed", "6", "-seeds", "30"},
	} {
		t.Run(name, func(t *testing.T) {
			args = append(args, "-test.failfast", "-test.timeout", "5m")
			output, _ := exec.Command(faketest.BuildWithOverlay(t, overlay, "../"+name), args...).CombinedOutput()
			failed := failedSeed.FindSubmatch(output)
			require.NotNil(t, failed, "%s", output)
			t.Logf("found by %s", failed[1])

			args = append(args, "-test.run", string(failed[1])+"$")
			output, err := exec.Command(faketest.BuildWithOverlay(t, nil, "../"+name), args...).CombinedOutput()
			require.NoError(t, err, "it also fails without the bug: %s", output)
		})
	}
}

var failedSeed = regexp.MustCompile(`--- FAIL: (\S+/\d+) `)
