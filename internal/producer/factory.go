package producer

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/wire"
)

// Factory creates a module's producers, for single partitions and for shared transactions, on one
// pool of clients.
type Factory struct {
	*Clients
	Prefix             string             // prefix of the transactional IDs
	MaxVersions        *kversion.Versions // the user's limit, or nil
	TransactionVersion func(context.Context) (int16, error)
	Fencer             *wire.Fencer // fences the shared transactional IDs of other members
}

// NeedsMostClients reports whether a member that joins a group of the given size can expect enough
// partitions to use at least half of the clients. If not, Preconnect would mostly open unused
// connections.
func NeedsMostClients(partitions, members int) bool {
	return partitions >= (members+1)*Slots/2
}

// Preconnect connects the clients and keeps them connected. It blocks until ctx ends, unless
// transaction.version cannot be looked up.
func (f *Factory) Preconnect(ctx context.Context, partitions int) {
	version, err := f.usableVersion(ctx)
	if err != nil {
		return // the first takeover will report the error
	}
	f.Hold(ctx, int32(partitions), version, func(id int32) string {
		return format.TransactionalID(f.Prefix, id)
	})
}

// ForPartition creates a partition's producer. It blocks until any open transaction of the
// partition's transactional ID has ended, and does not retry on failure.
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

// Reopen creates a producer that replaces a failed one. Its first transaction would end any offset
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

// usableVersion returns the cluster's transaction.version, lowered to what MaxVersions allows.
func (f *Factory) usableVersion(ctx context.Context) (int16, error) {
	version, err := f.TransactionVersion(ctx)
	if err != nil {
		return 0, fmt.Errorf("looking up transaction.version: %w", err)
	}
	return wire.UsableTxnVersion(f.MaxVersions, version), nil
}
