package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"strconv"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
)

// This file has the programs that fail over. Each counts the events of each key.

// countingProgram runs until ctx ends or the program fails.
type countingProgram func(ctx context.Context, w *kit.Env) error

// defaultOptions connects a program to its cluster. Unlike Env.Options, it keeps the library's defaults.
func defaultOptions(w *kit.Env) []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.SeedBrokers(w.Brokers...)), persistence.Logger(slog.New(slog.DiscardHandler))}
}

// withModule calls run with a module like that of the README.
func withModule(w *kit.Env, run func(*persistence.Module) error) error {
	module, err := persistence.New(append(defaultOptions(w), persistence.Kafka(kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input)),
		persistence.SnapshotTopic(w.State), persistence.CreateSnapshotTopic(-1, nil), persistence.TransactionalIDPrefix(w.Prefix))...)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())
	return run(module)
}

// readmeLoop is the README's first program.
func readmeLoop(ctx context.Context, w *kit.Env) error {
	return withModule(w, func(module *persistence.Module) error {
		return module.ProcessSequentially(ctx, func(order *kgo.Record) error {
			state, _, err := module.Recover(order.Context, order.Key)
			if err != nil {
				return err
			}
			n, _ := strconv.Atoi(string(state.Value))
			return module.Write(order.Context, state.Update(order, []byte(strconv.Itoa(n+1))))
		})
	})
}

// reminded is the state of foldWithTimers.
type reminded struct{ Events, Reminders int }

// foldWithTimers reminds each key once, an hour of event time after its first event.
func foldWithTimers(ctx context.Context, w *kit.Env) error {
	reminders, err := flow.New(flow.Spec[reminded]{
		Codec: flow.JSON[reminded](1),
		Clock: flow.WatermarkClock,
		Fold: func(_ context.Context, k *flow.Key[reminded], event *kgo.Record) error {
			k.State.Events++
			if k.State.Events == 1 {
				k.SetTimer("remind", event.Timestamp.Add(time.Hour))
			}
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[reminded], _ string) error {
			k.State.Reminders++
			return nil
		},
	})
	if err != nil {
		return err
	}
	return withModule(w, func(module *persistence.Module) error { return reminders.Run(ctx, module) })
}

// jobWithLink is like the README's job. It is named after the environment's group, and writes its counts to the environment's state topic.
func jobWithLink(ctx context.Context, w *kit.Env) error {
	job := stream.NewJob(w.Group, stream.Config{})
	byKey := stream.By(stream.From(job, w.Input, stream.Source[numberedEvent]{}), func(e numberedEvent) string { return e.Key })
	stream.Total("balance", byKey, func(sum int, _ stream.Event[numberedEvent]) (int, error) { return sum + 1, nil }).ToTopic(w.State)
	return job.Run(ctx, defaultOptions(w)...)
}

// numberedEvent is the value of an input record. Each key's events are numbered from 1.
type numberedEvent struct {
	Key    string
	Number int
}

// start runs the program until the test ends. stop returns its error.
func (p countingProgram) start(w *kit.Env) (stop func() error) {
	ctx, cancel := context.WithCancel(w.Ctx)
	ended := make(chan error, 1)
	go func() { ended <- p(ctx, w) }()

	stop = sync.OnceValue(func() error {
		cancel()
		return <-ended
	})
	w.Cleanup(func() {
		if err := stop(); w.Failed() {
			w.Logf("%s has ended with: %v", w.Group, err)
		}
	})
	return stop
}

// refusal returns the error with which the program ends by itself.
func (p countingProgram) refusal(w *kit.Env) error {
	ctx, cancel := context.WithTimeout(w.Ctx, kit.Timeout)
	defer cancel()
	return p(ctx, w)
}

// storedCounts returns the states of all keys. The state of a program without timers is a plain number.
func storedCounts(w *kit.Env) map[string]reminded {
	states := make(map[string]reminded)
	for p := range w.Partitions {
		for key, value := range w.Values(p) {
			var state reminded
			if _, err := fmt.Sscan(value, &state.Events); err != nil {
				require.NoError(w, json.Unmarshal([]byte(value), &state))
			}
			states[key] = state
		}
	}
	return states
}
