package child

import (
	"errors"
	"log/slog"
	"os"
	"syscall"
	"time"
)

// dumpTimeout is how long a process may take to print its stacks.
const dumpTimeout = 5 * time.Second

// Quit makes a process print the stacks of its goroutines or threads, and end. It does not wait for that.
func Quit(process *os.Process) error {
	time.AfterFunc(dumpTimeout, func() { _ = process.Kill() }) // a JVM keeps running after SIGQUIT

	// A contestant is suspended between its turns.
	return errors.Join(process.Signal(syscall.SIGQUIT), process.Signal(syscall.SIGCONT))
}

// Logger returns the logger for a member. In a child, it prints warnings to standard error, which the parent reports if the run
// fails. In the parent it prints nothing.
func Logger() *slog.Logger {
	if !isChild() {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
}
