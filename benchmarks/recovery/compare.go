package recovery

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// These cases compare recovery with other readers. Each reads the committed records of the same log, from
// start to end, into maps of each key's newest value:
//
//	ours             Recover, which delivers copies of the snapshots
//	kgo-loop         a kgo consumer with its defaults, and a copy of each value that it stores
//	kgo-loop-16MiB   the same, and fetches 16 MiB per partition instead of 1 MiB
//
// In a round each reader runs once, and the order is reversed from round to round. Garbage is collected before
// each clock starts, but the memory is not returned to the operating system. The clocks exclude
// connecting and the takeover.

// A reader reads the log once.
type reader func(context.Context) (summary, time.Duration, error)

// contestant is a named reader.
type contestant struct {
	name string
	read reader
}

// ours names this library. The other contestants are its peers.
const ours = "ours"

// comparison is the definition of a case with peers.
type comparison struct {
	name    string
	dataset dataset
}

func (c comparison) run(ctx context.Context, env bench.Env) error {
	c.dataset = c.dataset.scaled(env.Scale)
	return c.dataset.withTopics(ctx, env.Brokers, func(t *topics) error {
		s := service{brokers: env.Brokers, input: t.input, snapshots: t.snapshots, group: t.snapshots + "-group", partitions: c.dataset.partitions}
		return s.withAllPartitions(ctx, func(ctx context.Context, partitions []*persistence.Partition) error {
			return c.compare(ctx, env, contestants(env, t, partitions), t.written)
		})
	})
}

func contestants(env bench.Env, t *topics, partitions []*persistence.Partition) []contestant {
	all := []contestant{
		{"kgo-loop-16MiB", loop{env.Brokers, t, 16 << 20}.read},
		{ours, recoverAll(partitions)},
		{"kgo-loop", loop{env.Brokers, t, kgoDefaultBytes}.read},
	}
	return slices.DeleteFunc(all, func(c contestant) bool { return c.name != ours && !env.Includes(c.name) })
}

// compare runs the rounds and writes the results. Every reader must find want.
func (c comparison) compare(ctx context.Context, env bench.Env, all []contestant, want summary) error {
	names := make([]string, len(all))
	for i, one := range all {
		names[i] = one.name
	}
	perSecond, err := result.Rounds(names, env.Rounds, func(name string, _ int) (float64, error) {
		runtime.GC()
		got, took, err := all[slices.Index(names, name)].read(ctx)
		if err != nil {
			return 0, fmt.Errorf("%s: %w", name, err)
		}
		if got != want {
			return 0, fmt.Errorf("%s read %+v instead of %+v", name, got, want)
		}
		return float64(got.records) / took.Seconds(), nil
	})
	if err != nil {
		return err
	}
	for _, one := range all {
		rates := perSecond[one.name]
		env.Progress("%s: %-36s %.0f records/s (%.0f to %.0f)", c.name, one.name, result.Median(rates), slices.Min(rates), slices.Max(rates))
	}
	for _, one := range all {
		if one.name == ours {
			continue
		}
		if err := env.Out.Write(result.Compare(c.name, "records/s", perSecond[ours], one.name, perSecond[one.name])); err != nil {
			return err
		}
	}
	return nil
}
