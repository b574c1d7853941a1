package contest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
)

func TestInterleavedRunsShareASlowdownAndOutlastAFailedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var runs [2]atomic.Bool
		signal := func(pid int, sig syscall.Signal) error {
			runs[pid].Store(sig == syscall.SIGCONT)
			return nil
		}
		began := time.Now()
		err := interleave(t.Context(), 3, signal, func(ctx context.Context, pid int) error {
			if pid == 2 {
				return errors.New("no start")
			}
			took, err := clock(ctx, pid, func() error {
				for work := 2000; work > 0; time.Sleep(10 * time.Millisecond) {
					switch {
					case !runs[pid].Load():
					case time.Since(began) < 10*time.Second:
						work -= 2
					default:
						work--
					}
				}
				return nil
			})
			assert.NoError(t, awaitOthers(ctx))
			assert.InDelta(t, 15, took.Seconds(), 0.5, "one after the other, they would take 10 and 20 s")
			assert.InDelta(t, 30, time.Since(began).Seconds(), 1)
			assert.True(t, runs[pid].Load())
			return err
		})
		require.EqualError(t, err, "no start")
	})
}

// hang runs three interleaved contestants for a minute, of which the second calls stuck, and returns the first line of their error.
func hang(t *testing.T, stuck func(ctx context.Context, measure func(wait func() error) error) error) string {
	ctx, cancel := context.WithTimeoutCause(t.Context(), time.Minute, errTimeIsUp)
	defer cancel()
	ignore := func(int, syscall.Signal) error { return nil }
	s := session{env: bench.Env{Progress: t.Logf}}

	err := interleave(ctx, 3, ignore, func(ctx context.Context, i int) error {
		run := func(ctx context.Context, _ int) (Sample, error) {
			measure := func(wait func() error) error {
				_, err := Measure(ctx, os.Getpid(), 1, wait)
				return err
			}
			if i == 1 {
				return Sample{}, stuck(ctx, measure)
			}
			return Sample{}, measure(func() error { return nil })
		}
		_, err := s.run(ctx, &entrant{Name: string("abc"[i]), Run: run}, "round 1", 1)
		return err
	})
	require.ErrorIs(t, err, errTimeIsUp)
	require.ErrorContains(t, err, "\nits log")
	first, _, _ := strings.Cut(err.Error(), "\n")
	return first
}

var errTimeIsUp = errors.New("time is up")

func awaitForever(ctx context.Context, what string) error {
	<-ctx.Done()
	return fmt.Errorf("waiting for %s: %w\nits log", what, context.Cause(ctx))
}

func TestAHungStartNamesWhatEachContestantWaitedFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := hang(t, func(ctx context.Context, _ func(func() error) error) error { return awaitForever(ctx, "its tasks") })
		require.Equal(t, "a, round 1: waiting for the other contestants to start: time is up; b, round 1: waiting for its tasks: time is up; "+
			"c, round 1: waiting for its turn to start: time is up", got)
	})
}

func TestAHungRunNamesWhatEachContestantWaitedFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := hang(t, func(ctx context.Context, measure func(func() error) error) error {
			return measure(func() error { return awaitForever(ctx, "its offsets") })
		})
		require.Equal(t, "a, round 1: waiting for the other contestants to finish: time is up; b, round 1: waiting for its offsets: time is up; "+
			"c, round 1: waiting for the other contestants to finish: time is up", got)
	})
}
