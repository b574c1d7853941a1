package keys

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// Each case measures the memory of a million states in three child processes:
//
//	plain map   a Go map holds the states by key
//	folded      a flow has folded an event for each key, and committed all of them
//	recovered   another member has recovered the states, and folded one more event
//
// Memory "at rest" is the live heap once all states are loaded. The peak is the largest live heap until then.

// memoryCase is the definition of a case.
type memoryCase struct {
	name     string
	kind     string
	expiring bool
}

var memoryCases = []memoryCase{
	{"keys-memory-struct", "struct", false},
	{"keys-memory-struct-expiring", "struct", true},
	{"keys-memory-bytes", "bytes", false},
	{"keys-memory-struct-with-map", "struct-with-map", false},
}

// memoryRound holds the reports of one round's processes.
type memoryRound struct{ plain, folded, recovered childReport }

func (m memoryCase) run(ctx context.Context, env bench.Env) error {
	var rounds []memoryRound
	for range env.Rounds {
		r, err := m.round(ctx, env)
		if err != nil {
			return err
		}
		rounds = append(rounds, r)
	}
	var errs []error
	write := func(metric, unit string, figure func(memoryRound) float64) {
		errs = append(errs, env.Out.Write(result.Measure(m.name, metric, unit, result.Each(rounds, figure))))
	}
	write("plain map", "MiB", func(r memoryRound) float64 { return child.MiB(r.plain.Heap.Retained) })
	write("more when folded", "MiB", func(r memoryRound) float64 { return child.MiB(r.folded.Heap.Retained - r.plain.Heap.Retained) })
	write("more when recovered", "MiB", func(r memoryRound) float64 { return child.MiB(r.recovered.Heap.Retained - r.plain.Heap.Retained) })
	write("peak while folding", "× at rest", func(r memoryRound) float64 { return r.folded.Heap.peakRatio() })
	write("peak while recovering", "× at rest", func(r memoryRound) float64 { return r.recovered.Heap.peakRatio() })
	return errors.Join(errs...)
}

// round runs the three processes.
func (m memoryCase) round(ctx context.Context, env bench.Env) (r memoryRound, err error) {
	t, err := kafka.NewTopics(env.Brokers, "keys")
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, t.Close()) }()
	spec := childSpec{Input: t.Name + "-in", Group: t.Name, Kind: m.kind, Keys: env.Scaled(fullKeyCount, 1000), Expiring: m.expiring}
	if err := t.Create(ctx, spec.Input, 1, nil); err != nil {
		return r, err
	}
	// runChild appends the given number of events to the input, one per key, and then runs a child process.
	runChild := func(name string, events int, got *childReport) (err error) {
		if err := stateKinds[m.kind].fill(ctx, t.Client, spec.Input, events); err != nil {
			return fmt.Errorf("filling the input: %w", err)
		}
		spec.EndOffset += int64(events)
		if *got, err = Child.Start(ctx, spec); err != nil {
			return err
		}
		if got.Folds != int64(events) || got.Snapshots != spec.EndOffset {
			return fmt.Errorf("%s: %d events were folded and there are %d snapshots, instead of %d and %d", name, got.Folds, got.Snapshots, events, spec.EndOffset)
		}
		h := got.Heap
		env.Progress("%s: %-10s %6.1f MiB, %+.1f relative to the map, %.1f outside the flow; peak %.1f live, %.1f with garbage; %.1f s",
			m.name, name, child.MiB(h.Retained), child.MiB(h.Retained-r.plain.Heap.Retained), child.MiB(h.Baseline), child.MiB(h.PeakLive), child.MiB(h.PeakTotal), got.Seconds)
		env.Progress("    allocation sites at rest:\n%s", strings.Join(h.RetainedSites, "\n"))
		env.Progress("    allocation sites at the peak:\n%s", strings.Join(h.PeakSites, "\n"))
		return nil
	}
	if err := runChild("plain map", 0, &r.plain); err != nil {
		return r, err
	}
	spec.Brokers = env.Brokers
	if err := runChild("folded", spec.Keys, &r.folded); err != nil {
		return r, err
	}
	return r, runChild("recovered", 1, &r.recovered) // the commit of one more event shows that recovery is complete
}
