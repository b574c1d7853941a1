package diagnose

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafkatool"
	"github.com/kafkafence/persistence/internal/wire"
)

// A diagnosis is look-ups first (facts), then a pure conclusion. Each look-up
// has a bound of its own, and one that fails leaves a note and nothing else: a
// stall is never hidden by the search for its cause. The log's bounds are read again
// in the end, so that a transaction that ended meanwhile is not reported as open.

// Collect gathers the facts about a partition, for a target that was captured
// under an epoch or for none.
func Collect(ctx context.Context, cl *kgo.Client, topic string, partition int32, target int64, targetEpoch int32) Facts {
	l := looker{cl: cl, list: wire.NewLister(cl), adm: kadm.NewClient(cl), Facts: Facts{Topic: topic, Partition: partition, Now: time.Now(),
		Target: target, TargetEpoch: targetEpoch, EpochEnd: -1, Leader: -1, LeaderEpoch: wire.NoEpoch, Bounds: wire.NoBounds}}
	l.lookUpLeader(ctx)
	if l.Leader < 0 {
		return l.Facts
	}
	l.lookUpBounds(ctx)
	l.lookUpEpochEnd(ctx)
	if l.Bounds.Stable < max(l.Target, l.Bounds.End) {
		l.lookUpTransactions(ctx)
		bounded, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
		defer cancel()
		if again, err := wire.ReadBounds(bounded, l.list, topic, partition); err == nil {
			l.Bounds = again
		}
	}
	return l.Facts
}

// looker fills in facts.
type looker struct {
	cl   *kgo.Client
	adm  *kadm.Client
	list wire.Lister
	Facts
}

func (l *looker) note(what string, err error) {
	l.Notes = append(l.Notes, fmt.Sprintf("%s: %v", what, err))
}

func (l *looker) lookUpLeader(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	found, err := DescribeTopic(ctx, l.cl, l.Topic)
	p, ok := found.Partitions[l.Partition]
	if err == nil && !ok {
		err = kerr.UnknownTopicOrPartition
	}
	if broker := (*kerr.Error)(nil); errors.As(err, &broker) {
		l.note("the partition's leader", err)
		return
	}
	if err != nil {
		l.Unreachable = err
		return
	}
	l.Cluster = kafkatool.Of(l.cl, found.brokers)
	l.Leader, l.LeaderEpoch, l.Replicas, l.Leaderless = p.Leader, p.LeaderEpoch, p.Replicas, p.Leader < 0
}

// described is a topic as one broker sees it.
type described struct {
	Partitions map[int32]kmsg.MetadataResponseTopicPartition
	brokers    []kmsg.MetadataResponseBroker
}

// DescribeTopic asks the brokers one after the other for a topic's partitions: a
// diagnosis is wanted just when one of them hangs.
func DescribeTopic(ctx context.Context, cl *kgo.Client, topic string) (described, error) {
	r := kmsg.NewPtrMetadataRequest()
	t := kmsg.NewMetadataRequestTopic()
	t.Topic = kmsg.StringPtr(topic)
	r.Topics = append(r.Topics, t)
	err := errors.New("the client has no brokers")
	for _, b := range slices.Concat(cl.DiscoveredBrokers(), cl.SeedBrokers()) {
		bounded, cancel := context.WithTimeout(ctx, wire.LookupTimeout/3)
		resp, asked := r.RequestWith(bounded, b)
		cancel()
		if asked != nil {
			err = fmt.Errorf("no broker is reachable: %w", asked)
			continue
		}
		found := described{make(map[int32]kmsg.MetadataResponseTopicPartition), resp.Brokers}
		for _, t := range resp.Topics {
			if err := kerr.ErrorForCode(t.ErrorCode); err != nil {
				return described{}, err
			}
			for _, p := range t.Partitions {
				found.Partitions[p.Partition] = p
			}
		}
		return found, nil
	}
	return described{}, err
}

func (l *looker) lookUpBounds(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	var err error
	if l.Bounds, err = wire.ReadBounds(ctx, l.list, l.Topic, l.Partition); err == nil {
		return
	}
	if broker := (*kerr.Error)(nil); errors.As(err, &broker) {
		l.note("the log's bounds", err)
		return
	}
	l.Unreachable = err
}

