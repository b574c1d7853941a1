// Package latency measures the time from producing an event until a read_committed reader has its output, beside Kafka
// Streams with a commit interval of 5 ms. Both copy one partition, which gets an event every 20 ms. Each output must
// arrive once and in order.
package latency

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/flow"
)

const (
	caseName = "flow-loop-latency-50-a-second"
	ours     = "ours"
	streams  = "kafka-streams exactly_once_v2, tuned, commits every 5 ms"
)

// Cases returns the case of this package.
func Cases() []bench.Case { return []bench.Case{{Name: caseName, Run: compare}} }

func compare(ctx context.Context, env bench.Env) error {
	names, contestants := []string{ours}, map[string]contestant{ours: run.withTransform, streams: run.withStreams}
	if env.Java != nil && env.Includes(streams) {
		names = append(names, streams)
	}
	rounds, err := result.Rounds(names, env.Rounds, func(name string, round int) ([]float64, error) {
		millis, err := measure(ctx, env, contestants[name])
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		env.Progress("%s: round %d: %-16.16s median %.1f ms", caseName, round, name, result.Median(millis))
		return millis, nil
	})
	if err != nil {
		return err
	}
	other := names[len(names)-1]
	for _, p := range []float64{50, 99} {
		percentile := func(sorted []float64) float64 { return result.Percentile(sorted, p) }
		err = errors.Join(err, env.Out.Write(result.CompareTimes(fmt.Sprint(caseName, "-p", p), "ms",
			result.Each(rounds[ours], percentile), other, result.Each(rounds[other], percentile))))
	}
	return err
}

// contestant copies a run's input to its output for as long as do takes.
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

func (r run) withStreams(ctx context.Context, do func(context.Context) error) error {
	app := peer.Streams{Application: r.Name, Topology: "copy", Input: r.input, Output: r.output, Partitions: 1, Commit: 5 * time.Millisecond}
	return r.env.Java.RunStreams(ctx, app, func(ctx context.Context, _ *peer.Process) error { return do(ctx) })
}
