// Package revision builds a program of the benchmarks with the library of another commit.
package revision

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
)

// Build builds a main package of the working directory's module, with the root module as it is in a Git revision. It
// writes only to dir, and returns the executable's path.
func Build(ctx context.Context, revision, pkg, dir string) (string, error) {
	gomod, err := exec.CommandContext(ctx, "go", "env", "GOMOD").Output()
	if err != nil {
		return "", fmt.Errorf("finding the benchmarks' module: %w", err)
	}
	module := filepath.Dir(string(gomod))
	in := func(name string) string { return filepath.Join(dir, name) }

	// The tag selects the programs that compile with an older library. If the revision is wrong, git archive reports it.
	var tags string
	if !HasTotal(ctx, revision) {
		tags = "nototal"
	}

	for _, args := range [][]string{
		{"git", "-C", "..", "archive", "--prefix=library/", "-o", in("library.tar"), "--end-of-options", revision},
		{"tar", "-xf", in("library.tar"), "-C", dir},
		{"cp", "go.mod", "go.sum", dir},
		{"go", "mod", "edit", "-replace", "github.com/kafkafence/persistence=" + in("library"), in("go.mod")},
		{"go", "build", "-tags", tags, "-mod=mod", "-modfile", in("go.mod"), "-o", in("program"), pkg},
	} {
		cmd := exec.CommandContext(ctx, args[0], args[1:]...)
		cmd.Dir = module
		if out, err := cmd.CombinedOutput(); err != nil {
			return "", fmt.Errorf("building with revision %q: %s: %w\n%s", revision, args[0], err, out)
		}
	}
	return in("program"), nil
}

// HasTotal reports whether a revision of the working directory's repository has stream.Total, and with it the other operations on tables.
func HasTotal(ctx context.Context, revision string) bool {
	return exec.CommandContext(ctx, "git", "grep", "-q", "-F", "-e", "func Total[", revision, "--", ":/stream").Run() == nil
}
