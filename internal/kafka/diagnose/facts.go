package diagnose

import (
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

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Collect gathers the facts about a partition. target is the offset that a reader must reach, and
// targetEpoch the leader epoch in which it was captured; either may be -1. The log's bounds are read
// again at the end, so that a transaction that has ended meanwhile is not reported as open.
func Collect(ctx context.Context, cl *kgo.Client, topic string, partition int32, target int64, targetEpoch int32) Facts {
	c := factCollector{
		cl: cl, list: wire.NewLister(cl), adm: kadm.NewClient(cl), Topic: topic, Partition: partition, Now: time.Now(),
		Target: target, TargetEpoch: targetEpoch, EpochEnd: -1, Leader: -1, LeaderEpoch: wire.NoEpoch, Bounds: wire.NoBounds, Throttling: wire.ThrottlingOf(cl).Finding(),
	}
	c.lookUpLeader(ctx)
	if c.Leader < 0 {
		return c.Facts
	}
	c.lookUpBounds(ctx)
	c.lookUpEpochEnd(ctx)
	if c.Bounds.Stable < max(c.Target, c.Bounds.End) {
		c.lookUpTransactions(ctx)
		reqCtx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
		defer cancel()
		if current, err := wire.ReadBounds(reqCtx, c.list, topic, partition); err == nil {
			c.Bounds = current
		}
	}
	return c.Facts
}

// DescribeTransaction describes the transaction that is open in a partition from an offset on, as far as the brokers tell.
func DescribeTransaction(ctx context.Context, cl *kgo.Client, topic string, partition int32, offset int64) string {
	facts := Collect(ctx, cl, topic, partition, -1, wire.NoEpoch)
	for _, t := range facts.Transactions {
		if t.StartOffset == offset {
			return t.describe(facts.Now)
		}
	}
	return fmt.Sprintf("open since offset %d", offset)
}

// maxConcurrentDiagnoses limits how many partitions CollectTopic examines at a time. Concurrency lets
// the timeouts of an unresponsive broker overlap.
const maxConcurrentDiagnoses = 32

// Topic returns a Diagnosis of each given partition of a topic, or else of all, with the high watermark as the target. It fails
// only if the topic cannot be looked up, a partition does not exist, or ctx ends.
func Topic(ctx context.Context, cl *kgo.Client, topic string, partitions ...int32) (all []Diagnosis, err error) {
	defer func() {
		if err != nil {
			all, err = nil, fmt.Errorf("diagnosing topic %s: %w", topic, err)
		}
	}()

	metadata, err := DescribeTopic(ctx, cl, topic)
	if err != nil {
		return nil, err
	}
	if len(partitions) == 0 {
		partitions = slices.Sorted(maps.Keys(metadata.Partitions))
	}
	for _, id := range partitions {
		if _, ok := metadata.Partitions[id]; !ok {
			return nil, fmt.Errorf("it has no partition %d, only 0 to %d", id, len(metadata.Partitions)-1)
		}
	}
	all = make([]Diagnosis, len(partitions))
	var wg sync.WaitGroup
	slots := make(chan struct{}, maxConcurrentDiagnoses)
	for i, id := range partitions {
		slots <- struct{}{}
		wg.Go(func() {
			all[i] = Explain(Collect(ctx, cl, topic, id, -1, wire.NoEpoch))
			<-slots
		})
	}
	wg.Wait()
	return all, context.Cause(ctx)
}

type factCollector struct {
	cl   *kgo.Client
	adm  *kadm.Client
	list wire.Lister
	Facts
}

func (c *factCollector) addNote(subject string, err error) {
	c.Notes = append(c.Notes, fmt.Sprintf("%s: %v", subject, err))
}

func (c *factCollector) lookUpLeader(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	found, err := DescribeTopic(ctx, c.cl, c.Topic)
	p, ok := found.Partitions[c.Partition]
	if err == nil && !ok {
		err = kerr.UnknownTopicOrPartition
	}
	if brokerErr := (*kerr.Error)(nil); errors.As(err, &brokerErr) {
		c.addNote("the partition's leader", err)
		return
	}
	if err != nil {
		c.Unreachable = err
		return
	}
	c.Cluster = kafkaopts.NewCluster(c.cl, found.brokers)
	c.Leader, c.LeaderEpoch, c.Replicas, c.Leaderless = p.Leader, p.LeaderEpoch, p.Replicas, p.Leader < 0
}

// TopicMetadata is one broker's view of a topic.
type TopicMetadata struct {
	Partitions map[int32]kmsg.MetadataResponseTopicPartition
	brokers    []kmsg.MetadataResponseBroker
}

// DescribeTopic fetches a topic's metadata. It tries each broker in turn with a short timeout,
// because a diagnosis is often needed while a broker is unresponsive.
func DescribeTopic(ctx context.Context, cl *kgo.Client, topic string) (TopicMetadata, error) {
	r := wire.MetadataRequest(topic)
	err := errors.New("the client has no brokers")
	for _, b := range slices.Concat(cl.DiscoveredBrokers(), cl.SeedBrokers()) {
		reqCtx, cancel := context.WithTimeout(ctx, wire.LookupTimeout/3)
		resp, reqErr := r.RequestWith(reqCtx, b)
		cancel()
		if reqErr != nil {
			err = fmt.Errorf("no broker is reachable: %w", reqErr)
			continue
		}
		found := TopicMetadata{make(map[int32]kmsg.MetadataResponseTopicPartition), resp.Brokers}
		for _, t := range resp.Topics {
			if err := kerr.ErrorForCode(t.ErrorCode); err != nil {
				return TopicMetadata{}, err
			}
			for _, p := range t.Partitions {
				found.Partitions[p.Partition] = p
			}
		}
		return found, nil
	}
	return TopicMetadata{}, err
}

// lookUpBounds asks the broker that the diagnosis names as the leader. kgo would choose the broker from its own
// metadata, and Unreachable could then be the error of another one.
func (c *factCollector) lookUpBounds(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()

	var err error
	c.Bounds, err = wire.ReadBounds(ctx, wire.BrokerLister(c.cl, c.Leader), c.Topic, c.Partition)
	if err == nil {
		return
	}
	brokerErr, responded := errors.AsType[*kerr.Error](err)
	if !responded {
		c.Unreachable = err
		return
	}

	if !errdefs.IsRejection(err) { // the leadership may be changing, which kgo follows
		c.Bounds, err = wire.ReadBounds(ctx, c.list, c.Topic, c.Partition)
	}
	if err != nil {
		c.addNote("the log's bounds", brokerErr)
	}
}

// lookUpEpochEnd looks up the end offset of TargetEpoch after a leader change. An end below the
// target means that the log was truncated, even if it has grown past the target since.
func (c *factCollector) lookUpEpochEnd(ctx context.Context) {
	if c.TargetEpoch < 0 || c.LeaderEpoch <= c.TargetEpoch {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	end, err := wire.EpochEnd(ctx, c.cl, c.Leader, c.Topic, c.Partition, c.TargetEpoch)
	if err != nil {
		c.addNote(fmt.Sprintf("where leader epoch %d ended", c.TargetEpoch), err)
		return
	}
	c.EpochEnd = end
}

// lookUpTransactions lists the partition's open transactions on its leader, and adds their state
// from the coordinators.
func (c *factCollector) lookUpTransactions(ctx context.Context) {
	open, err := c.openTransactions(ctx)
	if err != nil {
		c.addNote("the transactions open on the partition", err)
		return
	}
	c.Transactions = open
	if len(open) == 0 {
		return
	}
	if !c.queryCoordinators(ctx, open) {
		return
	}
	// A transaction that ended between the two lookups appears to hang, so list them again.
	current, err := c.openTransactions(ctx)
	if err != nil {
		c.addNote("whether the transactions are still open", err)
		for i := range open {
			open[i].Hanging = false
		}
		return
	}
	c.Transactions = slices.DeleteFunc(open, func(t OpenTransaction) bool {
		return !slices.ContainsFunc(current, func(a OpenTransaction) bool {
			return a.ProducerID == t.ProducerID && a.StartOffset == t.StartOffset
		})
	})
}

func (c *factCollector) openTransactions(ctx context.Context) ([]OpenTransaction, error) {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	set := make(kadm.TopicsSet)
	set.Add(c.Topic, c.Partition)
	described, err := c.adm.DescribeProducers(ctx, set)
	if err != nil {
		return nil, err
	}
	p, ok := described[c.Topic].Partitions[c.Partition]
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

// queryCoordinators fills in the coordinator fields of open, and reports whether any transaction is hanging.
func (c *factCollector) queryCoordinators(ctx context.Context, open []OpenTransaction) (anyHanging bool) {
	ctx, cancel := context.WithTimeout(ctx, 2*wire.LookupTimeout)
	defer cancel()

	// The leader knows only producer IDs, and a description needs the transactional ID. So the list comes first.
	before, beforeErr := c.coordinators(ctx)
	var producers []int64
	for _, t := range open {
		producers = append(producers, t.ProducerID)
	}
	listed, listErr := c.adm.ListTransactions(ctx, producers, nil)
	described := c.describeListed(ctx, listed)

	byProducer := make(map[int64]kadm.ListedTransaction, len(listed))
	for _, t := range listed {
		byProducer[t.ProducerID] = t
	}

	// ACLs and a moving coordinator hide transactions without an error. So a missing producer proves something only if the list is complete.
	incomplete := errors.Join(beforeErr, listErr)
	anyUnlisted := slices.ContainsFunc(producers, func(id int64) bool { return byProducer[id].TxnID == "" })
	if anyUnlisted && incomplete == nil {
		incomplete = c.checkVisibility(ctx, before)
	}
	if anyUnlisted && incomplete != nil {
		c.addNote("the transactional IDs of the open transactions", incomplete)
	}

	for i := range open {
		t := &open[i]
		if entry, isListed := byProducer[t.ProducerID]; isListed {
			c.fillFromCoordinator(t, entry, described)
		} else {
			t.Hanging = incomplete == nil && hangs(t.ProducerID, Partition{c.Topic, c.Partition}, noTransaction)
		}
		anyHanging = anyHanging || t.Hanging
	}
	return anyHanging
}

// describeListed returns the descriptions that it can get, and notes a failure.
func (c *factCollector) describeListed(ctx context.Context, listed kadm.ListedTransactions) kadm.DescribedTransactions {
	if len(listed) == 0 { // an empty list would describe all transactions
		return nil
	}

	described, err := c.adm.DescribeTransactions(ctx, listed.TransactionalIDs()...)
	if err != nil {
		c.addNote("the states of the open transactions", err)
	}
	return described
}

// fillFromCoordinator sets the coordinator fields of a transaction whose producer is listed.
func (c *factCollector) fillFromCoordinator(t *OpenTransaction, entry kadm.ListedTransaction, described kadm.DescribedTransactions) {
	t.TransactionalID = entry.TxnID
	t.Coordinator = entry.Coordinator
	t.State = entry.State

	// Only the description has the transaction's partitions, so nothing is called hanging without it.
	d, isDescribed := described[entry.TxnID]
	if !isDescribed {
		return
	}
	if d.Err != nil {
		c.addNote(fmt.Sprintf("the state of transactional ID %s", entry.TxnID), d.Err)
		return
	}

	t.Coordinator = d.Coordinator // the description is newer than the list
	t.State = d.State
	t.Timeout = time.Duration(d.TimeoutMillis) * time.Millisecond
	if d.StartTimestamp > 0 {
		t.Started = time.UnixMilli(d.StartTimestamp)
	}
	t.Hanging = hangs(t.ProducerID, Partition{c.Topic, c.Partition}, d)
}

// Facts are the results of the lookups about a partition. Unknown numbers are -1, and Notes lists
// the lookups that failed.
type Facts struct {
	Cluster   kafkaopts.Cluster // for the commands in the advice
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
	Unreachable error  // the connection error, if the cluster or the leader did not respond
	Throttling  string // see wire.Throttling.Finding

	Transactions []OpenTransaction
	Notes        []string
}
