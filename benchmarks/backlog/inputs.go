package backlog

import (
	"context"
	"errors"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/contest"
)

// inputs holds one input for each size that a case has needed. Close deletes them.
type inputs struct {
	workload workload
	env      bench.Env
	bySize   map[int]*input
}

func newInputs(w workload, env bench.Env) *inputs {
	return &inputs{workload: w, env: env, bySize: make(map[int]*input)}
}

// prepare writes the input of a size, unless it exists.
func (all *inputs) prepare(ctx context.Context, events int) error {
	if all.bySize[events] != nil {
		return nil
	}

	began := time.Now()
	in, err := writeInput(ctx, all.env.Brokers, all.workload.generate, events)
	if err != nil {
		return err
	}
	all.bySize[events] = in
	all.env.Progress("%s: wrote %d events in %.1f s", all.workload.name, in.events, time.Since(began).Seconds())
	return nil
}

// enter returns a contestant that runs on the prepared inputs.
func (all *inputs) enter(c contestant) contest.Contestant {
	run := func(ctx context.Context, events int) (contest.Sample, error) {
		return all.bySize[events].measure(ctx, c)
	}
	return contest.Contestant{Name: c.name, IsBaseline: c.isBaseline, WarmsUp: c.streams, TrialEvents: c.trialEvents, Run: run}
}

func (all *inputs) Close() (err error) {
	for _, in := range all.bySize {
		err = errors.Join(err, in.Close())
	}
	return err
}
