package persistence

import (
	"context"
	"iter"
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

func newProducers(cfg *config, set *topics.Set) *producer.Factory {
	u := &cfg.user
	return &producer.Factory{Prefix: cfg.prefix, MaxVersions: u.MaxVersions, TransactionVersion: wire.NewTransactionVersion(set.Reader), Enders: wire.NewEnder(set.Reader), Clients: &producer.Clients{Config: producer.Config{
		Options:               cfg.producerOptions,
		Topics:                wire.NewTopics(set.Reader, u.MetadataMaxAge, u.Rack),
		Guard:                 hanging.NewGuard(hanging.Finder{Client: set.Reader, Prefix: cfg.prefix}, u.Group, cfg.logger),
		Snapshots:             func() wire.Topic { return set.Snapshot },
		TransactionTimeout:    cfg.txnTimeout,
		SharedTimeout:         commit.SharedTimeout,
		LeaderPatience:        commit.LeaderPatience,
		RecordPartitioner:     producer.SnapshotPartitioner{Topic: cfg.snapshotTopic, Other: u.Partitioner},
		Compressor:            u.Compressor,
		ProducerBatchMaxBytes: set.Limits.Batch,
		ProduceRequestTimeout: u.ProduceTimeout,
		UnknownTopicRetries:   u.UnknownRetries,
		Hooks:                 u.Hooks,
	}}}
}

func (m *Module) snapshotPartitions(owned []*Partition) (all []hanging.Partition) {
	if m.cfg.stateless {
		return nil
	}
	for _, o := range owned {
		all = append(all, hanging.Partition{Topic: m.cfg.snapshotTopic, ID: o.id})
	}
	return all
}

// newShared makes the member's shared transactions. The name is new each time, so that no process
// ends those of another that is still there.
func (m *Module) newShared() *commit.Shared {
	s := commit.NewShared(commit.Sharing(m.cfg.sharing), m.cfg.logger)
	s.Name, s.Linger, s.Member, s.Knows, s.Inputs = newOwner(), m.cfg.linger, m.group.Current, m.group.KnowsAssignment, m.topics.All
	s.Init = func(ctx context.Context) (commit.SharedProducer, error) {
		return m.producers.Reopen(ctx, format.SharedTransactionalID(m.cfg.prefix, s.Name), producer.NoPartition, m.snapshotPartitions(m.assigned.Handles()))
	}
	return s
}

// broker connects the partition's group commit to Kafka.
func (p *Partition) broker() commit.Broker {
	m := p.m
	return commit.Broker{
		Member: m.group.Current,
		Open:   p.open,
		Carrier: commit.Carrier{
			CommitOffsets: func(ctx context.Context, member wire.Member, of []wire.Commit) error {
				all := make([]wire.Offsets, len(of))
				for i, at := range of {
					all[i] = wire.Offsets{Topic: p.inputs.All[i].Topic.Topic, Of: map[int32]wire.Commit{p.id: at}}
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
			next, err := m.producers.Reopen(ctx, old.ID().TransactionalID, p.id, m.snapshotPartitions([]*Partition{p}))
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
		LastCommit: func(ctx context.Context) (wire.Commit, error) { return p.inputs.Primary.Topic.Committed.Get(ctx, p.id) },
		Latest: func(ctx context.Context) (wire.Commit, error) {
			return p.inputs.Primary.Topic.Committed.Latest(ctx, p.id)
		},
		Fate:            m.recordStatus,
		LoseIfOutage:    p.loseIfOutage,
		RefreshAtEnd:    func() bool { return m.group.ServerSide() && m.assigned.HasEnded() },
		KnowsAssignment: func() bool { return m.group.KnowsAssignment(m.group.Current()) },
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
