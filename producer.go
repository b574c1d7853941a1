package persistence

import (
	"context"
	"fmt"
	"iter"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wire"
)

// producers makes those of the partitions, and that of the shared transactions, which have their clients in common.
type producers struct {
	*producer.Clients
	cfg                *config
	transactionVersion func(context.Context) (int16, error)
	enders             *wire.Ender                          // of other members' shared transactions
	pendingOffsets     atomic.Pointer[map[*Partition]error] // why takeovers wait for a stable offset
}

func newProducers(cfg *config, set *topics.Set) *producers {
	u := &cfg.user
	return &producers{cfg: cfg, transactionVersion: wire.NewTransactionVersion(set.Reader), enders: wire.NewEnder(set.Reader), Clients: &producer.Clients{Config: producer.Config{
		Options:               cfg.producerOptions,
		Topics:                wire.NewTopics(set.Reader, u.MetadataMaxAge, u.Rack),
		Guard:                 hanging.NewGuard(hanging.Finder{Client: set.Reader, Prefix: cfg.prefix}, u.Group, cfg.logger),
		Snapshots:             func() wire.Topic { return set.Snapshot },
		TransactionTimeout:    cfg.txnTimeout,
		SharedTimeout:         commit.SharedTimeout,
		LeaderPatience:        commit.LeaderPatience,
		RecordPartitioner:     snapshotPartitioner{cfg.snapshotTopic, u.Partitioner},
		Compressor:            u.Compressor,
		ProducerBatchMaxBytes: set.Limits.Batch,
		ProduceRequestTimeout: u.ProduceTimeout,
		UnknownTopicRetries:   u.UnknownRetries,
		Hooks:                 u.Hooks,
	}}}
}

// needsMostClients reports whether a new member of a group of so many can expect partitions for at least half of the
// clients. Those of a large group would only burden the brokers with connections that nobody uses.
func needsMostClients(partitions, members int) bool {
	return partitions >= (members+1)*producer.Slots/2
}

// hold has the clients connected until ctx ends.
func (p *producers) hold(ctx context.Context, partitions int) {
	version, err := p.version(ctx)
	if err != nil {
		return // as the first takeover will say
	}
	p.Hold(ctx, int32(partitions), version, func(id int32) string {
		return format.TransactionalID(p.cfg.prefix, id)
	})
}

// of makes and initialises a partition's producer, which waits until whatever its transactional id had open is
// over. It is tried once.
func (p *producers) of(ctx context.Context, partition int32) (*producer.Producer, error) {
	return p.open(ctx, format.TransactionalID(p.cfg.prefix, partition), partition)
}

func (p *producers) open(ctx context.Context, id string, partition int32) (*producer.Producer, error) {
	version, err := p.version(ctx)
	if err != nil {
		return nil, err
	}
	return p.New(ctx, id, partition, version)
}

// reopen is open for a producer that replaces another. Its first transaction would end any offset
// commit that its predecessor left hanging, so that is completed first. A takeover needs no such
// check, because it waits for a stable offset.
func (p *producers) reopen(ctx context.Context, id string, partition int32, owned []*Partition) (*producer.Producer, error) {
	next, err := p.open(ctx, id, partition)
	if err != nil {
		return nil, err
	}
	if err := p.Guard.CheckOffsets(ctx, next.ID(), p.snapshotPartitions(owned)); err != nil {
		next.Close()
		return nil, err
	}
	return next, nil
}

func (p *producers) snapshotPartitions(owned []*Partition) (all []hanging.Partition) {
	if p.cfg.stateless {
		return nil
	}
	for _, o := range owned {
		all = append(all, hanging.Partition{Topic: p.cfg.snapshotTopic, ID: o.id})
	}
	return all
}

// version is the transaction.version that producers go by.
func (p *producers) version(ctx context.Context) (int16, error) {
	version, err := p.transactionVersion(ctx)
	if err != nil {
		return 0, fmt.Errorf("asking for transaction.version: %w", err)
	}
	return wire.Usable(p.cfg.user.MaxVersions, version), nil
}

