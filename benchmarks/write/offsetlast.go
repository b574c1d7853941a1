package write

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// offsetLast sends the same requests as this library, in the usual order: record, offset, end of transaction. An
// idle module provides the group membership.
type offsetLast struct {
	ours
	cl    *kgo.Client
	id    string
	input wire.Topic
}

func (o *offsetLast) open(ctx context.Context, input, state string, w workload) (err error) {
	if err := o.ours.open(ctx, input, state, w); err != nil {
		return err
	}
	o.id = state + "-last"
	o.cl, err = kgo.NewClient(kgo.SeedBrokers(o.brokers...), kgo.TransactionalID(o.id), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ConcurrentTransactionsBackoff(time.Millisecond), kgo.MetadataMinAge(10*time.Millisecond))
	if err != nil {
		return err
	}
	found, err := kadm.NewClient(o.cl).ListTopics(ctx, input)
	o.input = wire.Topic{Name: input, ID: found[input].ID}
	return errors.Join(err, found.Error())
}

func (o *offsetLast) write(ctx context.Context, w workload) (measurement, error) {
	return drive(w, func(partition int, key, value []byte) error {
		if err := o.cl.BeginTransaction(); err != nil {
			return err
		}
		if err := o.cl.ProduceSync(ctx, &kgo.Record{Topic: o.state, Partition: int32(partition), Key: key, Value: value}).FirstErr(); err != nil {
			return err
		}
		id, epoch, err := o.cl.ProducerID(ctx)
		if err != nil {
			return err
		}
		member, generation := sealed.Open(o.module).Client().GroupMetadata()
		if err := wire.TxnOffsetCommit(ctx, o.cl, wire.Producer{TransactionalID: o.id, ID: id, Epoch: epoch},
			wire.Member{Group: o.state, ID: member, Generation: generation}, []wire.Offsets{{Topic: o.input, Partitions: map[int32]wire.Commit{int32(partition): {Epoch: -1}}}}); err != nil {
			return err
		}
		return o.cl.EndTransaction(ctx, kgo.TryCommit)
	})
}

func (o *offsetLast) close() error {
	if o.cl != nil {
		o.cl.Close()
	}
	return o.ours.close()
}
