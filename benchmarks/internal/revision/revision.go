// Package revision builds a program of the benchmarks with the library of another commit.
package revision

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
)

const (
	library   = "github.com/kafkafence/persistence"
	franzGo   = "github.com/twmb/franz-go"
	release08 = "37f26ca9" // from this commit on, all programs compile
)

// Build builds the program in benchmarks/baseline with the library of a Git revision. It writes only to dir.
//
// The root module, which includes the Nexmark queries, always comes from the revision. From release 0.8 on, the nested modules do too.
func Build(ctx context.Context, revision, dir string) (*bench.Baseline, error) {
	gomod, err := exec.CommandContext(ctx, "go", "env", "GOMOD").Output()
	if err != nil {
		return nil, fmt.Errorf("finding the benchmarks' module: %w", err)
	}
	module := filepath.Dir(string(gomod))
	in := func(name string) string { return filepath.Join(dir, name) }

	// If the revision is wrong, git archive reports it.
	b := &bench.Baseline{Revision: revision, Executable: in("program"),
		HasTables: declares(ctx, revision, "func Total[", "stream"), HasAllPrograms: contains(ctx, revision, release08),
		HasAtomicCalls:     declares(ctx, revision, "func (m *Module) ProcessAtomically(", "*.go"),
		HasSequentialCalls: declares(ctx, revision, "func (m *Module) ProcessSequentially(", "*.go")}

	replace := []string{"go", "mod", "edit", "-replace", library + "=" + in("library")}
	if b.HasAllPrograms {
		for _, nested := range []string{"/integration", "/pebblestore", "/postgres"} {
			replace = append(replace, "-replace", library+nested+"="+in("library"+nested))
		}
	}

	// franz-go 1.22.6 refuses the negative fetch size that these revisions pass to it.
	if declares(ctx, revision, "unsetFetchBytes = -", "internal") {
		replace = append(replace, "-replace", franzGo+"="+franzGo+"@v1.22.5")
	}

	for _, args := range [][]string{
		{"git", "-C", "..", "archive", "--prefix=library/", "-o", in("library.tar"), "--end-of-options", revision},
		{"tar", "-xf", in("library.tar"), "-C", dir},
		{"cp", "go.mod", "go.sum", dir},
		append(replace, in("go.mod")),
		{"go", "build", "-tags", buildTag(b), "-mod=mod", "-modfile", in("go.mod"), "-o", b.Executable, "./baseline"},
	} {
		cmd := exec.CommandContext(ctx, args[0], args[1:]...)
		cmd.Dir = module
		if out, err := cmd.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("building with revision %q: %s: %w\n%s", revision, args[0], err, out)
		}
	}
	return b, nil
}

// buildTag selects the programs that compile with a baseline's library.
func buildTag(b *bench.Baseline) string {
	switch {
	case !b.HasTables:
		return "nototal"
	case !b.HasAllPrograms:
		return "before08"
	}
	return ""
}

// contains reports whether a commit is in the history of a revision.
func contains(ctx context.Context, revision, commit string) bool {
	return exec.CommandContext(ctx, "git", "merge-base", "--is-ancestor", "--end-of-options", commit, revision).Run() == nil
}

// declares reports whether a file or directory of a revision has the given text. The path is relative to the repository's root.
func declares(ctx context.Context, revision, text, path string) bool {
	return exec.CommandContext(ctx, "git", "grep", "-q", "-F", "-e", text, revision, "--", ":/"+path).Run() == nil
}
