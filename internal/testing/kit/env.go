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
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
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

var envCount atomic.Int64

// NewEnv creates an input topic and a compacted snapshot topic with unique names.
func NewEnv(t testing.TB, b Backend, partitions int32) *Env {
	t.Helper()
	name := fmt.Sprintf("s%d-%d-%d", os.Getpid(), envCount.Add(1), time.Now().UnixNano()%1e9)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	t.Cleanup(cancel)
	env := &Env{TB: t, Backend: b, Ctx: ctx, Input: name + "-in", State: name + "-state", Group: name, Prefix: name, Partitions: partitions}
	env.Admin = env.NewAdmin()
	env.CreateTopic(env.Input, partitions, nil)
	env.CreateTopic(env.State, partitions, Compacted())
	return env
}

// NewAdmin returns a new client with the options of Env.Admin.
func (env *Env) NewAdmin() *kgo.Client {
	env.Helper()
	// Retry unknown topics, because a new topic takes time to reach every broker's metadata.
	return env.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond), kgo.UnknownTopicRetries(-1))
}

// Copy returns a shallow copy, whose topic and group names can be changed independently.
func (env *Env) Copy() *Env {
	clone := *env
	return &clone
}

// Client returns a new client that is closed when the test ends.
func (env *Env) Client(opts ...kgo.Opt) *kgo.Client {
	env.Helper()
	all := append([]kgo.Opt{kgo.SeedBrokers(env.Brokers...), kgo.DisableClientMetrics()}, env.Opts...)
	cl, err := kgo.NewClient(append(all, opts...)...)
	require.NoError(env, err)
	env.Cleanup(cl.Close)
	return cl
}

// CreateTopic creates a topic and waits until its partitions have leaders.
func (env *Env) CreateTopic(topic string, partitions int32, configs map[string]string) {
	env.Helper()
	cs := make(map[string]*string)
	for k, v := range configs {
		cs[k] = &v
	}
	adm := kadm.NewClient(env.Admin)
	_, err := adm.CreateTopic(env.Ctx, partitions, -1, cs, topic)
	if !errors.Is(err, kerr.TopicAlreadyExists) { // happens when kgo retries after a lost response
		require.NoError(env, err)
	}
	env.Eventually("topic "+topic+" has leaders", func() bool {
		offsets, err := adm.ListEndOffsets(env.Ctx, topic)
		return err == nil && offsets.Error() == nil && len(offsets[topic]) == int(partitions)
	})
}

