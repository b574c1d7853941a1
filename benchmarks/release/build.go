package release

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/kafkafence/persistence/benchmarks/release/probe"
)

// Commit is the release that the current code is compared with.
const Commit = "eb5b0df"

var errNoHistory = errors.New("release " + Commit + " is NOT measured: it needs git and the full history; run git fetch --unshallow")

//go:embed probe/probe.go
var probeSource []byte

// mainSource runs the probe with the Spec in its argument, and prints the Report.
const mainSource = `package main

import ("context"; "encoding/json"; "log"; "os"; "github.com/kafkafence/persistence/probe")

func main() {
	var spec probe.Spec
	if err := json.Unmarshal([]byte(os.Args[1]), &spec); err != nil { log.Fatal(err) }
	report, err := probe.Run(context.Background(), spec)
	if err != nil { log.Fatal(err) }
	json.NewEncoder(os.Stdout).Encode(report)
}
`

// Prepare compiles the release into Go's build cache, so that the cases only have to link it.
func Prepare(ctx context.Context) error {
	dir, err := os.MkdirTemp("", "release")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	_, err = build(ctx, dir)
	return err
}

// program is the path of the probe, built against the release.
type program string

// build builds the probe in dir. It uses today's dependencies, so that only this library differs.
func build(ctx context.Context, dir string) (program, error) {
	top, err := output(ctx, "", "git", "rev-parse", "--show-toplevel")
	if err == nil {
		_, err = output(ctx, "", "git", "cat-file", "-e", Commit+"^{commit}")
	}
	if err != nil {
		return "", fmt.Errorf("%w (%v)", errNoHistory, err)
	}
	root, archive := strings.TrimSpace(string(top)), filepath.Join(dir, "release.tar")
	for _, command := range [][]string{
		{"git", "archive", "--output", archive, Commit},
		{"tar", "-C", dir, "-xf", archive},
		{"cp", "go.mod", "go.sum", dir},
	} {
		if _, err := output(ctx, root, command...); err != nil {
			return "", err
		}
	}
	if err := errors.Join(
		os.MkdirAll(filepath.Join(dir, "probe", "main"), 0o755),
		os.WriteFile(filepath.Join(dir, "probe", "probe.go"), probeSource, 0o644),
		os.WriteFile(filepath.Join(dir, "probe", "main", "main.go"), []byte(mainSource), 0o644),
	); err != nil {
		return "", err
	}
	binary := filepath.Join(dir, "probe.bin")
	_, err = output(ctx, dir, "go", "build", "-trimpath", "-buildvcs=false", "-o", binary, "./probe/main")
	return program(binary), err
}

func (p program) run(ctx context.Context, spec probe.Spec) (r probe.Report, err error) {
	encoded, err := json.Marshal(spec)
	if err != nil {
		return r, err
	}
	out, err := output(ctx, "", string(p), string(encoded))
	if err != nil {
		return r, err
	}
	err = json.Unmarshal(out, &r)
	return r, err
}

func output(ctx context.Context, dir string, command ...string) ([]byte, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", command[0], err, stderr.Bytes())
	}
	return out, nil
}
