package persistence

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/copartition"
	"github.com/kafkafence/persistence/internal/group"
	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/memwatch"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// Handler is one ownership of one partition. It is called when the partition
// has been taken over, in a goroutine of its own, and must return when the
// partition is given up: when Poll returns ErrRevoked or Partition.Revoked is
// closed (flush first, writes still work), or when ctx ends (the partition is
// lost, or there is no time left). ctx is the one to give to Recover, Poll and
// the writes.
//
// An error that is not about giving up (ErrRevoked, ErrLost, ErrFenced,
// ErrClosed, ctx's own) ends Run, save one of RefusePartition. So does returning
// nil while the partition is still owned, and runtime.Goexit, as by FailNow of a test.
type Handler func(ctx context.Context, p *Partition) error

// RefusePartition wraps why a handler leaves its partition alone. Returned from a Handler, only
// this partition is refused, and Run goes on with the others: Health shows it as StageRefused with the
// error, and the log names it. Its input is not fetched, and its committed offset stays. It is
// for a state that this release cannot read, as when a newer one has written it during a
// rolling deploy; so refuse before anything is written or advanced.
//
// This member does not try the partition again by itself, since a state does not change
// while nobody owns it. It takes it over anew when the group assigns it anew, here after it was
// elsewhere or in a rebalance that gives all partitions up first, and the next process does. A
// handler whose partition is being given up anyway may return it too.
func RefusePartition(why error) error {
	if why == nil {
		why = errors.New("no reason given")
	}
	return &partitionRefusal{why}
}

// partitionRefusal is a handler's own decision.
type partitionRefusal struct{ why error }

func (e *partitionRefusal) Error() string {
	return fmt.Sprintf("refused by the handler: %v", e.why)
}

func (e *partitionRefusal) Unwrap() error { return e.why }

// Module is one member of a consumer group that keeps its state in a compacted
// topic. Its methods are safe for concurrent use.
type Module struct {
	cfg        config
	topics     *topics.Set
	placement  *Placement
	group      *group.Member
	assigned   *group.Assignments[*Partition]
	here       consumer.Copartitions
	poller     *consumer.Poller
	producers  *producer.Factory
	shared     *commit.SharedCommitter
	reader     *kgo.Client // everything else but consuming and producing
	readers    *restore.Pool
	recoveries *restore.Slots
	release    context.CancelFunc // the clients that are held for the first partitions

	pendingOffsets atomic.Pointer[map[*Partition]error] // why takeovers wait for a stable offset

	mu struct {
		sync.Mutex
		handler Handler // nil: Run was not called
		failed  error   // what Run ends with
	}
	handlers sync.WaitGroup // added to as long as partitions are assigned
	running  sync.Map       // of *Partition: those whose handler has not returned
	failure  chan error     // the first error that ends Run
	stop     chan struct{}  // closed by Close
	stopOnce sync.Once
	stopCtx  atomic.Pointer[context.Context] // Close's, bounding the shutdown
	ending   context.Context                 // ends when Run begins to end
	end      context.CancelFunc              // ends it
	ended    chan struct{}                   // closed when it has ended
	flushErr error                           // what Run could not flush; read after ended
}

