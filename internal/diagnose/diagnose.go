// Package diagnose queries the brokers to find out why a partition cannot be read to its end. It
// only collects Facts; the root package draws the conclusion.
//
// Each lookup has its own timeout, and a failure is recorded in the Facts instead of being returned,
// so diagnosing never hides the original stall. A transaction is reported as hanging only if that is
// certain, because aborting a live one loses records.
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

// Collect gathers the facts about a partition. target is the offset that a reader must reach, and
// targetEpoch the leader epoch in which it was captured; either may be -1. The log's bounds are read
// again at the end, so that a transaction that has ended meanwhile is not reported as open.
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

// factCollector runs the lookups that fill in Facts.
type looker struct {
	cl   *kgo.Client
	adm  *kadm.Client
	list wire.Lister
	Facts
}

// addNote records that the lookup of subject failed.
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

// TopicMetadata is one broker's view of a topic.
type described struct {
	Partitions map[int32]kmsg.MetadataResponseTopicPartition
	brokers    []kmsg.MetadataResponseBroker
}

// DescribeTopic fetches a topic's metadata. It tries each broker in turn with a short timeout,
// because a diagnosis is often needed while a broker is unresponsive.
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

// lookUpEpochEnd looks up the end offset of TargetEpoch after a leader change. An end below the
// target means that the log was truncated, even if it has grown past the target since.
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

// lookUpTransactions lists the partition's open transactions on its leader, and adds their state
// from the coordinators.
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
	// A transaction that ended between the two lookups appears to hang, so list them again.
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

// activeStates are the states of a transaction that its coordinator will eventually end.
var underWay = []string{"Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence"}

// queryCoordinators fills in the coordinator fields of open, and reports whether any transaction is
// hanging. A transaction hangs if its coordinator has no active transaction that includes this
// partition, or if no coordinator lists its producer although all transactions are visible to this
// client.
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
	if len(listed) > 0 { // an empty list would describe all transactions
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

// Facts are the results of the lookups about a partition. Unknown numbers are -1, and Notes lists
// the lookups that failed.
type Facts struct {
	Cluster   kafkatool.Cluster // for the commands in the advice
	Topic     string
	Partition int32
	Now       time.Time

	Target      int64
	TargetEpoch int32
	EpochEnd    int64 // the end offset of TargetEpoch in the current leader's log

	Leader      int32
	Leaderless  bool // the metadata shows that the partition has no leader
	LeaderEpoch int32
	Replicas    []int32
	Bounds      wire.Bounds
	Unreachable error // the connection error, if the cluster or the leader did not respond

	Transactions []OpenTransaction
	Notes        []string
}

// OpenTransaction mirrors the root package's type of the same name.
type OpenTransaction struct {
	// These fields come from the partition's leader (DescribeProducers, KIP-664).
	ProducerID       int64
	ProducerEpoch    int16
	CoordinatorEpoch int32
	StartOffset      int64 // the transaction's first offset in this partition
	LastWritten      time.Time

	// These fields come from the coordinator (ListTransactions, DescribeTransactions). If no coordinator
	// reported the transaction, Coordinator is -1 and the others are zero.
	Coordinator     int32 // broker ID
	TransactionalID string
	State           string
	Started         time.Time
	Timeout         time.Duration // transaction.timeout.ms

	// Hanging is set only if it is certain that no coordinator will end the transaction.
	Hanging bool
}
