package releases

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file builds the programs in testdata, with a release or with the current code.

func run(t *testing.T, dir string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%q: %s", args, out)
}

// checkout has the source of a release. All tests share it, because Go's cache knows a package by its directory.
type checkout struct {
	// Concurrent builds would each compile the library, so they take turns.
	sync.Mutex
	dir string // empty until the source is complete
}

var checkouts sync.Map // of *checkout, by commit

// inCheckout calls build with the directory of a release's source, which no other test uses meanwhile.
func inCheckout(t *testing.T, commit string, build func(dir string)) {
	entry, _ := checkouts.LoadOrStore(commit, new(checkout))
	c := entry.(*checkout)
	c.Lock()
	defer c.Unlock()

	if c.dir == "" {
		c.dir = extractRelease(t, commit)
	}
	build(c.dir)
}

// extractRelease returns a new directory with the source of a release. It gives the root module today's dependencies, most of
// which are already downloaded and compiled.
func extractRelease(t *testing.T, commit string) string {
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		report := t.Skipf
		if os.Getenv("REQUIRE_KAFKA") != "" {
			report = t.Fatalf
		}
		report("release %s was NOT tested: it needs git and the full history; run git fetch --unshallow (%v)", commit, err)
	}

	dir := filepath.Join(sharedDir, commit)
	require.NoError(t, os.MkdirAll(dir, 0o700))
	run(t, "../..", "git", "archive", "--output", filepath.Join(dir, "release.tar"), commit)
	run(t, dir, "tar", "-xf", "release.tar")
	copyDependencies(t, "../..", dir)
	return dir
}

// copyDependencies gives the module in the directory to the dependencies of the one in from, except for franz-go.
// Releases 0.3 to 0.11 do not start with a later version of that.
func copyDependencies(t *testing.T, from, to string) {
	const franzGo = "github.com/twmb/franz-go"
	run(t, from, "cp", "go.mod", "go.sum", to)
	run(t, to, "go", "mod", "edit", "-replace", franzGo+"="+franzGo+"@v1.22.5")
}

// copyProgram replaces the directory to with one that has the given files of the directory from.
func copyProgram(t *testing.T, from, to string, files []string) {
	require.NoError(t, os.RemoveAll(to))
	require.NoError(t, os.Mkdir(to, 0o700))
	run(t, from, slices.Concat([]string{"cp"}, files, []string{to})...)
}

// buildCommands builds commands of the module in dir, and returns the directory of the binaries.
func buildCommands(t *testing.T, dir string, commands ...string) string {
	binaries := t.TempDir()
	run(t, dir, append([]string{"go", "build", "-mod=mod", "-buildvcs=false", "-o", binaries}, commands...)...)
	return binaries
}

// buildRelease builds the given files of testdata, and the release's other commands, and returns the directory of
// the binaries.
func buildRelease(t *testing.T, commit string, files []string, commands ...string) (binaries string) {
	inCheckout(t, commit, func(dir string) {
		copyProgram(t, "testdata", filepath.Join(dir, "service"), files)
		binaries = buildCommands(t, dir, append([]string{"./service"}, commands...)...)
	})
	return binaries
}

// buildMember builds the given files of testdata/member with a release, and returns the binary. module is the directory
// of a nested module that requires all that those files import. It too gets today's dependencies.
func buildMember(t *testing.T, commit, module string, files ...string) (binary string) {
	inCheckout(t, commit, func(dir string) {
		nested := filepath.Join(dir, module)
		copyDependencies(t, filepath.Join("../..", module), nested)
		copyProgram(t, "testdata/member", filepath.Join(nested, "member"), files)
		binary = filepath.Join(buildCommands(t, nested, "./member"), "member")
	})
	return binary
}

// buildFencectl builds fencectl from the source tree in dir, and returns the binary.
func buildFencectl(t *testing.T, dir string) string {
	return filepath.Join(buildCommands(t, dir, "./cmd/fencectl"), "fencectl")
}

// releasedFencectl builds the fencectl of a release, and returns the binary.
func releasedFencectl(t *testing.T, commit string) (binary string) {
	inCheckout(t, commit, func(dir string) { binary = buildFencectl(t, dir) })
	return binary
}

// currentMember returns the binary of testdata/member with the current code. All tests share one build.
func currentMember(t *testing.T) string {
	require.NoError(t, buildCurrentMember())
	return filepath.Join(sharedDir, "member")
}

var buildCurrentMember = sync.OnceValue(func() error {
	out, err := exec.Command("go", "build", "-buildvcs=false", "-o", sharedDir, "./testdata/member").CombinedOutput()
	if err != nil {
		return fmt.Errorf("building testdata/member with the current code: %w: %s", err, out)
	}
	return nil
})