// New checks the configuration, all of it, and makes a Module. It does not talk
// to Kafka; Run does. Close must be called in the end, whether Run was or not.
func New(opts ...Option) (*Module, error) {
	cfg, err := newConfig(opts)
	if err != nil {
		return nil, err
	}
	m := &Module{
		cfg:        cfg,
		assigned:   group.NewAssignments[*Partition](),
		recoveries: restore.NewSlots(cfg.recoveries),
		failure:    make(chan error, 1),
		stop:       make(chan struct{}),
		ended:      make(chan struct{}),
	}
	if err = kgo.ValidateOpts(m.cfg.producerOptions(2)...); err != nil {
		return nil, fmt.Errorf("persistence: invalid configuration:\nKafka, for the producers: %w", err)
	}
	newReader := func() (*kgo.Client, error) { return kgo.NewClient(m.cfg.readerOptions()...) }
	if m.reader, err = newReader(); err != nil {
		return nil, fmt.Errorf("persistence: invalid configuration:\nKafka: %w", err)
	}
	m.ending, m.end = context.WithCancel(m.reader.Context())
	m.poller = m.newPoller()
	m.group = group.NewMember(group.Config{User: cfg.user, TxnTimeout: cfg.txnTimeout, StallTimeout: cfg.stallTimeout, RevokeTimeout: cfg.revokeTimeout,
		Logger: cfg.logger, KnowsAssignment: m.assigned.Knows}, m.reader)
	if err = m.group.Open(m.consumerOptions()); err != nil {
		m.reader.Close()
		return nil, fmt.Errorf("persistence: invalid configuration:\nKafka: %w", err)
	}
	m.readers = restore.NewPool(m.reader, newReader)
	m.topics = topics.NewSet(m.cfg.topics(), m.group.Client, m.reader)
	m.placement = newPlacement(&m.cfg, m.topics)
	m.warnIfUnreachable()
	m.poller.Client = m.group.Client
	m.producers = newProducers(&m.cfg, m.topics)
	m.shared = m.newShared()
	return m, nil
}

// Client returns the consumer's client, for look-ups and metrics. It joins the
// group when Run has checked the cluster. Polling it, seeking, or committing
// with it takes records and offsets from under the library.
func (m *Module) Client() *kgo.Client { return m.group.Client }

// Partition returns the current handle of a partition, for code outside its
// handler. The error is ErrNotOwned if this member does not own it or has not
// finished taking it over, or says why it was refused.
func (m *Module) Partition(id int32) (*Partition, error) {
	p, refused := m.assigned.Find(id)
	if refused != nil {
		return nil, refused
	}
	if p == nil || !p.isOwned() || p.rebuilding.Load() {
		return nil, fmt.Errorf("persistence: %s: %w", m.topics.Primary().PartitionName(id), ErrNotOwned)
	}
	return p, nil
}

// Run checks the cluster, joins the group, and calls the handler for each
// partition that is assigned to this member, until ctx ends, a handler fails,
// or Close is called. Then it gives all partitions up as if they were revoked
// (no new records, flush, commit), leaves the group, and returns: nil after ctx
// or Close, else what went wrong, and an *UnflushedError if there was not
// enough time to flush. It can be called once.
//
// Handlers have RevokeTimeout to flush; one that has not returned after twice
// that is named in the error and left behind.
func (m *Module) Run(ctx context.Context, handler Handler) error {
	if handler == nil {
		return errors.New("persistence: Run: a handler is required")
	}
	m.mu.Lock()
	if m.mu.handler != nil || m.assigned.HasEnded() {
		m.mu.Unlock()
		return errors.New("persistence: Run can be called once, and not after Close; create a new Module")
	}
	m.mu.handler = handler
	m.mu.Unlock()
	defer close(m.ended)

	ctx, end := context.WithCancel(ctx)
	defer end()
	defer context.AfterFunc(m.cfg.user.Context, end)()

	work, cancel := context.WithCancel(context.Background())
	defer cancel()
	setup, cancelSetup := context.WithCancel(ctx)
	defer cancelSetup()
	go func() {
		select {
		case <-m.stop:
			cancelSetup()
		case <-setup.Done():
		}
	}()
	if m.cfg.chosen != "" {
		m.cfg.logger.Warn("mismatch choices are set in the environment; remove the variable after this start", mismatchVariable, m.cfg.chosen)
	}
	if err := m.topics.Preflight(setup, m.producers.TransactionVersion); err != nil {
		if setup.Err() != nil {
			return nil
		}
		m.failed(err)
		return err
	}

	var loops sync.WaitGroup
	loops.Go(func() { m.poller.Run(work) })
	loops.Go(func() { m.poller.WakeFetchers(work) })
	loops.Go(func() { m.commitLoop(work) })
	loops.Go(func() { m.watchLoop(work) })
	loops.Go(func() { memwatch.Run(work, m.cfg.logger) })
	loops.Go(func() { m.shared.Run(work) })
	loops.Go(func() { m.outageLoop(work) })
	loops.Go(func() { m.inspectionLoop(work) })
	var held context.Context
	held, m.release = context.WithCancel(work)
	loops.Go(func() { m.hold(held) })
	m.group.Client.AddConsumeTopics(m.cfg.user.Topics...)

	var failure error
	select {
	case <-ctx.Done():
	case <-m.stop:
	case failure = <-m.failure:
		m.failed(failure)
		m.cfg.logger.Error("fatal error; shutting down", "topic", m.topics.Primary().Name, "error", failure)
	}
	err := m.shutDown()
	cancel()
	loops.Wait()
	select {
	case late := <-m.failure:
		m.cfg.logger.Error("error during shutdown", "topic", m.topics.Primary().Name, "error", late)
	default:
	}
	return errors.Join(failure, err)
}

