// Package child runs a function in a new process of this executable, so that the function's memory can be measured
// apart from the parent's, and so that it can be killed.
package child

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

const flag = "-child"

// Program is a function that runs in a child process. Its Spec and Report are passed as JSON.
type Program[Spec, Report any] struct {
	name string
	fn   func(context.Context, Spec) (Report, error)
}

// New returns a Program. The name must be unique among the programs passed to Main.
func New[Spec, Report any](name string, fn func(context.Context, Spec) (Report, error)) Program[Spec, Report] {
	return Program[Spec, Report]{name, fn}
}

// Start runs a child and waits for its report. env is added to the parent's environment. The child is killed when
// ctx is canceled. If the child still runs at the deadline of ctx, the error has its log and its goroutines.
func (p Program[Spec, Report]) Start(ctx context.Context, spec Spec, env ...string) (got Report, err error) {
	return p.start(ctx, spec, os.Kill, env)
}

// Serve is like Start, but sends SIGTERM when ctx is canceled, and waits for the child to exit.
func (p Program[Spec, Report]) Serve(ctx context.Context, spec Spec) (got Report, err error) {
	return p.start(ctx, spec, syscall.SIGTERM, nil)
}

// Command returns the command of a child, for a caller that reads its output while it runs. The child exits when its
// standard input ends.
func (p Program[Spec, Report]) Command(spec Spec) (*exec.Cmd, error) {
	encoded, err := json.Marshal(spec)
	if err != nil {
		return nil, err
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return exec.Command(self, flag, p.name, string(encoded)), nil
}

// CommandOf is like Command, but runs another executable that passes the program to Main. If that is empty, it is this one.
func (p Program[Spec, Report]) CommandOf(executable string, spec Spec) (*exec.Cmd, error) {
	cmd, err := p.Command(spec)
	if err != nil {
		return nil, err
	}

	cmd.Path = cmp.Or(executable, cmd.Path)
	return cmd, nil
}

func (p Program[Spec, Report]) start(ctx context.Context, spec Spec, stop os.Signal, env []string) (got Report, err error) {
	cmd, err := p.Command(spec)
	if err != nil {
		return got, err
	}
	var stdout, stderr bytes.Buffer
	cmd.Env = append(os.Environ(), env...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if _, err := cmd.StdinPipe(); err != nil { // the child exits on EOF, so it cannot outlive its parent
		return got, err
	}
	if err := runWithin(ctx, cmd, stop); err != nil {
		return got, fmt.Errorf("the %s process failed: %w\n%s", p.name, err, stderr.Bytes())
	}
	if err := json.Unmarshal(stdout.Bytes(), &got); err != nil {
		return got, fmt.Errorf("the %s process printed the invalid report %q: %w", p.name, stdout.Bytes(), err)
	}
	return got, nil
}

// runWithin runs a command, and sends it the signal when ctx is canceled. At the deadline of ctx it calls [Quit], also if the
// process is hanging after that signal.
func runWithin(ctx context.Context, cmd *exec.Cmd, stop os.Signal) error {
	if err := cmd.Start(); err != nil {
		return err
	}

	unwatch := context.AfterFunc(ctx, func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			_ = cmd.Process.Signal(stop)
		}
	})
	defer unwatch()
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		quit := time.AfterFunc(time.Until(deadline), func() { _ = Quit(cmd.Process) })
		defer quit.Stop()
	}

	err := cmd.Wait()
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return context.Cause(ctx)
	}
	return err
}

func (p Program[Spec, Report]) run(name, encoded string) (matched bool, err error) {
	if name != p.name {
		return false, nil
	}
	var spec Spec
	if err := json.Unmarshal([]byte(encoded), &spec); err != nil {
		return true, fmt.Errorf("%s %s %q: %w", flag, name, encoded, err)
	}
	report, err := p.fn(context.Background(), spec)
	if err != nil {
		return true, err
	}
	return true, json.NewEncoder(os.Stdout).Encode(report)
}

func isChild() bool { return len(os.Args) == 4 && os.Args[1] == flag }

// Main runs the requested program and exits, if this process was started as a child. Otherwise it returns. Call it
// first in main or TestMain.
func Main(programs ...interface {
	run(name, spec string) (matched bool, err error)
}) {
	if !isChild() {
		return
	}
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	for _, p := range programs {
		if matched, err := p.run(os.Args[2], os.Args[3]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		} else if matched {
			os.Exit(0)
		}
	}
	fmt.Fprintf(os.Stderr, "%s: unknown program\n", strings.Join(os.Args[1:3], " "))
	os.Exit(1)
}
