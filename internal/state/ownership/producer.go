package ownership

import (
	"context"
	"errors"
	"iter"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
)

func (o *Ownership) producer() *producer.Producer {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mu.producer
}

// SetProducer installs next as the partition's producer. If the ownership has ended, it closes next
// and returns the reason.
func (o *Ownership) SetProducer(next *producer.Producer) error {
	o.mu.Lock()
	hasEnded := o.mu.state == Ended
	if !hasEnded {
		o.mu.producer = next
	}
	o.mu.Unlock()

	if hasEnded {
		next.Close()
		return o.CheckWritable()
	}
	return nil
}

// CloseProducer closes the producer after an ownership has ended or a takeover has failed. It aborts
// an open transaction if there may be no next owner, that is, at shutdown or after a failed takeover.
// Otherwise the next owner's InitProducerID aborts it.
func (o *Ownership) CloseProducer() {
	pr := o.producer()
	if pr == nil {
		return
	}

	reason := o.ReleaseReason()
	takeoverFailed := reason == nil
	if takeoverFailed || errors.Is(reason, errdefs.ErrClosed) {
		pr.AbortLast()
	}
	pr.Close()
}

// Broker connects the group commit to Kafka. The caller adds the fence's functions, Member and CheckOwned. isLeaving
// reports whether the member is shutting down.
func (o *Ownership) Broker(isLeaving func() bool, onRenewed renewalHook) commit.Broker {
	return commit.Broker{
		Txn: o.txn(),
		ReplaceProducer: func(ctx context.Context, reason error) error {
			return o.replaceProducer(ctx, reason, onRenewed)
		},
		StableCommit: func(ctx context.Context) (wire.Commit, error) {
			return o.Inputs.Primary.Topic.Committed.Get(ctx, o.ID)
		},
		LatestCommit: func(ctx context.Context) (wire.Commit, error) {
			return o.Inputs.Primary.Topic.Committed.Latest(ctx, o.ID)
		},
		TxnStatus:            o.recordStatus,
		EndIfCoordinatorLost: o.EndIfCoordinatorLost,
		Interrupt:            o.Interrupt,
		KnowsAssignment:      func() bool { return o.Group.KnowsAssignment(o.Group.Current()) },
		HasUnansweredRequest: func() bool { return o.producer().HasUnansweredRequest() },

		// Under KIP-848, an old offset can expire as soon as the last member has left.
		RefreshAtEnd: func() bool { return o.Group.ServerSide() && isLeaving() },
	}
}

// txn runs transactions on the partition's own producer. Each step looks the producer up, because a failure replaces it.
func (o *Ownership) txn() commit.Txn {
	commitOffsets := func(ctx context.Context, member wire.Member, commits []wire.Commit) error {
		return o.producer().CommitOffsets(ctx, member, o.offsetsByInput(commits))
	}

	return commit.Txn{
		CommitOffsets: commitOffsets,
		AmendOffsets:  commitOffsets,
		CommitOffsetsWhile: func(ctx context.Context, member wire.Member, commits []wire.Commit, produce func()) error {
			return o.producer().CommitOffsetsWhile(ctx, member, o.offsetsByInput(commits), produce)
		},
		LastCommits: func(ctx context.Context, member wire.Member) ([]wire.Commit, error) {
			return o.producer().LastCommits(ctx, member.Group, o.Topics.All(), o.ID)
		},
		Produce: func(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) []error {
			return o.producer().Produce(ctx, records, isolateRecords)
		},
		End:   func(ctx context.Context) error { return o.producer().End(ctx) },
		Abort: func(ctx context.Context) error { return o.producer().Abort(ctx) },
		Leave: func() {}, // the next producer's InitProducerID aborts the transaction
	}
}

// offsetsByInput adds the topic and the partition to each input's commit.
func (o *Ownership) offsetsByInput(commits []wire.Commit) []wire.Offsets {
	all := make([]wire.Offsets, len(commits))
	for i, c := range commits {
		all[i] = wire.Offsets{Topic: o.Inputs.All[i].Topic.Topic, Partitions: map[int32]wire.Commit{o.ID: c}}
	}
	return all
}

type renewalHook = func(next *producer.Producer, reason error, took time.Duration)

// replaceProducer installs a producer with a new epoch, which ends the old one's open transaction.
func (o *Ownership) replaceProducer(ctx context.Context, reason error, onRenewed renewalHook) error {
	began := time.Now()
	old := o.producer()
	next, err := o.Producers.Reopen(ctx, old.ID().TransactionalID, o.ID, o.SnapshotPartitions())
	if err != nil {
		return err
	}
	if err := o.SetProducer(next); err != nil {
		return err
	}
	old.Close()

	onRenewed(next, reason, time.Since(began))

	// In an outage each attempt replaces the producer, and the outage itself is logged periodically.
	level := slog.LevelInfo
	if report, _ := o.Outage.Current(); report.IsNoticeable() {
		level = slog.LevelDebug
	}
	o.Log.Log(ctx, level, "producer replaced", "reason", reason, "took", time.Since(began))
	return nil
}

// recordStatus looks up whether a produced record was committed.
func (o *Ownership) recordStatus(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error) {
	status, err := cursor.New(o.Topics.Reader, wire.Topic{Name: r.Topic}, r.Partition, 1<<20).TxnStatus(ctx, r)
	if err != nil || status != cursor.Open {
		return status, err
	}

	// A transaction that has ended also looks open while another producer's holds the last stable offset below the record.
	// Only its marker tells the two cases apart.
	found, committed, err := cursor.FindMarker(ctx, o.Topics.Reader, r)
	switch {
	case !found:
		return cursor.Open, err
	case committed:
		return cursor.Committed, nil
	}
	return cursor.Aborted, nil
}

// SnapshotLogStart returns the snapshot log's start offset after a write. It asks the leader only if the Produce
// response omitted the offset.
func (o *Ownership) SnapshotLogStart(ctx context.Context) (int64, error) {
	topic := o.Topics.Snapshot.Name
	if start := o.Producers.LogStart(topic, o.ID); start >= 0 {
		return start, nil
	}

	start, _, err := o.Topics.List(ctx, topic, o.ID, wire.LogStart, false)
	return start, err
}

func (o *Ownership) SnapshotPartitions() []diagnose.Partition {
	if o.Stateless {
		return nil
	}
	return []diagnose.Partition{{Topic: o.Topics.Snapshot.Name, ID: o.ID}}
}