// hold has the producers' clients connected before partitions are assigned, if most of them will be needed at once.
func (m *Module) hold(ctx context.Context) {
	partitions, _ := m.topics.Partitions()
	if producer.NeedsMostClients(partitions, 0) && producer.NeedsMostClients(partitions, m.group.Size(ctx)) { // few need no question
		m.producers.Preconnect(ctx, partitions)
	}
}

// commitLoop has offsets committed that no write carries.
func (m *Module) commitLoop(ctx context.Context) {
	wait.Every(ctx, m.cfg.commitInterval, func() {
		for _, p := range m.assigned.Handles() {
			if p.isOwned() {
				p.commit.CommitSoon()
			}
		}
	})
}

// shutDown gives everything up and leaves the group.
func (m *Module) shutDown() error {
	all := m.assigned.End()
	m.end()

	bound, cancel := m.shutdownContext()
	defer cancel()
	var flushErr error
	if cut := m.giveUp(bound, all, ErrClosed); len(cut) > 0 {
		slices.SortFunc(cut, func(a, b Unflushed) int { return int(a.Partition - b.Partition) })
		flushErr = &UnflushedError{Partitions: cut, Err: context.Cause(bound)}
	}

	if err := m.group.Leave(); err != nil {
		m.cfg.logger.Warn("leaving the group failed; the coordinator will remove this member after the session timeout",
			"group", m.cfg.user.Group, "error", err)
	}
	m.flushErr = flushErr
	return errors.Join(flushErr, m.awaitHandlers())
}

// shutdownContext bounds the flush by RevokeTimeout and by Close's context,
// which may come later.
func (m *Module) shutdownContext() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), m.cfg.revokeTimeout, fmt.Errorf("RevokeTimeout of %v expired", m.cfg.revokeTimeout))
	ctx, cut := context.WithCancelCause(ctx)
	go func() {
		select {
		case <-m.stop:
		case <-ctx.Done():
			return
		}
		closing := *m.stopCtx.Load()
		select {
		case <-closing.Done():
			cut(context.Cause(closing))
		case <-ctx.Done():
		}
	}()
	return ctx, func() {
		cut(nil)
		cancel()
	}
}

// awaitHandlers waits for handlers that were told to return.
func (m *Module) awaitHandlers() error {
	done := make(chan struct{})
	go func() {
		m.handlers.Wait()
		close(done)
	}()
	t := time.NewTimer(m.cfg.revokeTimeout)
	defer t.Stop()
	select {
	case <-done:
		return nil
	case <-t.C:
	}
	var stuck []int32
	m.running.Range(func(p, _ any) bool {
		stuck = append(stuck, p.(*Partition).id)
		return true
	})
	if len(stuck) == 0 {
		return nil
	}
	slices.Sort(stuck)
	return fmt.Errorf("persistence: the handlers of partitions %v of %s did not return during shutdown; their context is canceled and their writes will fail", stuck, m.topics.Primary().Name)
}

