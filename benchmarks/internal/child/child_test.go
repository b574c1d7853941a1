package child

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

type report struct {
	Twice  int
	Peak   int64
	Memory int64
}

var doubling = New("doubling", func(_ context.Context, n int) (a report, err error) {
	if n < 0 {
		return a, fmt.Errorf("%d is negative, says %s", n, os.Getenv("WHO"))
	}
	a.Twice = 2 * n
	if a.Memory, _, err = MemoryOf(os.Getpid()); err != nil {
		return a, err
	}
	a.Peak, err = PeakMemory()
	return a, err
})

var waiting = New("waiting", waitForAnHour)

func waitForAnHour(context.Context, int) (int, error) {
	Logger().Warn("the last warning")
	time.Sleep(time.Hour)
	return 0, nil
}

func TestMain(m *testing.M) {
	Main(doubling, waiting)
	os.Exit(m.Run())
}

func TestAChildReturnsItsResult(t *testing.T) {
	got, err := doubling.Start(t.Context(), 21)
	require.NoError(t, err)
	require.Equal(t, 42, got.Twice)
	require.Greater(t, got.Memory, int64(1<<20))
	require.GreaterOrEqual(t, got.Peak, got.Memory)
}

func TestAFailedChildReportsItsError(t *testing.T) {
	_, err := doubling.Start(t.Context(), -1, "WHO=me")
	require.ErrorContains(t, err, "the doubling process failed: exit status 1\n-1 is negative, says me")
	_, err = New("other", doubling.fn).Start(t.Context(), 1)
	require.ErrorContains(t, err, "-child other: unknown program")
}

func TestAChildThatTimesOutReportsItsLogAndGoroutines(t *testing.T) {
	// The timeout grows until the child has had the time to start.
	for timeout := 100 * time.Millisecond; timeout < time.Minute; timeout *= 2 {
		ctx, cancel := context.WithTimeoutCause(t.Context(), timeout, errors.New("time is up"))
		_, err := waiting.Start(ctx, 0)
		cancel()

		require.ErrorContains(t, err, "the waiting process failed: time is up\n")
		if strings.Contains(err.Error(), "the last warning") {
			require.ErrorContains(t, err, "child.waitForAnHour(")
			return
		}
	}
	t.Fatal("no error had the child's log")
}

func TestACanceledChildIsKilled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := waiting.Start(ctx, 0)
	require.ErrorContains(t, err, "the waiting process failed: signal: killed")
}

func TestAChildExitsWithoutItsParent(t *testing.T) {
	self, err := os.Executable()
	require.NoError(t, err)
	orphan := exec.CommandContext(t.Context(), self, flag, "waiting", "0") // its standard input is at EOF
	require.EqualError(t, orphan.Run(), "exit status 1")
}
