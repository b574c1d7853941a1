package peer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

var stuckMember = child.New("stuck", hang)

func hang(context.Context, struct{}) (struct{}, error) {
	signal.Ignore(syscall.SIGTERM)
	child.Logger().Warn("the last warning")
	fmt.Println("started")
	time.Sleep(time.Hour)
	return struct{}{}, nil
}

func TestMain(m *testing.M) {
	child.Main(stuckMember)
	os.Exit(m.Run())
}

// runStuckMember calls do once the member hangs.
func runStuckMember(ctx context.Context, t *testing.T, do func(*Process) error) error {
	cmd, err := stuckMember.Command(struct{}{})
	require.NoError(t, err)

	return RunCommand(ctx, cmd, func(ctx context.Context, p *Process) error {
		_, err := p.ReadLine(ctx)
		require.NoError(t, err)
		return do(p)
	})
}

func TestARunThatTimesOutReportsTheMembersLogAndGoroutines(t *testing.T) {
	timeout := errors.New("time is up")
	expired, cancel := context.WithTimeoutCause(t.Context(), 0, timeout)
	defer cancel()

	for name, c := range map[string]struct {
		do        func(*Process) error
		firstLine string
	}{
		"running":   {func(*Process) error { return timeout }, "time is up"},
		"suspended": {func(p *Process) error { return errors.Join(timeout, p.child.Signal(syscall.SIGSTOP)) }, "time is up"},
		"stopping":  {func(p *Process) error { return p.Signal(expired, syscall.SIGTERM) }, "waiting for the process to end: time is up"},
	} {
		t.Run(name, func(t *testing.T) {
			err := runStuckMember(t.Context(), t, c.do)

			require.ErrorIs(t, err, timeout)
			firstLine, details, _ := strings.Cut(err.Error(), "\n")
			require.Equal(t, c.firstLine, firstLine)
			require.Equal(t, 1, strings.Count(details, "the last warning"), details)
			require.Contains(t, details, "peer.hang(")
		})
	}
}

func TestAnInterruptedRunReportsNoGoroutines(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	err := runStuckMember(ctx, t, func(*Process) error {
		interrupt()
		return ctx.Err()
	})

	require.ErrorIs(t, err, context.Canceled)
	require.NotContains(t, err.Error(), "goroutine")
}
