package write

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// ours writes with this library, to the partitions of one member.
type ours struct {
	name    string
	brokers []string
	state   string
	opts    []persistence.Option
	module  *persistence.Module
	owned   []*persistence.Partition
	stop    context.CancelFunc
	ended   chan error
}

func (o *ours) String() string { return o.name }

// start runs a new module with the handler, until close.
func (o *ours) start(ctx context.Context, input, state string, handler persistence.Handler) (err error) {
	o.state = state
	o.module, err = persistence.New(append(o.opts,
		persistence.Kafka(kgo.SeedBrokers(o.brokers...), kgo.ConsumerGroup(state), kgo.ConsumeTopics(input), kgo.ProducerBatchCompression(kgo.NoCompression()),
			kgo.RecordPartitioner(kgo.ManualPartitioner())),
		persistence.SnapshotTopic(state), persistence.TransactionalIDPrefix(state), persistence.Logger(slog.New(slog.DiscardHandler)))...)
	if err != nil {
		return err
	}

	runCtx, stop := context.WithCancel(ctx)
	o.stop, o.ended = stop, make(chan error, 1)
	go func() { o.ended <- o.module.Run(runCtx, handler) }()
	return nil
}

func (o *ours) open(ctx context.Context, input, state string, w workload) error {
	owned := make(chan *persistence.Partition)
	err := o.start(ctx, input, state, func(_ context.Context, p *persistence.Partition) error {
		select {
		case owned <- p:
		case <-p.Revoked():
		}
		<-p.Revoked()
		return persistence.ErrRevoked
	})
	if err != nil {
		return err
	}

	for len(o.owned) < w.partitions {
		select {
		case p := <-owned:
			o.owned = append(o.owned, p)
		case err := <-o.ended:
			o.ended <- nil
			return fmt.Errorf("the module exited before it owned all partitions: %w", err)
		}
	}
	slices.SortFunc(o.owned, func(a, b *persistence.Partition) int { return int(a.ID() - b.ID()) })
	return nil
}

func (o *ours) write(ctx context.Context, w workload) (measurement, error) {
	return drive(w, func(partition int, key, value []byte) error {
		return o.owned[partition].Write(ctx, persistence.Snapshot{Key: key, Value: value})
	})
}

func (o *ours) close() error {
	if o.stop == nil {
		return nil
	}
	o.stop()
	return errors.Join(<-o.ended, o.module.Close(context.Background()))
}

// plain is a producer without a fence.
type plain struct {
	name    string
	brokers []string
	cl      *kgo.Client
	state   string
}

func (p *plain) String() string { return p.name }

func (p *plain) open(_ context.Context, _, state string, _ workload) (err error) {
	p.state = state
	p.cl, err = kgo.NewClient(kgo.SeedBrokers(p.brokers...), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MaxBufferedRecords(1_000_000))
	return err
}

func (p *plain) write(ctx context.Context, w workload) (measurement, error) {
	return drive(w, func(partition int, key, value []byte) error {
		return p.cl.ProduceSync(ctx, &kgo.Record{Topic: p.state, Partition: int32(partition), Key: key, Value: value}).FirstErr()
	})
}

func (p *plain) close() error {
	if p.cl != nil {
		p.cl.Close()
	}
	return nil
}