// Eventually polls until condition returns true. After Timeout it fails the test with the
// description what.
func (env *Env) Eventually(what string, condition func() bool) {
	env.Helper()
	deadline := time.Now().Add(Timeout)
	for !condition() {
		if time.Now().After(deadline) {
			env.Fatalf("%s: timed out after %v", what, Timeout)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// Produce writes one event per value to an input partition. Each event's key equals its value.
func (env *Env) Produce(partition int32, values ...string) []*kgo.Record {
	env.Helper()
	var rs []*kgo.Record
	for _, v := range values {
		rs = append(rs, &kgo.Record{Topic: env.Input, Partition: partition, Key: []byte(v), Value: []byte(v)})
	}
	require.NoError(env, env.Admin.ProduceSync(env.Ctx, rs...).FirstErr())
	return rs
}

// Options returns module options for this environment, with short intervals and small buffers. The
// arguments override those defaults.
func (env *Env) Options(kafka []kgo.Opt, more ...persistence.Option) []persistence.Option {
	all := append([]kgo.Opt{kgo.SeedBrokers(env.Brokers...), kgo.ConsumerGroup(env.Group), kgo.ConsumeTopics(append([]string{env.Input}, env.Secondary...)...),
		kgo.HeartbeatInterval(300 * time.Millisecond), kgo.FetchMaxWait(100 * time.Millisecond)}, env.Opts...)
	return append([]persistence.Option{
		persistence.Kafka(append(all, kafka...)...),
		persistence.SnapshotTopic(env.State),
		persistence.TransactionalIDPrefix(env.Prefix),
		persistence.OnMismatch(persistence.SplitKey, persistence.Accept), // many tests send the same keys to each partition
		persistence.CommitInterval(50 * time.Millisecond),
		persistence.RecoveryMaxBytes(12 << 20), // fetches of 4 MiB: see PutLarge
		persistence.Logger(slog.New(slog.NewTextHandler(logWriter{env.TB}, &slog.HandlerOptions{Level: slog.LevelDebug}))),
	}, more...)
}

// Owner exposes one ownership of a partition to the test.
type Owner struct {
	*persistence.Partition
	Ctx       context.Context
	State     map[string]string // the state at the end of recovery
	Recovered persistence.RecoveryInfo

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
	env        *Env
	Module     *persistence.Module
	Kafka      []kgo.Opt
	cancel     context.CancelFunc
	owners     chan *Owner
	done       chan struct{}
	err        error
	holdRevoke bool
}

// Start runs a member whose handler recovers into a map and then polls. Member.Own returns its
// ownerships. If holdRevoke is set, each revocation waits for Owner.Release.
func (env *Env) Start(holdRevoke bool, opts ...persistence.Option) *Member {
	env.Helper()
	return env.StartKafka(holdRevoke, nil, opts...)
}

// StartKafka is like Start, with additional kgo options.
func (env *Env) StartKafka(holdRevoke bool, kafka []kgo.Opt, opts ...persistence.Option) *Member {
	env.Helper()
	mem := env.newMember(kafka, opts)
	mem.holdRevoke = holdRevoke
	return mem.run(mem.handle)
}

// Handle runs a member with a custom handler.
func (env *Env) Handle(h persistence.Handler, kafka []kgo.Opt, opts ...persistence.Option) *Member {
	env.Helper()
	return env.newMember(kafka, opts).run(h)
}

func (env *Env) newMember(kafka []kgo.Opt, opts []persistence.Option) *Member {
	env.Helper()
	m, err := persistence.New(env.Options(kafka, opts...)...)
	require.NoError(env, err)
	return &Member{env: env, Module: m, Kafka: kafka, owners: make(chan *Owner, 1000), done: make(chan struct{})}
}

func (m *Member) run(h persistence.Handler) *Member {
	ctx, cancel := context.WithCancel(m.env.Ctx)
	m.cancel = cancel
	go func() {
		defer close(m.done)
		m.err = m.Module.Run(ctx, h)
	}()
	m.env.Cleanup(func() { m.Stop() })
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
			if m.holdRevoke {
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
	m.env.Helper()
	select {
	case o := <-m.owners:
		m.env.Cleanup(o.Release)
		return o
	case <-m.done:
		m.env.Fatalf("Run returned before the member owned a partition: %v", m.err)
	case <-time.After(Timeout):
		m.env.Fatalf("no ownership within %v", Timeout)
	}
	return nil
}

// Owned returns the number of ownerships that Own can return without blocking.
func (m *Member) Owned() int { return len(m.owners) }

// OwnAll waits for n ownerships and returns them by partition.
func (m *Member) OwnAll(n int) map[int32]*Owner {
	m.env.Helper()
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
	m.env.Helper()
	select {
	case <-m.done:
		return m.err
	case <-time.After(Timeout):
		m.env.Fatalf("Run did not return within %v", Timeout)
		return nil
	}
}

// Read returns a partition's committed records up to the current high watermark. It waits for open
// transactions below that offset to end.
func (env *Env) Read(topic string, partition int32) []*kgo.Record {
	env.Helper()
	details, err := kadm.NewClient(env.Admin).ListTopics(env.Ctx, topic)
	require.NoError(env, err)
	end := env.End(topic, partition)
	c := cursor.New(env.Admin, wire.Topic{Name: topic, ID: details[topic].ID}, partition, 1<<20)
	position, err := wire.ListOffset(env.Ctx, env.Admin, topic, partition, wire.LogStart, false)
	require.NoError(env, err)
	var all []*kgo.Record
	deadline := time.Now().Add(Timeout)
	for position < end {
		b, err := c.Fetch(env.Ctx, position)
		if errors.Is(err, kerr.OffsetOutOfRange) { // records may have been deleted meanwhile
			if start, _ := wire.ListOffset(env.Ctx, env.Admin, topic, partition, wire.LogStart, false); start > position {
				position = start
				continue
			}
		}
		if err != nil {
			require.True(env, (kerr.IsRetriable(err) || errors.Is(err, cursor.ErrEmptyResponse)) && time.Now().Before(deadline), "%v", err)
			time.Sleep(2 * time.Millisecond)
			continue
		}
		all = append(all, b.Records...)
		if b.Next == position {
			require.True(env, time.Now().Before(deadline), "stuck at %d of %d, last stable offset %d", position, end, b.LastStableOffset)
			time.Sleep(2 * time.Millisecond)
		}
		position = b.Next
	}
	return all
}

// Values returns the latest committed value of each key in a snapshot partition, omitting deleted
// keys.
func (env *Env) Values(partition int32) map[string]string {
	env.Helper()
	state := make(map[string]string)
	for _, r := range env.Read(env.State, partition) {
		if r.Value == nil {
			delete(state, string(r.Key))
		} else {
			state[string(r.Key)] = string(r.Value)
		}
	}
	return state
}

// End returns a partition's high watermark.
func (env *Env) End(topic string, partition int32) int64 {
	env.Helper()
	return env.endOffset(topic, partition, false)
}

// Stable returns a partition's last stable offset.
func (env *Env) Stable(topic string, partition int32) int64 {
	env.Helper()
	return env.endOffset(topic, partition, true)
}

// endOffset returns the last stable offset if readCommitted is set, and the high watermark
// otherwise. It retries errors, because a partition has no leader just after a broker stops.
func (env *Env) endOffset(topic string, partition int32, readCommitted bool) (offset int64) {
	env.Helper()
	var err error
	defer func() {
		if err != nil {
			env.Logf("listing the end offset of partition %d of %s: %v", partition, topic, err)
		}
	}()
	env.Eventually("ListOffsets succeeds", func() bool {
		offset, err = wire.ListOffset(env.Ctx, env.Admin, topic, partition, wire.LogEnd, readCommitted)
		return err == nil
	})
	return offset
}

// Committed returns the group's committed offset for an input partition, fetched with RequireStable.
// The offset is -1 if there is none or the group does not exist.
func (env *Env) Committed(partition int32) wire.Commit {
	env.Helper()
	c, err := wire.StableOffset(env.Ctx, env.Admin, env.Group, env.Topic(env.Input), partition)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return wire.Commit{Offset: -1, Epoch: -1}
	}
	require.NoError(env, err)
	return c
}

// Topic looks up a topic's ID.
func (env *Env) Topic(name string) wire.Topic {
	env.Helper()
	details, err := kadm.NewClient(env.Admin).ListTopics(env.Ctx, name)
	require.NoError(env, err)
	return wire.Topic{Name: name, ID: details[name].ID}
}

// Seed runs a member that writes "seed"="0" to each snapshot partition, so that
// later takeovers find a committed offset and leave the reading to Recover.
func (env *Env) Seed() {
	env.Helper()
	m := env.Start(false)
	for _, o := range m.OwnAll(int(env.Partitions)) {
		require.NoError(env, o.Write(env.Ctx, persistence.Snapshot{Key: []byte("seed"), Value: []byte("0"), SourceOffset: -1}))
	}
	require.NoError(env, m.Stop())
	env.Settle()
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
