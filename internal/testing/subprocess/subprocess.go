// Package subprocess runs the child processes that tests, soak tests and benchmarks observe, signal and kill.
// A command that only runs to its end needs nothing but package exec.
package subprocess

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"testing"
)

// Process is a started child. It is safe for concurrent use.
type Process struct {
	cmd    *exec.Cmd
	stderr tail
	ended  chan struct{}
	err    error // set before ended is closed
}

// Start starts cmd. The caller must end the process. Unless cmd.Stderr is set, [Process.Stderr] keeps the end of
// the standard error. To read output while the process runs, use [Lines]: the pipes of cmd are closed as soon as it exits.
func Start(cmd *exec.Cmd) (*Process, error) {
	p := &Process{cmd: cmd, ended: make(chan struct{})}
	if cmd.Stderr == nil {
		cmd.Stderr = &p.stderr
	}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("starting a child process: %w", err)
	}

	go func() {
		p.err = cmd.Wait()
		close(p.ended)
	}()
	return p, nil
}

// StartInTest is like [Start], but fails the test on an error, and kills the process when the test ends.
func StartInTest(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p, err := Start(cmd)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Kill)
	return p
}

// StartSelf starts this program, or test binary, with additional environment variables. stdout may be nil.
func StartSelf(stdout io.Writer, env ...string) (*Process, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := WithoutTests(self, env...)
	cmd.Stdout = stdout
	return Start(cmd)
}

// WithoutTests returns the command for a test binary whose TestMain finds its task in the additional environment variables.
func WithoutTests(binary string, env ...string) *exec.Cmd {
	cmd := exec.Command(binary, "-test.run=^$")
	cmd.Env = append(os.Environ(), env...)
	return cmd
}

// Pid returns the process ID.
func (p *Process) Pid() int { return p.cmd.Process.Pid }

// Ended is closed when the process has exited and all of its output has been written.
func (p *Process) Ended() <-chan struct{} { return p.ended }

// HasEnded reports whether [Process.Ended] is closed.
func (p *Process) HasEnded() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// Wait blocks until the process has ended, and returns the error of [exec.Cmd.Wait].
func (p *Process) Wait() error {
	<-p.ended
	return p.err
}

// Signal sends a signal. It returns [os.ErrProcessDone] if the process has exited.
func (p *Process) Signal(s os.Signal) error { return p.cmd.Process.Signal(s) }

// Kill ends the process, even if it is paused, and waits for that. It does nothing if the process has ended.
func (p *Process) Kill() {
	_ = p.Signal(os.Kill)
	<-p.ended
}
