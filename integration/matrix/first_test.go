package matrix

import (
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// firstRelease is 0.1, the oldest release whose members may share a group with current ones. RELEASES in
// tools/make/settings.mk names it too.
const firstRelease = "1b02e0b"

// buildFirstRelease builds this package's test binary from firstRelease. That binary can run as a member.
func buildFirstRelease(t *testing.T) string {
	t.Helper()
	root, err := exec.Command("git", "rev-parse", "--show-toplevel").Output()
	if err == nil {
		err = exec.Command("git", "cat-file", "-e", firstRelease).Run()
	}
	if err != nil {
		t.Skipf("cannot build members of the first release: commit %s is not in this repository: %v", firstRelease, err)
	}
	dir := t.TempDir()
	run := func(in, name string, args ...string) {
		c := exec.Command(name, args...)
		c.Dir = in
		out, err := c.CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	run(strings.TrimSpace(string(root)), "git", "archive", "-o", filepath.Join(dir, "first.tar"), firstRelease)
	run(dir, "tar", "-xf", "first.tar")
	run(filepath.Join(dir, "integration"), "go", "test", "-vet=off", "-c", "-o", filepath.Join(dir, "member"), "./matrix")
	return filepath.Join(dir, "member")
}

// During an upgrade, members of both releases share a group. Each must take over from the other, including
// after a kill.
func TestMembersOfTheFirstRelease(t *testing.T) {
	tier.Nightly(t)
	first := buildFirstRelease(t)
	all := scenariosNamed("a member leaves", "SIGKILL", "rolling restart")
	for i := range all {
		all[i].Processes = true
	}
	for _, c := range []struct {
		name               string
		transactionVersion int
		first              string // last digits of the numbers of the members that run the first release
	}{
		{"Upgrade", 2, "13579"},
		{"Downgrade", 0, "02468"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, cluster := startCluster(t, c.transactionVersion)
			cluster.StartProcess = func(w *kit.Env, spec memberSpec, onReport func(report)) process {
				if strings.ContainsAny(c.first, spec.Name[len(spec.Name)-1:]) {
					return startBinary(w, first, spec, onReport)
				}
				return startProcess(w, spec, onReport)
			}
			cells := cellsFor(cluster, all, allProtocols()[2:5])
			if *page == "" { // without -page, only the rolling restart runs under all three protocols
				cells = slices.DeleteFunc(cells, func(c cell) bool {
					return c.Protocol.Name != "cooperative" && c.Scenario.Name != "rolling restart"
				})
			}
			var results resultSet // not included in the page
			// Members of the first release put several times more load on a broker.
			runCells(t, maxParallel/2, cells, func(t *testing.T, c cell) { c.run(t, cluster, &results) })
		})
	}
}
