// Package latency measures the time from producing an event until a read_committed reader has its output, beside Kafka
// Streams with a commit interval of 5 ms. One partition gets an event every 20 ms, and each output must arrive once and in order.
//
// One case copies that partition. The other is the running total of package backlog, whose events cross a link. It has four
// partitions and one account, and this library runs in a new process. Its output is a table, so a balance can stand for several events.
//
// The cases of a lookup have four partitions and 1,000 customers, whose table is quiet or gets 200 rows a second. They also
// run a job of one step that writes the same results without a table, and report the difference of the medians.
//
// The case latency-loop runs the README's loop beside ProcessAtomically. Each runs in a new process with default options. The output is
// the snapshot of the only key.
package latency

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/flow"
)

const (
	ours              = "ours"
	streams           = "kafka-streams exactly_once_v2, tuned, commits every 5 ms"
	noLookup          = "without the lookup"
	processAtomically = "ProcessAtomically"
)

// workload is the definition of a case.
type workload struct {
	name          string
	topology      string // of Kafka Streams; empty if it takes no part
	partitions    int
	event, result func(i int) string // the values of the i-th input and output
	isCount       bool               // an output is the number of events so far, and some may be left out
	isSnapshot    bool               // the output topic is the snapshot topic
	ours          contestant
	ownPeerName   string // of another API of this library; may be empty
	ownPeer       contestant
	baseline      contestant // nil if the case cannot run in another revision's executable
	table         *table     // nil without a lookup
}

var (
	copying = workload{
		name:       "flow-loop-latency-50-a-second",
		topology:   "copy",
		partitions: 1,
		event:      value,
		result:     value,
		ours:       run.withTransform,
	}
	runningTotal = workload{
		name:       "latency-running-total",
		topology:   programs.RunningTotal,
		partitions: 4,
		event:      func(int) string { return `{"Account":"account","Cents":1}` },
		result:     func(i int) string { return strconv.Itoa(i + 1) },
		isCount:    true,
		ours:       withProgram(programs.RunningTotal),
		baseline:   run.withBaselineJob,
	}
	readmeLoop = workload{
		name:        "latency-loop",
		partitions:  1,
		event:       value,
		result:      runningTotal.result,
		isCount:     true,
		isSnapshot:  true,
		ours:        withProgram(programs.Loop),
		ownPeerName: processAtomically,
		ownPeer:     withProgram(programs.Atomic),
	}
)

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	for _, w := range []workload{copying, runningTotal, readmeLoop,
		lookup("quiet", table{}), lookup("busy", table{rowInterval: 5 * time.Millisecond})} {
		all = append(all, bench.Case{Name: w.name, Run: w.compare})
	}
	return all
}

// contestants returns the contestants by name, and the names of those that env selects. The first is this library.
func (w workload) contestants(env bench.Env) (map[string]contestant, []string) {
	all := map[string]contestant{ours: w.ours, streams: run.withStreams}
	names := []string{ours}
	if env.Java != nil && w.topology != "" {
		names = append(names, streams)
	}
	if w.ownPeer != nil {
		all[w.ownPeerName] = w.ownPeer
		names = append(names, w.ownPeerName)
	}
	if w.table != nil {
		all[noLookup] = withTableJob(tablejobs.WithoutLookup)
		names = append(names, noLookup)
	}
	if env.Baseline != nil && w.baseline != nil {
		name := env.Baseline.Name()
		all[name] = w.baseline
		names = append(names, name)
	}
	return all, bench.Select(env, names, func(name string) string { return name })
}

func (w workload) compare(ctx context.Context, env bench.Env) error {
	contestants, names := w.contestants(env)
	rounds, err := result.Rounds(names, env.Rounds, func(name string, round int) ([]float64, error) {
		millis, err := w.measure(ctx, env, contestants[name])
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		env.Progress("%s: round %d: %-16.16s median %.1f ms", w.name, round, name, result.Median(millis))
		return millis, nil
	})
	if err != nil {
		return err
	}

	if without, ok := rounds[noLookup]; ok {
		err = env.Out.Write(result.Measure(w.name, addedMetric, "ms", addedMedians(rounds[ours], without)))
	}

	peers := names[min(1, len(names)-1):] // without a peer, this library is compared with itself
	for _, other := range peers {
		for _, p := range []float64{50, 99} {
			percentile := func(sorted []float64) float64 { return result.Percentile(sorted, p) }
			err = errors.Join(err, env.Out.Write(result.CompareTimes(fmt.Sprint(w.name, "-p", p), "ms",
				result.Each(rounds[ours], percentile), other, result.Each(rounds[other], percentile))))
		}
	}
	return err
}

// contestant processes a run's input for as long as do takes.
type contestant func(r run, ctx context.Context, do func(context.Context) error) error

func (r run) withTransform(ctx context.Context, do func(context.Context) error) error {
	f, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
		return []*kgo.Record{{Topic: r.output, Key: e.Key, Value: e.Value}}, nil
	}})
	if err != nil {
		return err
	}
	m, err := persistence.New(persistence.Kafka(kgo.SeedBrokers(r.env.Brokers...), kgo.ConsumerGroup(r.Name), kgo.ConsumeTopics(r.input)),
		persistence.TransactionalIDPrefix(r.Name), persistence.Stateless(), persistence.Logger(slog.New(slog.DiscardHandler)))
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() {
		defer stop()
		ended <- f.Run(ctx, m)
	}()
	err = do(ctx)
	stop()
	return errors.Join(<-ended, err, m.Close(context.Background()))
}

func withProgram(program string) contestant {
	return func(r run, ctx context.Context, do func(context.Context) error) error {
		return r.runProgram(ctx, program, "", do)
	}
}

func (r run) withBaselineJob(ctx context.Context, do func(context.Context) error) error {
	return r.runProgram(ctx, programs.RunningTotal, r.env.Baseline.Executable, do)
}

// runProgram runs a program in a new process of the executable. If that is empty, it is this one.
func (r run) runProgram(ctx context.Context, program, executable string, do func(context.Context) error) error {
	spec := programs.Spec{Program: program, Brokers: r.env.Brokers, Name: r.Name, Input: r.input}
	cmd, err := spec.Command(executable)
	if err != nil {
		return err
	}
	return peer.RunCommand(ctx, cmd, func(ctx context.Context, _ *peer.Process) error { return do(ctx) })
}

func (r run) withStreams(ctx context.Context, do func(context.Context) error) error {
	app := peer.Streams{Application: r.Name, Topology: r.topology, Input: r.input, Output: r.output, Partitions: r.partitions, Commit: 5 * time.Millisecond}
	return r.env.Java.RunStreams(ctx, app, func(ctx context.Context, _ *peer.Process) error { return do(ctx) })
}
