package chains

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

var _ = flag.Bool("faults", false, "check that the random chains find a link that announces too early")

// The bug is injected with an overlay, so no source changes. Compiling it takes a minute.
func TestAnEarlyAnnouncementIsFound(t *testing.T) {
	const correct, faulty = "timer := max(p.EarliestTimer(), 0)", "timer := int64(math.MaxInt64)"
	source, err := filepath.Abs("../../../internal/engine/link/announce.go")
	require.NoError(t, err)
	code, err := os.ReadFile(source)
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(code), correct), "the announcer has changed; update the injected bug")
	tier.OptIn(t, "faults")
	binary := faketest.BuildWithOverlay(t, map[string]string{source: strings.Replace(string(code), correct, faulty, 1)})
	output, _ := exec.Command(binary, "-test.run", "TestRandomChains").CombinedOutput()
	require.Contains(t, string(output), "late events")
	t.Logf("%d of the default chains fail", strings.Count(string(output), "\n    --- FAIL"))
}
