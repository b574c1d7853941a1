package flow

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// folding is a flow with its defaults, which so many callers ask for keys all the time.
func folding(brokers []string, callers int) func(context.Context, job) (running, error) {
	return func(ctx context.Context, j job) (running, error) {
		f, err := flow.New(flow.Spec[[]byte]{
			Codec:   flow.Bytes(),
			Persist: flow.Every(every),
			Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error {
				j.first()
				k.State = counted(k.State, e.Value)
				return nil
			},
		})
		if err != nil {
			return running{}, err
		}
		state := j.group + "-state"
		r, err := over(ctx, brokers, j, state, f.Run, persistence.SnapshotTopic(state), persistence.CreateSnapshotTopic(-1, nil))
		if err != nil || callers == 0 {
			return r, err
		}
		asking, enough := context.WithCancel(ctx)
		answers := make(chan []time.Duration, callers)
		for i := range callers {
			go func() { answers <- ask(asking, f, i) }()
		}
		stop := r.stop
		r.stop = func() error {
			enough()
			var all []time.Duration
			for range callers {
				all = append(all, <-answers...)
			}
			j.answered(all)
			return stop()
		}
		return r, nil
	}
}

// ask asks for one key after another, and returns how long each answer took.
func ask(ctx context.Context, f *flow.Flow[[]byte], seed int) (took []time.Duration) {
	random := rand.New(rand.NewPCG(uint64(seed), 0))
	for ctx.Err() == nil {
		began := time.Now()
		_, err := f.Get(ctx, fmt.Sprintf("customer-%07d", random.IntN(10_000)))
		switch {
		case err == nil:
			took = append(took, time.Since(began))
		case errors.Is(err, flow.ErrElsewhere): // it has not begun yet
			time.Sleep(time.Millisecond)
		}
	}
	return took
}

// joining is a flow of two inputs.
func joining(brokers []string) func(context.Context, job) (running, error) {
	return func(ctx context.Context, j job) (running, error) {
		type key = *flow.Key[[]byte]
		f, err := flow.New(flow.Spec[[]byte]{
			Codec:   flow.Bytes(),
			Persist: flow.Every(every),
			Folds: map[string]func(context.Context, key, *kgo.Record) error{
				j.profiles: func(_ context.Context, k key, e *kgo.Record) error {
					k.State = e.Value
					return nil
				},
				j.input: func(_ context.Context, k key, e *kgo.Record) error {
					if j.first(); k.State != nil {
						k.Emit(&kgo.Record{Topic: j.output, Key: e.Key, Value: output(e.Value)})
					}
					k.Unchanged()
					return nil
				},
			},
		})
		if err != nil {
			return running{}, err
		}
		state := j.group + "-state"
		r, err := over(ctx, brokers, j, j.output, f.Run, persistence.SnapshotTopic(state), persistence.CreateSnapshotTopic(-1, nil),
			persistence.Kafka(kgo.ConsumeTopics(j.input, j.profiles)),
			persistence.MergeTieOrder(j.profiles))
		r.made = []string{state}
		return r, err
	}
}

// transforming is a loop with its defaults.
func transforming(brokers []string) func(context.Context, job) (running, error) {
	return func(ctx context.Context, j job) (running, error) {
		f, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			j.first()
			return []*kgo.Record{{Topic: j.output, Key: e.Key, Value: output(e.Value)}}, nil
		}})
		if err != nil {
			return running{}, err
		}
		return over(ctx, brokers, j, j.output, f.Run, persistence.Stateless())
	}
}

// over runs over a module of its own.
func over(ctx context.Context, brokers []string, j job, output string, run func(context.Context, *persistence.Module) error, opts ...persistence.Option) (running, error) {
	m, err := persistence.New(append([]persistence.Option{
		persistence.Kafka(kgo.SeedBrokers(brokers...), kgo.ConsumerGroup(j.group), kgo.ConsumeTopics(j.input)),
		persistence.TransactionalIDPrefix(j.group),
		persistence.Logger(slog.New(slog.DiscardHandler)),
	}, opts...)...)
	if err != nil {
		return running{}, err
	}
	work, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() {
		err := run(work, m)
		if err != nil {
			j.failed(err)
		}
		ended <- err
	}()
	return running{output: output, stop: func() error {
		cancel()
		return errors.Join(<-ended, m.Close(context.Background()))
	}}, nil
}