// snapshotPartitioner keeps snapshots in the partition that they are given and
// leaves other topics to the user's partitioner.
type snapshotPartitioner struct {
	topic string
	other kgo.Partitioner
}

func (p snapshotPartitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if topic == p.topic {
		return kgo.ManualPartitioner().ForTopic(topic)
	}
	return p.other.ForTopic(topic)
}

// newShared makes the member's shared transactions. The name is new each time, so that no process
// ends those of another that is still there.
func (m *Module) newShared() *commit.Shared {
	s := commit.NewShared(commit.Sharing(m.cfg.sharing), m.cfg.logger)
	s.Name, s.Linger, s.Member, s.Knows, s.Inputs = newOwner(), m.cfg.linger, m.group.member, m.group.knowsAssignment, m.topics.All
	s.Init = func(ctx context.Context) (commit.SharedProducer, error) {
		return m.producers.reopen(ctx, format.SharedTransactionalID(m.cfg.prefix, s.Name), producer.NoPartition, m.assigned.handles())
	}
	return s
}

// broker connects the partition's group commit to Kafka.
func (p *Partition) broker() commit.Broker {
	m := p.m
	return commit.Broker{
		Member: m.group.member,
		Open:   p.open,
		Carrier: commit.Carrier{
			CommitOffsets: func(ctx context.Context, member wire.Member, of []wire.Commit) error {
				all := make([]wire.Offsets, len(of))
				for i, at := range of {
					all[i] = wire.Offsets{Topic: p.inputs[i].topic.Topic, Of: map[int32]wire.Commit{p.id: at}}
				}
				return p.producer().CommitOffsets(ctx, member, all)
			},
			Produce: func(ctx context.Context, records iter.Seq[*kgo.Record], singly bool) []error {
				return p.producer().Produce(ctx, records, singly)
			},
			End:   func(ctx context.Context) error { return p.producer().End(ctx) },
			Leave: func() {}, // its successor does
		},
		Renew: func(ctx context.Context, why error) error {
			began := time.Now()
			old := p.producer()
			next, err := m.producers.reopen(ctx, old.ID().TransactionalID, p.id, []*Partition{p})
			if err != nil {
				return err
			}
			if !p.setProducer(next) {
				return p.open()
			}
			old.Close()
			id := next.ID()
			m.cfg.trace.ProducerRenewed(RenewInfo{Topic: p.Topic(), Partition: p.id, ProducerID: id.ID, ProducerEpoch: id.Epoch, Reason: why, Took: time.Since(began)})
			p.log.Info("producer replaced", "reason", why, "took", time.Since(began))
			return nil
		},
		LastCommit:      func(ctx context.Context) (wire.Commit, error) { return p.input.topic.Committed.Get(ctx, p.id) },
		Latest:          func(ctx context.Context) (wire.Commit, error) { return p.input.topic.Committed.Latest(ctx, p.id) },
		Fate:            m.recordStatus,
		LoseIfOutage:    p.loseIfOutage,
		RefreshAtEnd:    func() bool { return m.group.serverSide() && m.assigned.hasEnded() },
		KnowsAssignment: func() bool { return m.group.knowsAssignment(m.group.member()) },
		Doubtful:        func() bool { return p.producer().Doubtful() },
	}
}

// recordStatus looks up whether a produced record was committed.
func (m *Module) recordStatus(ctx context.Context, r *kgo.Record) (cursor.Fate, error) {
	status, err := cursor.New(m.reader, wire.Topic{Name: r.Topic}, r.Partition, 1<<20).Fate(ctx, r.Offset)
	if err != nil || status != cursor.Open {
		return status, err
	}
	// Another producer's transaction may be holding the last stable offset.
	switch found, committed, err := wire.FindMarker(ctx, m.reader, r); {
	case !found:
		return cursor.Open, err
	case committed:
		return cursor.Committed, nil
	}
	return cursor.Aborted, nil
}
