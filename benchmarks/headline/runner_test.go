package headline

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	WorkerMain([]bench.Case{
		{Name: "works", Run: func(_ context.Context, env bench.Env) error {
			return env.Out.Write(result.Measure("works", "scale", "", []float64{env.Scale}))
		}},
		{Name: "fails", Run: func(context.Context, bench.Env) error { return errors.New("wrong output") }},
		{Name: "panics", Run: func(context.Context, bench.Env) error { panic("bug") }},
		{Name: "waits", Run: func(ctx context.Context, _ bench.Env) error {
			ctx, cancel := context.WithTimeout(ctx, time.Hour)
			defer cancel()
			<-ctx.Done()
			return fmt.Errorf("the peer was waiting for its tasks: %w", context.Cause(ctx))
		}},
		{Name: "hangs", Run: func(context.Context, bench.Env) error { time.Sleep(time.Hour); return nil }},
	})
	m.Run()
}

// newRunner has one step for each named case. The cases never connect to the brokers.
func newRunner(t *testing.T, cases ...string) *Runner {
	r := &Runner{Results: filepath.Join(t.TempDir(), "results.jsonl"), Brokers: []string{"127.0.0.1:1"}, Rounds: 1, Scale: 0.5,
		Limit: time.Minute, Log: io.Discard, Progress: t.Logf}
	for _, name := range cases {
		r.Steps = append(r.Steps, Step{Network: "local", Name: name, Case: name, Scale: 0.5})
	}
	return r
}

func saved(t *testing.T, r *Runner) *result.File {
	f, err := result.Load(r.Results)
	require.NoError(t, err)
	return f
}

func TestFailedStepsAreSkippedAndCanBeRerun(t *testing.T) {
	r := newRunner(t, "fails", "panics", "works")
	require.ErrorContains(t, r.Run(t.Context()), "-rerun local/fails,local/panics")
	first := saved(t, r)
	require.Equal(t, "wrong output", first.Find("local/fails").Error)
	require.Contains(t, first.Find("local/panics").Error, "the worker process ended")
	require.Equal(t, 0.25, first.Find("local/works").Measured[0].Value)

	r.Steps[0].Case, r.Steps[2].Case, r.Rerun = "works", "fails", []string{"local/fails", "local/works"}
	require.ErrorContains(t, r.Run(t.Context()), "1 of 2 steps")
	second := saved(t, r)
	require.NotNil(t, second.Outcomes[0].Rerun)
	require.Empty(t, second.Outcomes[0].Error)
	require.Equal(t, first.Outcomes[1:], second.Outcomes[1:], "a failed rerun must keep the earlier results")

	r.Scale = 1
	require.ErrorContains(t, r.Run(t.Context()), "-scale 0.5")
	r.Rerun = []string{"local/typo"}
	require.ErrorContains(t, r.Run(t.Context()), `"local/typo" is not a step`)

	r.Steps, r.Rerun = r.Steps[:1], nil
	require.NoError(t, r.Run(t.Context()))
	require.Len(t, saved(t, r).Outcomes, 1, "a new run must replace the file")
}

func TestARerunAddsAndReplacesStepsAndDescribesItself(t *testing.T) {
	r := newRunner(t, "works", "works", "works")
	r.Steps[0].Name, r.Steps[1].Name, r.Steps[2].Name, r.Steps[2].Network = "kept", "replaced", "added", "10ms"
	first := &result.File{Run: result.Run{Began: time.Unix(1, 0).UTC(), Kafka: "old", Rounds: r.Rounds, Scale: r.Scale},
		Outcomes: []result.Outcome{{Network: "local", Step: "kept"}, {Network: "local", Step: "replaced"}}}
	require.NoError(t, first.Save(r.Results))
	r.Rerun, r.Rounds = []string{"10ms/added", "local/replaced"}, 2
	require.NoError(t, r.Run(t.Context()))
	second := saved(t, r)
	require.Equal(t, first.Run, second.Run)
	require.Len(t, second.Outcomes, 3)
	require.Equal(t, first.Outcomes[0], second.Outcomes[0])
	for _, id := range r.Rerun {
		require.NotEmpty(t, second.Find(id).Measured)
		require.True(t, second.Find(id).Rerun.Began.After(first.Run.Began))
	}
}

func TestAHungStepIsKilled(t *testing.T) {
	r := newRunner(t, "hangs", "works")
	r.Steps[0].Expected = (100*time.Millisecond - Step{}.limit()) / 2 // a limit of 100 ms
	require.ErrorContains(t, r.Run(t.Context()), "1 of 2 steps")
	require.Equal(t, "the step reached its limit of 100ms", saved(t, r).Find("local/hangs").Error)
	require.NotEmpty(t, saved(t, r).Find("local/works").Measured)
}

func TestAHungStepPrintsItsGoroutines(t *testing.T) {
	var log bytes.Buffer
	r := newRunner(t, "works", "hangs") // the first step starts the worker
	r.Log = &log
	r.Steps[1].Expected = (100*time.Millisecond - Step{}.limit()) / 2 // a limit of 100 ms
	require.ErrorContains(t, r.Run(t.Context()), "1 of 2 steps")
	require.Contains(t, log.String(), "headline.WorkerMain(")
}

func TestACaseTimesOutBeforeItsStepAndSaysWhy(t *testing.T) {
	tier.Long(t)
	r := newRunner(t, "waits")
	r.Steps[0].Expected = (4*time.Second - Step{}.limit()) / 2 // a limit of 4 s
	require.ErrorContains(t, r.Run(t.Context()), "1 of 1 steps")
	require.Equal(t, "the peer was waiting for its tasks: the step ran out of time", saved(t, r).Find("local/waits").Error)
}

func TestACaseLeavesTimeForItsReport(t *testing.T) {
	require.Equal(t, 54*time.Second, caseTimeout(time.Minute))
	require.Equal(t, 580*time.Second, caseTimeout(10*time.Minute))
}

func TestStepsAfterTheRunsLimitAreSkipped(t *testing.T) {
	r := newRunner(t, "hangs", "works")
	r.Limit = 50 * time.Millisecond
	require.ErrorContains(t, r.Run(t.Context()), "2 of 2 steps")
	require.Equal(t, "the run reached its limit of 50ms", saved(t, r).Find("local/works").Error)
}

func TestStepsShareTheRemainingTimeByTheirExpectedDurations(t *testing.T) {
	steps := []Step{{Expected: time.Minute}, {Expected: 3 * time.Minute}}
	require.Equal(t, 30*time.Second, share(2*time.Minute, steps))
	require.Equal(t, 2*time.Minute, share(2*time.Minute, steps[1:]))
}
