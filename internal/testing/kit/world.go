// Package kit provides fixtures for tests against kfake or a real Kafka cluster. [Env] holds one
// test's topics and consumer group, [Member] runs a module and exposes its ownerships, [Network]
// injects faults into Kafka requests, and [Foreign] is an unrelated transactional producer.
//
// Every Env has unique names, so tests can share a cluster. Helpers that return no error fail the
// test instead. The public package persistencetest imports kit, so kit's dependencies are linked
// into users' tests.
package kit

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/wire"
)

// Backend describes how to connect to a test cluster and which features it has.
type Backend struct {
	Brokers []string
	// Opts are the client options needed to connect, apart from the seed brokers.
	Opts []kgo.Opt
	// Dial opens the underlying connections of a Network. If nil, net.Dialer is used.
	Dial func(ctx context.Context, network, host string) (net.Conn, error)
	// TransactionVersion is the cluster's transaction.version feature level.
	TransactionVersion int
	// Cleaner is true if the cluster compacts topics in the background according to their configs.
	Cleaner bool
	// BothProtocols is true if a group can have classic and KIP-848 members at the same time.
	BothProtocols bool
}

// LowerTransactionVersion downgrades the transaction.version feature of an in-process cluster.
func (b Backend) LowerTransactionVersion(t testing.TB, to int) {
	t.Helper()
	cl, err := kgo.NewClient(append([]kgo.Opt{kgo.SeedBrokers(b.Brokers...)}, b.Opts...)...)
	require.NoError(t, err)
	defer cl.Close()
	r := kmsg.NewPtrUpdateFeaturesRequest()
	f := kmsg.NewUpdateFeaturesRequestFeatureUpdate()
	f.Feature, f.MaxVersionLevel, f.UpgradeType, f.AllowDowngrade = "transaction.version", int16(to), 3, true
	r.FeatureUpdates = append(r.FeatureUpdates, f)
	resp, err := r.RequestWith(context.Background(), cl)
	require.NoError(t, err)
	require.NoError(t, kerr.ErrorForCode(resp.ErrorCode))
	for _, f := range resp.Results {
		require.NoError(t, kerr.ErrorForCode(f.ErrorCode))
	}
}

// Timeout limits how long test helpers wait. It is generous so that tests pass on slow machines;
// only failing tests reach it.
const Timeout = 60 * time.Second

// Env holds one test's topics, consumer group and transactional ID prefix on a cluster.
type Env struct {
	testing.TB
	Backend
	Ctx        context.Context
	Input      string
	Secondary  []string // additional input topics
	State      string   // snapshot topic
	Group      string
	Prefix     string
	Partitions int32
	Admin      *kgo.Client // uses the manual partitioner and joins no group
}

var worlds atomic.Int64

// NewEnv creates an input topic and a compacted snapshot topic with unique names.
func NewEnv(t testing.TB, b Backend, partitions int32) *Env {
	t.Helper()
	name := fmt.Sprintf("s%d-%d-%d", os.Getpid(), worlds.Add(1), time.Now().UnixNano()%1e9)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	t.Cleanup(cancel)
	w := &Env{TB: t, Backend: b, Ctx: ctx, Input: name + "-in", State: name + "-state", Group: name, Prefix: name, Partitions: partitions}
	// Retry unknown topics, because a new topic takes time to reach every broker's metadata.
	w.Admin = w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond), kgo.UnknownTopicRetries(-1))
	w.CreateTopic(w.Input, partitions, nil)
	w.CreateTopic(w.State, partitions, map[string]string{"cleanup.policy": "compact"})
	return w
}

// Copy returns a shallow copy, whose topic and group names can be changed independently.
func (w *Env) Copy() *Env {
	own := *w
	return &own
}

// Client returns a new client that is closed when the test ends.
func (w *Env) Client(opts ...kgo.Opt) *kgo.Client {
	w.Helper()
	all := append([]kgo.Opt{kgo.SeedBrokers(w.Brokers...), kgo.DisableClientMetrics()}, w.Opts...)
	cl, err := kgo.NewClient(append(all, opts...)...)
	require.NoError(w, err)
	w.Cleanup(cl.Close)
	return cl
}

