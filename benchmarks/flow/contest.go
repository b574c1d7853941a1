package flow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// contestant is one that folds or loops.
type contestant struct {
	name  string
	start func(context.Context, job) (running, error)
}

// job is what it is told.
type job struct {
	group, input, output string // a fold chooses its output itself
	profiles             string // of a join
	answered             func(took []time.Duration)
	partitions           int32
	first                func()      // to be called when the first event is taken
	failed               func(error) // to be called if it ends by itself
}

// running is one that has begun.
type running struct {
	output string // where the state or the outputs are
	stop   func() error
	made   []string // other topics
}

// figures are what one run gave: events a second, or percentiles of latency in
// milliseconds.
type figures struct{ rate, p50, p99, answers float64 }

func rate(f figures) float64 { return f.rate }
func p50(f figures) float64  { return f.p50 }
func p99(f figures) float64  { return f.p99 }

func (f figures) String() string {
	if f.rate == 0 {
		return fmt.Sprintf("p50 %.1f ms, p99 %.1f ms", f.p50, f.p99)
	}
	return fmt.Sprintf("%8.0f events/s", f.rate)
}

// run lets a contestant do its work once, and checks what it leaves.
func (t *topics) run(ctx context.Context, c contestant) (f figures, err error) {
	deadline, cancel := context.WithTimeoutCause(ctx, 5*time.Minute, errors.New("it takes longer than five minutes"))
	defer cancel()
	ctx, fail := context.WithCancelCause(deadline)
	defer fail(nil)
	t.runs++
	group := fmt.Sprintf("%s-%d", t.Name, t.runs)
	var once sync.Once
	first := make(chan time.Time, 1)
	var took []time.Duration
	j := job{group: group, input: t.input, profiles: t.profiles, answered: func(all []time.Duration) { took = all }, output: group + "-out", partitions: t.workload.partitions,
		first: func() { once.Do(func() { first <- time.Now() }) }, failed: fail}
	if t.workload.kind.paced() {
		j.input = group + "-in"
		if err := t.create(ctx, j.input); err != nil {
			return f, err
		}
	}
	if !t.workload.kind.folds() {
		if err := t.create(ctx, j.output); err != nil {
			return f, err
		}
	}
	r, err := c.start(ctx, j)
	if err != nil {
		return f, err
	}
	defer func() { err = errors.Join(err, t.Delete(append(r.made, r.output)...)) }()
	if t.workload.kind.paced() {
		sent, err := t.pace(ctx, j, &f)
		if err = errors.Join(err, r.stop()); err != nil {
			return f, err
		}
		return f, t.checkOutputs(ctx, r.output, sent)
	}
	end, err := t.awaitCommitted(ctx, group, t.workload.events)
	if err = errors.Join(err, r.stop()); err != nil {
		return f, err
	}
	seconds := end.Sub(<-first).Seconds()
	f.rate = float64(t.workload.events) / seconds
	if len(took) > 0 {
		slices.Sort(took)
		f.p99 = float64(took[len(took)*99/100]) / float64(time.Millisecond)
		f.answers = float64(len(took)) / seconds
	}
	if t.workload.kind.counts() {
		return f, t.checkCounts(ctx, r.output)
	}
	if t.workload.kind.folds() {
		return f, t.checkState(ctx, r.output)
	}
	return f, t.checkOutputs(ctx, r.output, t.workload.events)
}

// awaitCommitted waits until the group has committed that many events, and returns when
// that was seen.
func (t *topics) awaitCommitted(ctx context.Context, group string, events int) (time.Time, error) {
	look := time.NewTicker(5 * time.Millisecond)
	defer look.Stop()
	sum := int64(0)
	for {
		select {
		case <-look.C:
		case <-ctx.Done():
			return time.Time{}, fmt.Errorf("waiting for the committed offset, which is %d of %d: %w", sum, events, context.Cause(ctx))
		}
		found, err := t.Admin.FetchOffsets(ctx, group)
		if err != nil {
			continue // the group is not there yet, or its offset is pending
		}
		sum = 0
		for _, o := range found[t.input] {
			if o.Err == nil {
				sum += max(o.At, 0)
			}
		}
		if sum >= int64(events) {
			return time.Now(), nil
		}
	}
}

// percentiles of latencies that are sorted.
func percentiles(sorted []float64) figures {
	return figures{p50: result.Percentile(sorted, 50), p99: result.Percentile(sorted, 99)}
}
