package releases

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file builds testdata/frozen with a release, and testdata/member with the current code.

// release is the number that follows "0." in a release's name.
type release int

// previousRelease is the only one whose members may share a group with current ones.
const previousRelease release = 12

var commits = map[release]string{
	1: "1b02e0b", 2: "eb5b0df", 3: "fb028ac", 4: "8b36b3f", 5: "44f733c", 6: "352364b",
	7: "f996f69b", 8: "37f26ca9", 9: "fa15c115", 10: "398cf374", 11: "c08ec69f", 12: "97073c33",
}

func (r release) String() string { return fmt.Sprint("0.", int(r)) }

// frozenFiles lists the files of testdata/frozen by the first release that is built with them.
var frozenFiles = map[release][]string{
	1:  {"main.go", "tally.go"},
	2:  {"shared.go", "deadlines.go"},
	3:  {"modules.go"},
	4:  {"submit.go", "job.go", "direct.go", "disorder.go", "postgres.go"},
	5:  {"shop.go", "visits.go"},
	6:  {"billing.go"},
	7:  {"league.go"},
	8:  {"process.go", "hotkeys.go", "backfills.go"},
	9:  {"arrivals.go", "receipt.go"},
	10: {"atomic.go", "letters.go", "twice.go", "recent.go"},
	11: {"sequential.go", "reminders.go"},
	12: {"ticks.go", "sweep.go", "totals.go", "pool.go"},
}

// version has the binaries of a release or of the current code.
type version struct{ member, fencectl string }

const fencectlPackage = "github.com/kafkafence/persistence/cmd/fencectl"

func run(t *testing.T, dir string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%q: %s", args, out)
}

// releaseBuilds lets builds take turns, because concurrent builds of one release would each compile the library.
var releaseBuilds sync.Mutex

// member builds testdata/frozen with the release, and returns the binary.
func (r release) member(t *testing.T) string { return r.build(t, "./member") }

// fencectl builds the release's fencectl, and returns the binary.
func (r release) fencectl(t *testing.T) string { return r.build(t, fencectlPackage) }

func (r release) build(t *testing.T, command string) (binary string) {
	releaseBuilds.Lock()
	defer releaseBuilds.Unlock()

	binary = filepath.Join(sharedDir, r.String()+"-"+filepath.Base(command))
	if _, err := os.Stat(binary); err == nil {
		return binary
	}

	const fastCompilation = "-gcflags=github.com/kafkafence/persistence/...=-N -l -dwarf=false"
	module := filepath.Join(r.checkout(t), "integration")
	run(t, module, "go", "build", "-mod=mod", "-buildvcs=false", fastCompilation, "-overlay", r.overlay(t, module), "-o", binary, command)
	return binary
}

// overlay returns a file for go build that adds the release's frozen files to a module, as the package "member".
func (r release) overlay(t *testing.T, module string) (file string) {
	frozen, err := filepath.Abs("testdata/frozen")
	require.NoError(t, err)
	sources := map[string]string{}
	for first := range r + 1 {
		for _, name := range frozenFiles[first] {
			sources[filepath.Join(module, "member", name)] = filepath.Join(frozen, name)
		}
	}

	text, err := json.Marshal(struct{ Replace map[string]string }{sources})
	require.NoError(t, err)
	file = filepath.Join(t.TempDir(), "overlay.json")
	require.NoError(t, os.WriteFile(file, text, 0o600))
	return file
}

// checkout returns a directory with the release's source. It outlasts the test, because Go's cache knows a package by its directory.
func (r release) checkout(t *testing.T) (dir string) {
	cache, err := os.UserCacheDir()
	require.NoError(t, err)
	parent := filepath.Join(cache, "persistence-releases")
	dir = filepath.Join(parent, commits[r])
	if _, err := os.Stat(dir); err == nil {
		return dir
	}

	require.NoError(t, os.MkdirAll(parent, 0o700))
	incomplete, err := os.MkdirTemp(parent, "incomplete")
	require.NoError(t, err)
	defer os.RemoveAll(incomplete)
	r.extract(t, incomplete)

	if err := os.Rename(incomplete, dir); !os.IsExist(err) { // another process may have been faster
		require.NoError(t, err)
	}
	return dir
}

// extract writes the release's source to dir. Releases before 0.12 get the dependencies of 0.12, so that they compile them only once.
// The exception is franz-go, because releases 0.3 to 0.11 do not start with that version.
func (r release) extract(t *testing.T, dir string) {
	extractCommit(t, commits[r], dir)
	if r >= 12 {
		return
	}

	const franzGo = "github.com/twmb/franz-go"
	module := filepath.Join(dir, "integration")
	extractCommit(t, commits[12], dir, "integration/go.mod", "integration/go.sum")
	run(t, module, "go", "mod", "edit", "-replace", franzGo+"="+franzGo+"@v1.22.5")

	for _, nested := range []string{"pebblestore", "postgres", "registry"} {
		if _, err := os.Stat(filepath.Join(dir, nested)); err != nil {
			run(t, module, "go", "mod", "edit", "-droprequire", "github.com/kafkafence/persistence/"+nested)
		}
	}
}

func extractCommit(t *testing.T, commit, dir string, paths ...string) {
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		report := t.Skipf
		if os.Getenv("REQUIRE_KAFKA") != "" {
			report = t.Fatalf
		}
		report("release %s was NOT tested: it needs git and the full history; run git fetch --unshallow (%v)", commit, err)
	}

	tar := filepath.Join(t.TempDir(), "release.tar")
	run(t, "../..", slices.Concat([]string{"git", "archive", "--output", tar, commit}, paths)...)
	run(t, dir, "tar", "-xf", tar)
}

// currentMember returns the binary of testdata/member with the current code. All tests share one build.
func currentMember(t *testing.T) string {
	require.NoError(t, buildCurrentMember())
	return filepath.Join(sharedDir, "member")
}

// currentVersion is like currentMember, but also builds fencectl.
func currentVersion(t *testing.T) version {
	require.NoError(t, buildCurrentFencectl())
	return version{currentMember(t), filepath.Join(sharedDir, "fencectl")}
}

var (
	buildCurrentMember   = sync.OnceValue(func() error { return buildCurrent(".", "./testdata/member") })
	buildCurrentFencectl = sync.OnceValue(func() error { return buildCurrent("../..", fencectlPackage) })
)

func buildCurrent(dir, command string) error {
	out, err := exec.Command("go", "build", "-C", dir, "-buildvcs=false", "-o", sharedDir, command).CombinedOutput()
	if err != nil {
		return fmt.Errorf("building %s with the current code: %w: %s", command, err, out)
	}
	return nil
}