// CreateTopic creates a topic and waits until its partitions have leaders.
func (w *Env) CreateTopic(topic string, partitions int32, configs map[string]string) {
	w.Helper()
	cs := make(map[string]*string)
	for k, v := range configs {
		cs[k] = &v
	}
	adm := kadm.NewClient(w.Admin)
	_, err := adm.CreateTopic(w.Ctx, partitions, -1, cs, topic)
	if !errors.Is(err, kerr.TopicAlreadyExists) { // happens when kgo retries after a lost response
		require.NoError(w, err)
	}
	w.Eventually("topic "+topic+" has leaders", func() bool {
		offsets, err := adm.ListEndOffsets(w.Ctx, topic)
		return err == nil && offsets.Error() == nil && len(offsets[topic]) == int(partitions)
	})
}

// Eventually polls until condition returns true. After Timeout it fails the test with the
// description what.
func (w *Env) Eventually(what string, condition func() bool) {
	w.Helper()
	deadline := time.Now().Add(Timeout)
	for !condition() {
		if time.Now().After(deadline) {
			w.Fatalf("%s: timed out after %v", what, Timeout)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// Produce writes one event per value to an input partition. Each event's key equals its value.
func (w *Env) Produce(partition int32, values ...string) []*kgo.Record {
	w.Helper()
	var rs []*kgo.Record
	for _, v := range values {
		rs = append(rs, &kgo.Record{Topic: w.Input, Partition: partition, Key: []byte(v), Value: []byte(v)})
	}
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, rs...).FirstErr())
	return rs
}

// Options returns module options for this environment, with short intervals and small buffers. The
// arguments override those defaults.
func (w *Env) Options(kafka []kgo.Opt, more ...persistence.Option) []persistence.Option {
	all := append([]kgo.Opt{kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(append([]string{w.Input}, w.Secondary...)...),
		kgo.HeartbeatInterval(300 * time.Millisecond), kgo.FetchMaxWait(100 * time.Millisecond)}, w.Opts...)
	return append([]persistence.Option{
		persistence.Kafka(append(all, kafka...)...),
		persistence.SnapshotTopic(w.State),
		persistence.TransactionalIDPrefix(w.Prefix),
		persistence.CommitInterval(50 * time.Millisecond),
		persistence.RecoveryMaxBytes(12 << 20), // fetches of 4 MiB: see PutMuch
		persistence.Logger(slog.New(slog.NewTextHandler(logWriter{w.TB}, &slog.HandlerOptions{Level: slog.LevelDebug}))),
	}, more...)
}

// Owner exposes one ownership of a partition to the test.
type Owner struct {
	*persistence.Partition
	Ctx       context.Context
	State     map[string]string // the state at the end of recovery
	Recovered persistence.Recovered

	release chan struct{}
	once    sync.Once
	mu      sync.Mutex
	events  []*kgo.Record
	Revoked chan struct{} // closed when Poll returns an error
	Err     error         // Poll's error; read only after Revoked is closed
}

// Release lets the handler return once Poll has failed. If the member was started with holdRevoke, a
// revocation blocks until then, so that the test can make final writes.
func (o *Owner) Release() { o.once.Do(func() { close(o.release) }) }

// Member is a running module.
type Member struct {
	w      *Env
	Module *persistence.Module
	Kafka  []kgo.Opt
	cancel context.CancelFunc
	owners chan *Owner
	done   chan struct{}
	err    error
	hold   bool
}

// Start runs a member whose handler recovers into a map and then polls. Member.Own returns its
// ownerships. If holdRevoke is set, each revocation waits for Owner.Release.
func (w *Env) Start(hold bool, opts ...persistence.Option) *Member {
	w.Helper()
	return w.StartKafka(hold, nil, opts...)
}

// StartKafka is like Start, with additional kgo options.
func (w *Env) StartKafka(hold bool, kafka []kgo.Opt, opts ...persistence.Option) *Member {
	w.Helper()
	mem := w.member(kafka, opts)
	mem.hold = hold
	return mem.run(mem.handle)
}

// Handle runs a member with a custom handler.
func (w *Env) Handle(h persistence.Handler, kafka []kgo.Opt, opts ...persistence.Option) *Member {
	w.Helper()
	return w.member(kafka, opts).run(h)
}

func (w *Env) member(kafka []kgo.Opt, opts []persistence.Option) *Member {
	w.Helper()
	m, err := persistence.New(w.Options(kafka, opts...)...)
	require.NoError(w, err)
	return &Member{w: w, Module: m, Kafka: kafka, owners: make(chan *Owner, 1000), done: make(chan struct{})}
}

func (m *Member) run(h persistence.Handler) *Member {
	ctx, cancel := context.WithCancel(m.w.Ctx)
	m.cancel = cancel
	go func() {
		defer close(m.done)
		m.err = m.Module.Run(ctx, h)
	}()
	m.w.Cleanup(func() { m.Stop() })
	return m
}

func (m *Member) handle(ctx context.Context, p *persistence.Partition) error {
	o := &Owner{Partition: p, Ctx: ctx, State: make(map[string]string), release: make(chan struct{}), Revoked: make(chan struct{})}
	var err error
	o.Recovered, err = p.Recover(ctx, func(s persistence.Snapshot) error {
		if s.Value == nil {
			delete(o.State, string(s.Key))
		} else {
			o.State[string(s.Key)] = string(s.Value)
		}
		return nil
	}, func() { clear(o.State) })
	if err != nil {
		return err
	}
	m.owners <- o
	for {
		rs, err := p.Poll(ctx)
		if err != nil {
			o.Err = err
			close(o.Revoked)
			if m.hold {
				select {
				case <-o.release:
				case <-ctx.Done():
				}
			}
			return err
		}
		o.mu.Lock()
		o.events = append(o.events, rs...)
		o.mu.Unlock()
	}
}

// Own waits for the member's next ownership.
func (m *Member) Own() *Owner {
	m.w.Helper()
	select {
	case o := <-m.owners:
		m.w.Cleanup(o.Release)
		return o
	case <-m.done:
		m.w.Fatalf("Run returned before the member owned a partition: %v", m.err)
	case <-time.After(Timeout):
		m.w.Fatalf("no ownership within %v", Timeout)
	}
	return nil
}

// Owned returns the number of ownerships that Own can return without blocking.
func (m *Member) Owned() int { return len(m.owners) }

// OwnAll waits for n ownerships and returns them by partition.
func (m *Member) OwnAll(n int) map[int32]*Owner {
	m.w.Helper()
	all := make(map[int32]*Owner, n)
	for range n {
		o := m.Own()
		all[o.ID()] = o
	}
	return all
}

// Events waits for the owner's next n input records.
func (o *Owner) Events(t testing.TB, n int) []*kgo.Record {
	t.Helper()
	deadline := time.Now().Add(Timeout)
	for {
		o.mu.Lock()
		got := len(o.events)
		if got >= n {
			next := o.events[:n:n]
			o.events = o.events[n:]
			o.mu.Unlock()
			return next
		}
		o.mu.Unlock()
		if time.Now().After(deadline) {
			t.Fatalf("received only %d of %d events within %v", got, n, Timeout)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// Waiting returns the polled records that Events has not returned yet.
func (o *Owner) Waiting() []*kgo.Record {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.events
}

// Cancel cancels Run's context without waiting for Run to return.
func (m *Member) Cancel() { m.cancel() }

// Stop shuts the module down gracefully and returns Run's error.
func (m *Member) Stop() error {
	m.cancel()
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	_ = m.Module.Close(ctx)
	<-m.done
	return m.err
}

// Wait waits for Run to return on its own, and returns its error.
func (m *Member) Wait() error {
	m.w.Helper()
	select {
	case <-m.done:
		return m.err
	case <-time.After(Timeout):
		m.w.Fatalf("Run did not return within %v", Timeout)
		return nil
	}
}

// Read returns a partition's committed records up to the current high watermark. It waits for open
// transactions below that offset to end.
func (w *Env) Read(topic string, partition int32) []*kgo.Record {
	w.Helper()
	details, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, topic)
	require.NoError(w, err)
	end := w.End(topic, partition)
	c := cursor.New(w.Admin, wire.Topic{Name: topic, ID: details[topic].ID}, partition, 1<<20)
	position, err := wire.ListOffset(w.Ctx, w.Admin, topic, partition, wire.LogStart, false)
	require.NoError(w, err)
	var all []*kgo.Record
	deadline := time.Now().Add(Timeout)
	for position < end {
		b, err := c.Fetch(w.Ctx, position)
		if err != nil {
			require.True(w, (kerr.IsRetriable(err) || errors.Is(err, cursor.ErrEmptyResponse)) && time.Now().Before(deadline), "%v", err)
			time.Sleep(2 * time.Millisecond)
			continue
		}
		all = append(all, b.Records...)
		if b.Next == position {
			require.True(w, time.Now().Before(deadline), "stuck at %d of %d, last stable offset %d", position, end, b.LastStableOffset)
			time.Sleep(2 * time.Millisecond)
		}
		position = b.Next
	}
	return all
}

// Values returns the latest committed value of each key in a snapshot partition, omitting deleted
// keys.
func (w *Env) Values(partition int32) map[string]string {
	w.Helper()
	state := make(map[string]string)
	for _, r := range w.Read(w.State, partition) {
		if r.Value == nil {
			delete(state, string(r.Key))
		} else {
			state[string(r.Key)] = string(r.Value)
		}
	}
	return state
}

// End returns a partition's high watermark.
func (w *Env) End(topic string, partition int32) int64 {
	w.Helper()
	return w.end(topic, partition, false)
}

// Stable returns a partition's last stable offset.
func (w *Env) Stable(topic string, partition int32) int64 {
	w.Helper()
	return w.end(topic, partition, true)
}

// endOffset returns the last stable offset if readCommitted is set, and the high watermark
// otherwise. It retries errors, because a partition has no leader just after a broker stops.
func (w *Env) end(topic string, partition int32, committed bool) (at int64) {
	w.Helper()
	var err error
	defer func() {
		if err != nil {
			w.Logf("listing the end offset of partition %d of %s: %v", partition, topic, err)
		}
	}()
	w.Eventually("ListOffsets succeeds", func() bool {
		at, err = wire.ListOffset(w.Ctx, w.Admin, topic, partition, wire.LogEnd, committed)
		return err == nil
	})
	return at
}

// Committed returns the group's committed offset for an input partition, fetched with RequireStable.
// The offset is -1 if there is none or the group does not exist.
func (w *Env) Committed(partition int32) wire.Commit {
	w.Helper()
	c, err := wire.StableOffset(w.Ctx, w.Admin, w.Group, w.Topic(w.Input), partition)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return wire.Commit{Offset: -1, Epoch: -1}
	}
	require.NoError(w, err)
	return c
}

// Topic looks up a topic's ID.
func (w *Env) Topic(name string) wire.Topic {
	w.Helper()
	details, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, name)
	require.NoError(w, err)
	return wire.Topic{Name: name, ID: details[name].ID}
}

// Seed runs a member that writes "seed"="0" to each snapshot partition, so that
// later takeovers find a committed offset and leave the reading to Recover.
func (w *Env) Seed() {
	w.Helper()
	m := w.Start(false)
	for _, o := range m.OwnAll(int(w.Partitions)) {
		require.NoError(w, o.Write(w.Ctx, persistence.Snapshot{Key: []byte("seed"), Value: []byte("0"), SourceOffset: -1}))
	}
	require.NoError(w, m.Stop())
	w.Settle()
}

// ErrDone is returned by a test's handler to stop Run.
var ErrDone = errors.New("the test's handler is done")

// Done returns a channel that is closed when Run has returned.
func (m *Member) Done() <-chan struct{} { return m.done }

// ReleaseLater calls Release on every subsequent ownership, and blocks until Run returns. Tests need
// it because, on a slow machine, a partition may be reassigned to the member that just released it.
func (m *Member) ReleaseLater() {
	for {
		select {
		case o := <-m.owners:
			o.Release()
		case <-m.done:
			return
		}
	}
}

// Closed reports whether the ownership has ended, as seen by Poll.
func (o *Owner) Closed() bool {
	select {
	case <-o.Revoked:
		return true
	default:
		return false
	}
}
