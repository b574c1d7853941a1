// Package child starts this program again, as a process that does one thing: its
// memory is measured as the operating system sees it, and that of the process that
// filled the topics would say nothing.
package child

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
)

const flag = "-child"

// Program is what a child does: it is told a Spec, and answers with a Report.
type Program[Spec, Report any] struct {
	name string
	do   func(context.Context, Spec) (Report, error)
}

// New makes one. Its name is its own among those that are given to Main.
func New[Spec, Report any](name string, do func(context.Context, Spec) (Report, error)) Program[Spec, Report] {
	return Program[Spec, Report]{name, do}
}

// Start runs a child to its end, with these environment variables besides its
// parent's. It is killed when ctx ends.
func (p Program[Spec, Report]) Start(ctx context.Context, spec Spec, env ...string) (got Report, err error) {
	return p.start(ctx, spec, (*os.Process).Kill, env)
}

// Serve runs a child that goes on until SIGTERM, which it gets when ctx ends.
func (p Program[Spec, Report]) Serve(ctx context.Context, spec Spec) (got Report, err error) {
	return p.start(ctx, spec, func(child *os.Process) error {
		if err := child.Signal(syscall.SIGTERM); err != nil {
			return err
		}
		return os.ErrProcessDone // by which its own status counts
	}, nil)
}

// Command returns the command of a child, for a caller that reads its output while it runs. The child is
// killed when ctx ends, and exits when its standard input ends.
func (p Program[Spec, Report]) Command(ctx context.Context, spec Spec) (*exec.Cmd, error) {
	encoded, err := json.Marshal(spec)
	if err != nil {
		return nil, err
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return exec.CommandContext(ctx, self, flag, p.name, string(encoded)), nil
}

func (p Program[Spec, Report]) start(ctx context.Context, spec Spec, end func(*os.Process) error, env []string) (got Report, err error) {
	cmd, err := p.Command(ctx, spec)
	if err != nil {
		return got, err
	}
	var stdout, stderr bytes.Buffer
	cmd.Env = append(os.Environ(), env...)
	cmd.Cancel = func() error { return end(cmd.Process) }
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if _, err := cmd.StdinPipe(); err != nil { // whose end tells the child that its parent is gone
		return got, err
	}
	if err := cmd.Run(); err != nil {
		return got, fmt.Errorf("the %s process failed: %w\n%s", p.name, err, stderr.Bytes())
	}
	if err := json.Unmarshal(stdout.Bytes(), &got); err != nil {
		return got, fmt.Errorf("the %s process said %q: %w", p.name, stdout.Bytes(), err)
	}
	return got, nil
}

func (p Program[Spec, Report]) run(name, encoded string) (mine bool, err error) {
	if name != p.name {
		return false, nil
	}
	var spec Spec
	if err := json.Unmarshal([]byte(encoded), &spec); err != nil {
		return true, fmt.Errorf("%s %s %q: %w", flag, name, encoded, err)
	}
	report, err := p.do(context.Background(), spec)
	if err != nil {
		return true, err
	}
	return true, json.NewEncoder(os.Stdout).Encode(report)
}

// Main does what a child is for, and ends the process, if it was started as one.
// It comes before anything else.
func Main(programs ...interface {
	run(name, spec string) (mine bool, err error)
}) {
	if len(os.Args) != 4 || os.Args[1] != flag {
		return
	}
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	for _, p := range programs {
		if mine, err := p.run(os.Args[2], os.Args[3]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		} else if mine {
			os.Exit(0)
		}
	}
	fmt.Fprintf(os.Stderr, "%s: there is none of this name\n", strings.Join(os.Args[1:3], " "))
	os.Exit(1)
}
