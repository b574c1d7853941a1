package releases

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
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

// checkOut returns a directory with the source of a release. It gives the root module today's dependencies, which are
// already downloaded and compiled.
func checkOut(t *testing.T, commit string) string {
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		report := t.Skipf
		if os.Getenv("REQUIRE_KAFKA") != "" {
			report = t.Fatalf
		}
		report("release %s was NOT tested: it needs git and the full history; run git fetch --unshallow (%v)", commit, err)
	}
	dir := t.TempDir()
	run(t, "../..", "git", "archive", "--output", filepath.Join(dir, "release.tar"), commit)
	run(t, dir, "tar", "-xf", "release.tar")
	run(t, "../..", "cp", "go.mod", "go.sum", dir)
	return dir
}

// buildRelease builds the given files of testdata, and the release's other commands, and returns the directory of
// the binaries.
func buildRelease(t *testing.T, commit string, files []string, commands ...string) string {
	dir := checkOut(t, commit)
	require.NoError(t, os.Mkdir(filepath.Join(dir, "service"), 0o700))
	run(t, "testdata", append(append([]string{"cp"}, files...), filepath.Join(dir, "service"))...)
	run(t, dir, append([]string{"go", "build", "-trimpath", "-buildvcs=false", "-o", "bin/", "./service"}, commands...)...)
	return filepath.Join(dir, "bin")
}

// buildMember builds the given files of testdata/member with a release, and returns the binary. module is the directory
// of a nested module that requires all that those files import. It too gets today's dependencies.
func buildMember(t *testing.T, commit, module string, files ...string) string {
	nested := filepath.Join(checkOut(t, commit), module)
	run(t, filepath.Join("../..", module), "cp", "go.mod", "go.sum", nested)
	require.NoError(t, os.Mkdir(filepath.Join(nested, "member"), 0o700))
	run(t, "testdata/member", append(append([]string{"cp"}, files...), filepath.Join(nested, "member"))...)
	run(t, nested, "go", "build", "-trimpath", "-buildvcs=false", "-o", "bin/", "./member")
	return filepath.Join(nested, "bin", "member")
}

// buildFencectl builds fencectl from the source tree in dir, and returns the binary.
func buildFencectl(t *testing.T, dir string) string {
	binary := filepath.Join(t.TempDir(), "fencectl")
	run(t, dir, "go", "build", "-trimpath", "-buildvcs=false", "-o", binary, "./cmd/fencectl")
	return binary
}

// currentMember returns the binary of testdata/member with the current code. All tests share one build.
func currentMember(t *testing.T) string {
	require.NoError(t, buildCurrentMember())
	return filepath.Join(sharedDir, "member")
}

var buildCurrentMember = sync.OnceValue(func() error {
	out, err := exec.Command("go", "build", "-trimpath", "-buildvcs=false", "-o", sharedDir, "./testdata/member").CombinedOutput()
	if err != nil {
		return fmt.Errorf("building testdata/member with the current code: %w: %s", err, out)
	}
	return nil
})
