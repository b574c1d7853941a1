// Package peakmemory measures the peak resident set size (RSS) of the README's three programs, beside a plain franz-go consumer.
//
// Each program is a new process that works off a backlog of 400,000 JSON events of 1 KiB in lz4, with 10,000 keys. It has the default
// MemoryBudget of a 256 MiB container, and neither GOMEMLIMIT nor GOGC. The plain consumer has franz-go's default options, and only
// counts the events. A run ends when the committed results of all keys are right.
package peakmemory

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const (
	fullBacklog = 400_000
	runTimeout  = 5 * time.Minute

	// These are the default batch sizes of two producers. That of franz-go applies before compression.
	franzGoBatchBytes = 1_000_012
	javaBatchBytes    = 16 << 10
)

// scenario is an input, and the load on the machine.
type scenario struct {
	name             string
	partitions       int
	batchBytes       int
	compressesBetter bool // after the first third of the backlog
	isBusy           bool // another process keeps all cores busy
}

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	for _, s := range []scenario{
		{name: "6-partitions", partitions: 6, batchBytes: franzGoBatchBytes},
		{name: "24-partitions", partitions: 24, batchBytes: franzGoBatchBytes},
		{name: "96-partitions", partitions: 96, batchBytes: franzGoBatchBytes},
		{name: "small-batches", partitions: 96, batchBytes: javaBatchBytes},
		{name: "better-compression", partitions: 96, batchBytes: franzGoBatchBytes / 8, compressesBetter: true},
		{name: "busy-machine", partitions: 96, batchBytes: franzGoBatchBytes, isBusy: true},
	} {
		s.name = "peak-memory-" + s.name
		all = append(all, bench.Case{Name: s.name, Run: s.compare})
	}
	return all
}

var readmePrograms = []string{programs.Loop, programs.ReadmeFold, programs.RunningTotal}

func (s scenario) compare(ctx context.Context, env bench.Env) (err error) {
	topics, err := kafka.NewTopics(env.Brokers, "peak-memory", s.producerOptions()...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, topics.DeleteAll(), topics.Close()) }()

	in, err := s.produce(ctx, topics, env.Scaled(fullBacklog, 1000))
	if err != nil {
		return err
	}
	if s.isBusy {
		defer keepCoresBusy()()
	}

	peaks, err := result.WarmRounds(append([]string{plainConsumer}, readmePrograms...), env.Rounds, func(program string, round int) (float64, error) {
		spec := programs.Spec{Program: program, Brokers: env.Brokers, Input: in.topic, Name: fmt.Sprint(topics.Name, "-", program, "-", round)}
		if err := topics.Create(ctx, spec.Output(), s.partitions, kafka.Compacted()); err != nil {
			return 0, err
		}
		peak, err := measure(ctx, spec, in)
		return peak, errors.Join(err, topics.Delete(spec.Output()))
	})
	if err != nil {
		return err
	}

	for _, program := range readmePrograms {
		err := env.Out.Write(result.CompareTimes(s.name+"-"+program, "MiB", peaks[program], plainConsumer, peaks[plainConsumer]))
		if err != nil {
			return err
		}
	}
	return nil
}

// measure runs a program until its results are right, and returns its peak RSS in MiB.
func measure(ctx context.Context, spec programs.Spec, in input) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()

	cmd, err := Child.Command(childSpec{Spec: spec, Events: in.events})
	if err != nil {
		return 0, err
	}
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "GOGC=") || strings.HasPrefix(v, "GOMEMLIMIT=") })

	var peak int64
	err = peer.RunCommand(ctx, cmd, func(ctx context.Context, p *peer.Process) (err error) {
		if err := in.awaitResults(ctx, spec); err != nil {
			return err
		}
		_, peak, err = child.MemoryOf(p.Pid())
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("%s: %w", spec.Program, err)
	}
	return child.MiB(peak), nil
}

// keepCoresBusy spins on each core until stop is called.
func keepCoresBusy() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var spinners sync.WaitGroup
	for range runtime.NumCPU() {
		spinners.Go(func() {
			for ctx.Err() == nil {
			}
		})
	}
	return func() {
		cancel()
		spinners.Wait()
	}
}