// Close ends Run as if its ctx had ended, waits for it, and closes all clients.
// It blocks until then. If ctx ends first, the flush is cut short. An
// *UnflushedError lists what was not flushed, if anything. A group that waits for
// another member, which may have died, is not waited for; where no broker answers, the
// last request is given up after RevokeTimeout, or when ctx ends. Close may be called more
// than once, but not by a handler, for which it would wait.
func (m *Module) Close(ctx context.Context) error {
	m.stopCtx.CompareAndSwap(nil, &ctx)
	m.stopOnce.Do(func() { close(m.stop) })
	m.assigned.End() // first: Run asks with the lock
	m.mu.Lock()
	running := m.mu.handler != nil
	m.mu.Unlock()
	if running {
		<-m.ended
	}
	m.group.Close(ctx, m.readers.Close)
	if running && m.flushErr != nil {
		return m.flushErr
	}
	return nil
}

// fail ends Run with an error; the first one counts.
func (m *Module) fail(err error) {
	select {
	case m.failure <- err:
	default:
		m.cfg.logger.Error("additional error during shutdown", "topic", m.topics.Primary().Name, "error", err)
	}
}

// failed notes for Health what Run ends with.
func (m *Module) failed(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.failed = err
}

// What the clients are made with.

// consumerOptions are those of the client that is the group's member. It joins
// only when the input topic is added.
func (m *Module) consumerOptions() []kgo.Opt {
	return slices.Concat(m.cfg.kafka, []kgo.Opt{
		kgo.FetchMaxWait(m.cfg.fetchMaxWait()),
		kgo.ConsumeTopics(),
		kgo.DisableAutoCommit(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		// They tell how far the input was read; no handler is given one.
		kgo.KeepControlRecords(),
		// What kgo tries again by itself may last: see inputerror.go.
		kgo.KeepRetryableFetchErrors(),
		// Missing offsets are resolved at takeover; AtStart only marks them.
		kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.OnPartitionsAssigned(m.onAssigned),
		kgo.OnPartitionsRevoked(m.onRevoked),
		kgo.OnPartitionsLost(m.onLost),
		kgo.AdjustFetchOffsetsFn(m.onOffsetsFetched),
		kgo.WithHooks(m.poller),
	}, m.cfg.balancers(func() { go m.group.Client.ForceRebalance() }))
}

// fetchMaxWait caps the user's value when there are several inputs. A partition that starts or resumes is missing from
// the fetches in flight, and the events of the other inputs wait until those have returned.
func (c *config) fetchMaxWait() time.Duration {
	if len(c.user.Topics) < 2 || c.mergeWait == 0 {
		return c.user.FetchMaxWait
	}
	return min(c.user.FetchMaxWait, max(20*time.Millisecond, c.mergeWait/2))
}

// balancers are those that members agree on. The one of our own keeps the same partitions of several inputs together. It
// is offered with one input too, so that another can be added in an ordinary rolling deploy.
func (c *config) balancers(rebalance func()) []kgo.Opt {
	u := &c.user
	several := len(u.Topics) > 1
	switch {
	case len(u.Balancers) > 0 && !u.BalanceRacks && !u.ServerSide:
		return []kgo.Opt{kgo.Balancers(copartition.AlignRange(u.GroupBalancers)...)}
	case len(u.Balancers) > 0 || u.BalanceRacks:
		return nil
	case u.ServerSide && several:
		return []kgo.Opt{kgo.Balancers(kgo.RangeBalancer())} // which brokers do in their way, together
	case u.ServerSide:
		return nil
	}
	own := copartition.New(rebalance)
	own.Unassigned = func(topic string, partitions []int32) {
		c.logger.Warn("partitions of an input are not consumed, because members of the group have different, overlapping inputs; finish the deploy, or give each service its own group",
			"group", u.Group, "topic", topic, "partitions", partitions)
	}
	return []kgo.Opt{kgo.Balancers(own, kgo.CooperativeStickyBalancer())}
}

// plainOptions are those of a client that consumes nothing. A group without
// topics is never joined.
func (c *config) plainOptions() []kgo.Opt {
	return slices.Concat(c.others, []kgo.Opt{
		kgo.ConsumeTopics(),
		kgo.OnPartitionsAssigned(nil),
		kgo.OnPartitionsRevoked(nil),
		kgo.OnPartitionsLost(nil),
		kgo.DisableAutoCommit(),
		kgo.DisableClientMetrics(),
		// Run asks the brokers for these. Some requests are of older versions on purpose: those of
		// transactions, and fetches that a leader must not send elsewhere.
		kgo.MinVersions(nil),
		// One compressor serves all partitions. Each client orders its codecs in
		// place, so each gets its own.
		kgo.WithCompressor(c.user.Compressor),
		kgo.ProducerBatchCompression(slices.Clone(c.user.Codecs)...),
	})
}

// readerOptions are those of the client for everything else but producing.
func (c *config) readerOptions() []kgo.Opt {
	return append(c.plainOptions(),
		// For so long kgo takes a topic's leaders from what it saw, unless one of them
		// refuses. A takeover of many partitions asks for them thousands of times,
		// and each answer has all partitions.
		kgo.MetadataMinAge(min(time.Second, c.user.MetadataMinAge)))
}

// producerOptions are those of the clients that partitions' producers share. The cluster's
// transaction.version says what they speak.
func (c *config) producerOptions(transactionVersion int16) []kgo.Opt {
	return append(c.plainOptions(), kgo.MaxVersions(wire.PinVersions(c.user.MaxVersions, transactionVersion)))
}

func (c *config) topics() *topics.Config {
	return &topics.Config{User: c.user, SnapshotTopic: c.snapshotTopic, Stateless: c.stateless, Create: c.create, Replication: c.replication,
		TopicConfigs: c.topicConfigs, StallTimeout: c.stallTimeout, TxnTimeout: c.txnTimeout, Logger: c.logger, NewReader: newReading}
}

// newPoller returns a poller without a client, because the client needs it as a hook.
func (m *Module) newPoller() *consumer.Poller {
	return &consumer.Poller{Group: m.cfg.user.Group, Log: m.cfg.logger, Fail: m.fail,
		Find: func(id int32) (*consumer.Inputs, error) {
			p, refused := m.assigned.Find(id)
			if p == nil {
				return nil, refused
			}
			return p.inputs, nil
		},
		All: func() (all []*consumer.Inputs) {
			for _, p := range m.assigned.Handles() {
				all = append(all, p.inputs)
			}
			return all
		},
	}
}

func newProducers(cfg *config, set *topics.Set) *producer.Factory {
	u := &cfg.user
	return &producer.Factory{Prefix: cfg.prefix, MaxVersions: u.MaxVersions, TransactionVersion: wire.NewTransactionVersion(set.Reader), Fencer: wire.NewFencer(set.Reader), Clients: &producer.Clients{Config: producer.Config{
		Options:               cfg.producerOptions,
		Topics:                wire.NewTopics(set.Reader, u.MetadataMaxAge, u.Rack),
		Guard:                 hanging.NewGuard(hanging.Finder{Client: set.Reader, Prefix: cfg.prefix}, u.Group, cfg.logger),
		Snapshots:             func() wire.Topic { return set.Snapshot },
		TransactionTimeout:    cfg.txnTimeout,
		SharedTimeout:         commit.SharedTimeout,
		SlowLeaderTimeout:     commit.SlowLeaderTimeout,
		RecordPartitioner:     producer.SnapshotPartitioner{Topic: cfg.snapshotTopic, Other: u.Partitioner},
		Compressor:            u.Compressor,
		ProducerBatchMaxBytes: set.Limits.Batch,
		ProduceRequestTimeout: u.ProduceTimeout,
		UnknownTopicRetries:   u.UnknownRetries,
		Hooks:                 u.Hooks,
	}}}
}
