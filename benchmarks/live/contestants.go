package live

import (
	"context"
	"sync"
	"time"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
)

const (
	ours       = "ours"
	oursLonger = "ours, longer TransactionInterval"
	streams    = "kafka-streams exactly_once_v2, defaults"

	streamsWarmUp = 10 * time.Second // at scale 1
)

// contestant starts a member, calls do, and then stops the member.
type contestant func(ctx context.Context, s programs.Spec, partitions int, do func(context.Context, member) error) error

// contestants returns the contestants by name, and the names of those that env selects. The first is this library.
func (w workload) contestants(env bench.Env) (map[string]contestant, []string) {
	all := map[string]contestant{ours: inChild("")}
	names := []string{ours}
	if w.longerInterval > 0 {
		all[oursLonger] = withInterval(w.longerInterval)
		names = append(names, oursLonger)
	}
	if env.Java != nil {
		all[streams] = inStreams(env.Java, 0)
		names = append(names, streams)
	}
	if name, serve := w.baseline(env.Baseline); serve != nil {
		all[name] = serve
		names = append(names, name)
	}
	return all, bench.Select(env, names, func(name string) string { return name })
}

// baseline returns the contestant of the revision of -against, or nil if that does not take part.
func (w workload) baseline(b *bench.Baseline) (name string, serve contestant) {
	switch {
	case b == nil:
		return "", nil
	case w.program.name != programs.Loop || b.HasSequentialCalls:
		return b.Name(), inChild(b.Executable)
	case !b.HasAtomicCalls:
		return "", nil
	}

	return b.EarlierLoopName(), func(ctx context.Context, s programs.Spec, partitions int, do func(context.Context, member) error) error {
		s.Program = programs.Atomic
		return inChild(b.Executable)(ctx, s, partitions, do)
	}
}

// inChild runs this library in a new process of the executable. If that is empty, it is this one.
func inChild(executable string) contestant {
	return func(ctx context.Context, s programs.Spec, _ int, do func(context.Context, member) error) error {
		cmd, err := s.Command(executable)
		if err != nil {
			return err
		}
		return peer.RunCommand(ctx, cmd, func(ctx context.Context, p *peer.Process) error {
			// A process ignores the signal until it has set its handler, which it does before it prints its first line.
			awaitFirstFetch := sync.OnceValue(func() error {
				ctx, cancel := context.WithTimeout(ctx, resultTimeout)
				defer cancel()
				_, err := p.Await(ctx, "its first fetch")
				return err
			})
			askForCount := func() error {
				if err := awaitFirstFetch(); err != nil {
					return err
				}
				return cmd.Process.Signal(programs.CountSignal)
			}
			return do(ctx, member{p, askForCount})
		})
	}
}

// withInterval runs this library with a TransactionInterval.
func withInterval(d time.Duration) contestant {
	return func(ctx context.Context, s programs.Spec, partitions int, do func(context.Context, member) error) error {
		s.TransactionInterval = d
		return inChild("")(ctx, s, partitions, do)
	}
}

// inStreams runs Kafka Streams with a commit interval, or with the default one if that is 0.
func inStreams(pool *peer.Pool, commit time.Duration) contestant {
	return func(ctx context.Context, s programs.Spec, partitions int, do func(context.Context, member) error) error {
		application := peer.Streams{Application: s.Name, Topology: s.Program, Input: s.Input, Output: s.Output(),
			Partitions: partitions, Commit: commit, Defaults: true}
		return pool.RunStreams(ctx, application, func(ctx context.Context, p *peer.Process) error {
			askForCount := func() error { return p.Send("count") }
			return do(ctx, member{p, askForCount})
		})
	}
}

// warmUpStreams runs the program under the highest load, and measures nothing. It commits every millisecond, because
// at the default interval the JVM would need minutes to compile the commit path.
func (w workload) warmUpStreams(ctx context.Context, env bench.Env) error {
	serve := inStreams(env.Java, time.Millisecond)
	return w.withRun(ctx, env, 0, func(ctx context.Context, r *run) error {
		return serve(ctx, r.spec, w.partitions, func(ctx context.Context, _ member) error {
			return r.sender.during(ctx, Loads()[0].Rate, func(ctx context.Context) error {
				return sleep(ctx, r.scaled(streamsWarmUp))
			})
		})
	})
}
