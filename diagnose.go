package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/kafkatool"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// Diagnose asks the brokers what keeps the partitions of a snapshot topic from
// being read up to their high watermarks: all of them, or those given, in order.
// It changes nothing, needs no group, and may be called at any time, by health
// endpoints and tools; it takes a few requests to each broker, and some seconds
// where brokers do not answer. cl can be any client of the cluster; the
// caller closes it. ACLs: Read on the topic, and Describe on the transactional ids of those
// who write there: what may not be seen is noted as not known. A transaction that no
// coordinator tells of is said to hang only if this client could have seen it alive, for
// which an authorizer must let it Describe the cluster, topic __transaction_state and all
// transactional ids.
//
// The error is about the topic as a whole: it cannot be looked up, or does not
// exist, or has no such partition.
func Diagnose(ctx context.Context, cl *kgo.Client, topic string, partitions ...int32) ([]Diagnosis, error) {
	found, err := describeTopic(ctx, cl, topic)
	if err != nil {
		return nil, fmt.Errorf("persistence: diagnosing topic %s: %w", topic, err)
	}
	if len(partitions) == 0 {
		partitions = slices.Sorted(maps.Keys(found.partitions))
	}
	for _, id := range partitions {
		if _, ok := found.partitions[id]; !ok {
			return nil, fmt.Errorf("persistence: diagnosing topic %s: it has no partition %d, only 0 to %d", topic, id, len(found.partitions)-1)
		}
	}
	diagnoses := make([]Diagnosis, len(partitions))
	var looking sync.WaitGroup
	slots := make(chan struct{}, lookUps)
	for i, id := range partitions {
		slots <- struct{}{}
		looking.Go(func() {
			diagnoses[i] = conclude(lookUp(ctx, cl, topic, id, offsets.NoPosition, wire.NoEpoch))
			<-slots
		})
	}
	looking.Wait()
	if ctx.Err() != nil {
		return nil, fmt.Errorf("persistence: diagnosing topic %s: %w", topic, context.Cause(ctx))
	}
	return diagnoses, nil
}

// lookUps run side by side, so that a broker that does not answer holds up many partitions once.
const lookUps = 32

// lookUp gathers the facts about a partition, for a target that was captured
// under an epoch or for none.
func lookUp(ctx context.Context, cl *kgo.Client, topic string, partition int32, target int64, targetEpoch int32) facts {
	l := looker{cl: cl, list: wire.NewLister(cl), adm: kadm.NewClient(cl), facts: facts{topic: topic, partition: partition, now: time.Now(),
		target: target, targetEpoch: targetEpoch, epochEnd: -1, leader: -1, leaderEpoch: wire.NoEpoch, bounds: wire.NoBounds}}
	l.lookUpLeader(ctx)
	if l.leader < 0 {
		return l.facts
	}
	l.lookUpBounds(ctx)
	l.lookUpEpochEnd(ctx)
	if l.bounds.Stable < max(l.target, l.bounds.End) {
		l.lookUpTransactions(ctx)
		bounded, cancel := context.WithTimeout(ctx, wire.LookTimeout)
		defer cancel()
		if again, err := wire.ReadBounds(bounded, l.list, topic, partition); err == nil {
			l.bounds = again
		}
	}
	return l.facts
}

// looker fills in facts.
type looker struct {
	cl   *kgo.Client
	adm  *kadm.Client
	list wire.Lister
	facts
}

func (l *looker) note(what string, err error) {
	l.notes = append(l.notes, fmt.Sprintf("%s: %v", what, err))
}

func (l *looker) lookUpLeader(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookTimeout)
	defer cancel()
	found, err := describeTopic(ctx, l.cl, l.topic)
	p, ok := found.partitions[l.partition]
	if err == nil && !ok {
		err = kerr.UnknownTopicOrPartition
	}
	if broker := (*kerr.Error)(nil); errors.As(err, &broker) {
		l.note("the partition's leader", err)
		return
	}
	if err != nil {
		l.unreachable = err
		return
	}
	l.cluster = kafkatool.Of(l.cl, found.brokers)
	l.leader, l.leaderEpoch, l.replicas, l.leaderless = p.Leader, p.LeaderEpoch, p.Replicas, p.Leader < 0
}

// described is a topic as one broker sees it.
type described struct {
	partitions map[int32]kmsg.MetadataResponseTopicPartition
	brokers    []kmsg.MetadataResponseBroker
}

// describeTopic asks the brokers one after the other for a topic's partitions: a
// diagnosis is wanted just when one of them hangs.
func describeTopic(ctx context.Context, cl *kgo.Client, topic string) (described, error) {
	r := kmsg.NewPtrMetadataRequest()
	t := kmsg.NewMetadataRequestTopic()
	t.Topic = kmsg.StringPtr(topic)
	r.Topics = append(r.Topics, t)
	err := errors.New("the client has no brokers")
	for _, b := range slices.Concat(cl.DiscoveredBrokers(), cl.SeedBrokers()) {
		bounded, cancel := context.WithTimeout(ctx, wire.LookTimeout/3)
		resp, asked := r.RequestWith(bounded, b)
		cancel()
		if asked != nil {
			err = fmt.Errorf("no broker answers: %w", asked)
			continue
		}
		found := described{make(map[int32]kmsg.MetadataResponseTopicPartition), resp.Brokers}
		for _, t := range resp.Topics {
			if err := kerr.ErrorForCode(t.ErrorCode); err != nil {
				return described{}, err
			}
			for _, p := range t.Partitions {
				found.partitions[p.Partition] = p
			}
		}
		return found, nil
	}
	return described{}, err
}

