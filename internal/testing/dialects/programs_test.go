package dialects

import (
	"context"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// This file has the README's three programs. Here they all read one topic, and count each key's events.

const (
	inputTopic    = "orders"
	snapshotTopic = "counter-snapshots"
	outputTopic   = "counts"
)

type program struct {
	name          string
	run           func(context.Context, ...persistence.Option) error
	counts        string // the topic whose newest record for a key has that key's count
	hasLocalStore bool
}

var (
	loop       = program{name: "loop", run: runLoop, counts: snapshotTopic}
	fold       = program{name: "fold", run: runFold, counts: outputTopic}
	job        = program{name: "job", run: runJob, counts: outputTopic}
	storedFold = program{name: "local store", run: runFold, counts: outputTopic, hasLocalStore: true}
)

func newCounter(opts []persistence.Option) (*persistence.Module, error) {
	return persistence.New(append(opts,
		persistence.Kafka(kgo.ConsumerGroup("counter"), kgo.ConsumeTopics(inputTopic)),
		persistence.SnapshotTopic(snapshotTopic),
		persistence.CreateSnapshotTopic(-1, nil),
		persistence.TransactionalIDPrefix("counter"),
	)...)
}

func runLoop(ctx context.Context, opts ...persistence.Option) error {
	module, err := newCounter(opts)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())

	return module.ProcessSequentially(ctx, func(order *kgo.Record) error {
		state, _, err := module.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		n, _ := strconv.Atoi(string(state.Value))
		return module.Write(order.Context, state.Update(order, []byte(strconv.Itoa(n+1))))
	})
}

func runFold(ctx context.Context, opts ...persistence.Option) error {
	count := func(_ context.Context, k *flow.Key[int], order *kgo.Record) error {
		k.State++
		k.Emit(&kgo.Record{Topic: outputTopic, Key: order.Key, Value: []byte(strconv.Itoa(k.State))})
		return nil
	}
	counter, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: count})
	if err != nil {
		return err
	}

	module, err := newCounter(opts)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())
	return counter.Run(ctx, module)
}

func runJob(ctx context.Context, opts ...persistence.Option) error {
	type order struct{ Account string }

	bank := stream.NewJob("bank", stream.Config{})
	orders := stream.From(bank, inputTopic, stream.Source[order]{})
	byAccount := stream.By(orders, func(o order) string { return o.Account })
	stream.Total("count", byAccount, func(n int, _ stream.Event[order]) (int, error) { return n + 1, nil }).ToTopic(outputTopic)
	return bank.Run(ctx, opts...)
}