// lookUpEpochEnd asks where the epoch ended that the target was captured under.
// An end below the target means that another leader's log has gone on without
// what was there, even if it is longer by now.
func (l *looker) lookUpEpochEnd(ctx context.Context) {
	if l.TargetEpoch < 0 || l.LeaderEpoch <= l.TargetEpoch {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	end, err := wire.EpochEnd(ctx, l.cl, l.Leader, l.Topic, l.Partition, l.TargetEpoch)
	if err != nil {
		l.note(fmt.Sprintf("where leader epoch %d ended", l.TargetEpoch), err)
		return
	}
	l.EpochEnd = end
}

// lookUpTransactions asks the leader for the transactions that are open on the
// partition, and the coordinators for what they know of them.
func (l *looker) lookUpTransactions(ctx context.Context) {
	open, err := l.openTransactions(ctx)
	if err != nil {
		l.note("the transactions open on the partition", err)
		return
	}
	l.Transactions = open
	if len(open) == 0 {
		return
	}
	if !l.askCoordinators(ctx, open) {
		return
	}
	// One that ended between the two answers looks like one that hangs.
	again, err := l.openTransactions(ctx)
	if err != nil {
		l.note("whether the transactions are still open", err)
		for i := range open {
			open[i].Hanging = false
		}
		return
	}
	l.Transactions = slices.DeleteFunc(open, func(t OpenTransaction) bool {
		return !slices.ContainsFunc(again, func(a OpenTransaction) bool {
			return a.ProducerID == t.ProducerID && a.StartOffset == t.StartOffset
		})
	})
}

func (l *looker) openTransactions(ctx context.Context) ([]OpenTransaction, error) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	set := make(kadm.TopicsSet)
	set.Add(l.Topic, l.Partition)
	described, err := l.adm.DescribeProducers(ctx, set)
	if err != nil {
		return nil, err
	}
	p, ok := described[l.Topic].Partitions[l.Partition]
	if !ok {
		return nil, errors.New("the DescribeProducers response omits the partition")
	}
	if p.Err != nil {
		return nil, p.Err
	}
	var open []OpenTransaction
	for _, a := range p.ActiveProducers.Sorted() {
		if a.CurrentTxnStartOffset >= 0 {
			open = append(open, OpenTransaction{ProducerID: a.ProducerID, ProducerEpoch: a.ProducerEpoch, CoordinatorEpoch: a.CoordinatorEpoch,
				StartOffset: a.CurrentTxnStartOffset, LastWritten: time.UnixMilli(a.LastTimestamp), Coordinator: -1})
		}
	}
	return open, nil
}

// underWay are the states of a transaction that its coordinator will end.
var underWay = []string{"Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence"}

// askCoordinators fills in what the coordinators know. A transaction hangs if its
// producer's coordinator has none under way with this partition in it, or if no
// coordinator has the producer and this client would see it. The result is whether any
// hangs.
func (l *looker) askCoordinators(ctx context.Context, open []OpenTransaction) (hanging bool) {
	ctx, cancel := context.WithTimeout(ctx, 2*wire.LookupTimeout)
	defer cancel()
	before, err := l.coordinators(ctx)
	var ids []int64
	for _, t := range open {
		ids = append(ids, t.ProducerID)
	}
	listed, notListed := l.adm.ListTransactions(ctx, ids, nil)
	err = errors.Join(err, notListed)
	var known kadm.DescribedTransactions
	if len(listed) > 0 { // no ids would mean all
		var err error
		if known, err = l.adm.DescribeTransactions(ctx, listed.TransactionalIDs()...); err != nil {
			l.note("the states of the open transactions", err)
		}
	}
	owner := make(map[int64]kadm.ListedTransaction, len(listed))
	for _, t := range listed {
		owner[t.ProducerID] = t
	}
	if unseen := slices.ContainsFunc(ids, func(id int64) bool { return owner[id].TxnID == "" }); unseen {
		if err == nil {
			err = l.seesEveryTransaction(ctx, before)
		}
		if err != nil {
			l.note("the transactional IDs of the open transactions", err)
		}
	}
	for i := range open {
		t := &open[i]
		entry, seen := owner[t.ProducerID]
		if !seen {
			t.Hanging = err == nil
			hanging = hanging || t.Hanging
			continue
		}
		t.TransactionalID, t.Coordinator, t.State = entry.TxnID, entry.Coordinator, entry.State
		d, ok := known[entry.TxnID]
		if !ok || d.Err != nil {
			if d.Err != nil {
				l.note(fmt.Sprintf("the state of transactional ID %s", entry.TxnID), d.Err)
			}
			continue
		}
		t.Coordinator, t.State, t.Timeout = d.Coordinator, d.State, time.Duration(d.TimeoutMillis)*time.Millisecond
		if d.StartTimestamp > 0 {
			t.Started = time.UnixMilli(d.StartTimestamp)
		}
		t.Hanging = !d.Topics.Lookup(l.Topic, l.Partition) || !slices.Contains(underWay, d.State)
		hanging = hanging || t.Hanging
	}
	return hanging
}

// Facts are what was looked up about a partition, before anything is made of
// them. What is not known is -1, or a note.
type Facts struct {
	Cluster   kafkatool.Cluster // for commands
	Topic     string
	Partition int32
	Now       time.Time

	Target      int64
	TargetEpoch int32
	EpochEnd    int64 // where the leader says that the target's epoch ended

	Leader      int32
	Leaderless  bool // the cluster says that there is none
	LeaderEpoch int32
	Replicas    []int32
	Bounds      wire.Bounds
	Unreachable error // why the leader could not be asked

	Transactions []OpenTransaction
	Notes        []string
}

// OpenTransaction mirrors the root package's type of the same name.
type OpenTransaction struct {
	// Of the partition's leader (DescribeProducers, KIP-664).
	ProducerID       int64
	ProducerEpoch    int16
	CoordinatorEpoch int32
	StartOffset      int64 // its first record here
	LastWritten      time.Time

	// Of its coordinator (ListTransactions, DescribeTransactions). Coordinator
	// is -1, and the others empty, where none knows it or could be asked.
	Coordinator     int32 // broker id
	TransactionalID string
	State           string
	Started         time.Time
	Timeout         time.Duration // transaction.timeout.ms

	// Hanging: no coordinator will end it, and this client would see one that
	// did. It is false where that is not certain.
	Hanging bool
}
