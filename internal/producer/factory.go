package producer

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/wire"
)

// Factory makes those of the partitions, and that of the shared transactions, which have their clients in common.
type Factory struct {
	*Clients
	Prefix             string             // of the transactional IDs
	MaxVersions        *kversion.Versions // the user's limit, or nil
	TransactionVersion func(context.Context) (int16, error)
	Fencer             *wire.Fencer // of other members' shared transactions
}

// NeedsMostClients reports whether a new member of a group of so many can expect partitions for at least half of the
// clients. Those of a large group would only burden the brokers with connections that nobody uses.
func NeedsMostClients(partitions, members int) bool {
	return partitions >= (members+1)*Slots/2
}

// Preconnect has the clients connected until ctx ends.
func (f *Factory) Preconnect(ctx context.Context, partitions int) {
	version, err := f.usableVersion(ctx)
	if err != nil {
		return // as the first takeover will say
	}
	f.Hold(ctx, int32(partitions), version, func(id int32) string {
		return format.TransactionalID(f.Prefix, id)
	})
}

// ForPartition makes and initialises a partition's producer, which waits until whatever its transactional id had open is
// over. It is tried once.
func (f *Factory) ForPartition(ctx context.Context, partition int32) (*Producer, error) {
	return f.initProducer(ctx, format.TransactionalID(f.Prefix, partition), partition)
}

func (f *Factory) initProducer(ctx context.Context, id string, partition int32) (*Producer, error) {
	version, err := f.usableVersion(ctx)
	if err != nil {
		return nil, err
	}
	return f.New(ctx, id, partition, version)
}

// Reopen is open for a producer that replaces another. Its first transaction would end any offset
// commit that its predecessor left hanging, so that is completed first. A takeover needs no such
// check, because it waits for a stable offset.
func (f *Factory) Reopen(ctx context.Context, id string, partition int32, owned []hanging.Partition) (*Producer, error) {
	next, err := f.initProducer(ctx, id, partition)
	if err != nil {
		return nil, err
	}
	if err := f.Guard.CheckOffsets(ctx, next.ID(), owned); err != nil {
		next.Close()
		return nil, err
	}
	return next, nil
}

// usableVersion is the transaction.version that producers go by.
func (f *Factory) usableVersion(ctx context.Context) (int16, error) {
	version, err := f.TransactionVersion(ctx)
	if err != nil {
		return 0, fmt.Errorf("looking up transaction.version: %w", err)
	}
	return wire.Usable(f.MaxVersions, version), nil
}

// SnapshotPartitioner keeps snapshots in the partition that they are given and
// leaves other topics to the user's partitioner.
type SnapshotPartitioner struct {
	Topic string
	Other kgo.Partitioner
}

func (p SnapshotPartitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if topic == p.Topic {
		return kgo.ManualPartitioner().ForTopic(topic)
	}
	return p.Other.ForTopic(topic)
}