func (l *looker) lookUpBounds(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookTimeout)
	defer cancel()
	var err error
	if l.bounds, err = wire.ReadBounds(ctx, l.list, l.topic, l.partition); err == nil {
		return
	}
	if broker := (*kerr.Error)(nil); errors.As(err, &broker) {
		l.note("the log's bounds", err)
		return
	}
	l.unreachable = err
}

// lookUpEpochEnd asks where the epoch ended that the target was captured under.
// An end below the target means that another leader's log has gone on without
// what was there, even if it is longer by now.
func (l *looker) lookUpEpochEnd(ctx context.Context) {
	if l.targetEpoch < 0 || l.leaderEpoch <= l.targetEpoch {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, wire.LookTimeout)
	defer cancel()
	end, err := wire.EpochEnd(ctx, l.cl, l.leader, l.topic, l.partition, l.targetEpoch)
	if err != nil {
		l.note(fmt.Sprintf("where leader epoch %d ended", l.targetEpoch), err)
		return
	}
	l.epochEnd = end
}

// lookUpTransactions asks the leader for the transactions that are open on the
// partition, and the coordinators for what they know of them.
func (l *looker) lookUpTransactions(ctx context.Context) {
	open, err := l.openTransactions(ctx)
	if err != nil {
		l.note("the transactions open on the partition", err)
		return
	}
	l.transactions = open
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
	l.transactions = slices.DeleteFunc(open, func(t OpenTransaction) bool {
		return !slices.ContainsFunc(again, func(a OpenTransaction) bool {
			return a.ProducerID == t.ProducerID && a.StartOffset == t.StartOffset
		})
	})
}

func (l *looker) openTransactions(ctx context.Context) ([]OpenTransaction, error) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookTimeout)
	defer cancel()
	set := make(kadm.TopicsSet)
	set.Add(l.topic, l.partition)
	described, err := l.adm.DescribeProducers(ctx, set)
	if err != nil {
		return nil, err
	}
	p, ok := described[l.topic].Partitions[l.partition]
	if !ok {
		return nil, errors.New("the broker's answer to DescribeProducers leaves the partition out")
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
	ctx, cancel := context.WithTimeout(ctx, 2*wire.LookTimeout)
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
			l.note("the transactional ids of the open transactions", err)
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
				l.note(fmt.Sprintf("the state of transactional id %s", entry.TxnID), d.Err)
			}
			continue
		}
		t.Coordinator, t.State, t.Timeout = d.Coordinator, d.State, time.Duration(d.TimeoutMillis)*time.Millisecond
		if d.StartTimestamp > 0 {
			t.Started = time.UnixMilli(d.StartTimestamp)
		}
		t.Hanging = !d.Topics.Lookup(l.topic, l.partition) || !slices.Contains(underWay, d.State)
		hanging = hanging || t.Hanging
	}
	return hanging
}

// inspectionInterval is how often a member looks for transactions that stay open.
const inspectionInterval = 2 * time.Second

// inspectionLoop completes or reports the transactions that block this member's partitions. It
// returns when ctx ends.
func (m *Module) inspectionLoop(ctx context.Context) {
	var pending []*Partition
	wait.Every(ctx, inspectionInterval, func() {
		starting := slices.DeleteFunc(m.assigned.handles(), func(p *Partition) bool { return !p.isStarting() })
		m.producers.Guard.Watch(m.producers.snapshotPartitions(starting)...)
		before := pending
		if pending = withPendingOffset(ctx, starting); len(pending) > 0 {
			m.producers.Guard.WatchOffsets(ctx)
		}
		m.producers.Guard.Inspect(ctx)
		m.reportPendingOffsets(ctx, withPendingOffset(ctx, before))
	})
}

// isStarting reports whether the partition is in its takeover or recovery.
func (p *Partition) isStarting() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.reason == nil && !p.mu.polled
}

// withPendingOffset selects the partitions whose takeover waits for a stable offset.
func withPendingOffset(ctx context.Context, partitions []*Partition) []*Partition {
	ctx, cancel := context.WithTimeout(ctx, wire.LookTimeout)
	defer cancel()
	pending := make([]*Partition, len(partitions))
	var lookups sync.WaitGroup
	for i, p := range partitions {
		lookups.Go(func() {
			if !p.served() && slices.ContainsFunc(p.inputs, func(in *inputPartition) bool {
				_, err := in.topic.committed.Get(ctx, p.id)
				return errors.Is(err, kerr.UnstableOffsetCommit)
			}) {
				pending[i] = p
			}
		})
	}
	lookups.Wait()
	return slices.DeleteFunc(pending, func(p *Partition) bool { return p == nil })
}

// reportPendingOffsets publishes why takeovers wait, and logs each new reason.
func (m *Module) reportPendingOffsets(ctx context.Context, waiting []*Partition) {
	if len(waiting) == 0 {
		m.producers.pendingOffsets.Store(nil)
		return
	}
	err := hanging.Finder{Client: m.reader, Prefix: m.cfg.prefix}.ExplainPending(ctx, m.cfg.user.Group, inspectionInterval)
	reasons := make(map[*Partition]error)
	for _, p := range waiting {
		if logged := p.pendingOffset(); logged == nil || logged.Error() != err.Error() {
			p.log.Warn("the takeover is waiting for a stable offset", "error", err)
		}
		reasons[p] = err
	}
	m.producers.pendingOffsets.Store(&reasons)
}

func (p *Partition) pendingOffset() error {
	if reasons := p.m.producers.pendingOffsets.Load(); reasons != nil && !p.served() {
		return (*reasons)[p]
	}
	return nil
}

// blockingTransaction describes the transaction that holds up the partition, or returns nil. It
// sends no request. The caller must not hold p.mu.
func (p *Partition) blockingTransaction() error {
	return cmp.Or(p.m.producers.Guard.Err(p.id), p.pendingOffset())
}
