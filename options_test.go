package persistence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/topics"
	"github.com/kafkafence/persistence/internal/testing/kgosamples"
)

// kafkaOpts returns the minimal kgo options that New accepts. Their dialer fails the test, because
// these tests must not need a broker.
func kafkaOpts(t testing.TB, more ...kgo.Opt) []kgo.Opt {
	return append([]kgo.Opt{
		kgo.SeedBrokers("broker.invalid:9092"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("in"),
		kgo.Dialer(func(context.Context, string, string) (net.Conn, error) {
			t.Error("a broker was dialled")
			return nil, errors.New("no network here")
		}),
	}, more...)
}

func validOptions(t testing.TB, more ...Option) []Option {
	return append([]Option{Kafka(kafkaOpts(t)...), SnapshotTopic("state"), TransactionalIDPrefix("orders"), Logger(slog.New(slog.DiscardHandler))}, more...)
}

// configOf validates options in a synctest bubble, which fails if a goroutine is leaked.
func configOf(t *testing.T, opts ...Option) (c config, err error) {
	synctest.Test(t, func(t *testing.T) {
		c, err = newConfig(opts)
		synctest.Wait()
	})
	return c, err
}

func TestDefaultsMatchTheDocumentation(t *testing.T) {
	c, err := configOf(t, validOptions(t)...)
	require.NoError(t, err)
	require.Equal(t, 5*time.Second, c.commitInterval)
	require.Equal(t, math.MaxInt, c.maxWrites)
	require.Equal(t, 32<<20, c.maxBytes)
	require.Equal(t, 3*time.Minute, c.stallTimeout)
	require.Equal(t, 8, c.recoveryConcurrency)
	require.Equal(t, time.Minute, c.txnTimeout)
	require.Equal(t, 22500*time.Millisecond, c.revokeTimeout, "half of kgo's default of 45 s")
	require.False(t, c.createTopic)
	require.Equal(t, 32<<20, c.recoveryMaxBytes)
	require.EqualValues(t, 32<<20/3, c.fetchBytes(1), "alone")
	require.EqualValues(t, 32<<20/24, c.fetchBytes(8))
	require.Empty(t, c.onMismatch)
	require.Equal(t, []string{"in"}, c.user.Topics)
	require.Equal(t, "orders", c.user.Group)
	require.Nil(t, c.user.InstanceID)
	require.Equal(t, kafkaopts.Start{Timestamp: wire.LogStart, Exact: -1}, c.user.Start)
	require.False(t, c.user.ServerSide)

	d, err := configOf(t, Kafka(kafkaOpts(t)...), SnapshotTopic("state"), TransactionalIDPrefix("orders"))
	require.NoError(t, err)
	require.Same(t, slog.Default(), d.logger)
}

func TestOptionsReachTheConfiguration(t *testing.T) {
	logger := slog.New(slog.DiscardHandler)
	called := false
	c, err := configOf(t, validOptions(t,
		nil, // an optional option
		CommitInterval(10*time.Millisecond), MaxWritesPerTransaction(1), MaxBytesPerTransaction(1), RecoveryStallTimeout(time.Millisecond),
		RecoveryConcurrency(1), RevokeTimeout(time.Second), TransactionTimeout(time.Second), OnMismatch(OffsetAhead, Resume), OnMismatch(OffsetAhead, Accept), RecoveryMaxBytes(300<<10), Logger(logger),
		CreateSnapshotTopic(3, map[string]string{"segment.bytes": "1000"}),
		WithTrace(Trace{GivenUp: func(GiveUpInfo) { called = true }}),
		SnapshotTopic("A.b_c-9"),     // a later one replaces an earlier one
		Kafka(kgo.InstanceID("one")), // but Kafka options accumulate
	)...)
	require.NoError(t, err)
	require.Equal(t, 10*time.Millisecond, c.commitInterval)
	require.Equal(t, 1, c.maxWrites)
	require.Equal(t, 1, c.maxBytes)
	require.Equal(t, time.Millisecond, c.stallTimeout)
	require.Equal(t, 1, c.recoveryConcurrency)
	require.Equal(t, time.Second, c.revokeTimeout)
	require.Equal(t, time.Second, c.txnTimeout)
	require.Equal(t, Accept, c.choice(OffsetAhead))
	require.Equal(t, Fail, c.choice(OffsetBelowInput))
	require.EqualValues(t, 100<<10, c.fetchBytes(1))
	require.True(t, c.createTopic)
	require.EqualValues(t, 3, c.replication)
	require.Equal(t, map[string]string{"segment.bytes": "1000"}, c.topicConfigs)
	require.Same(t, logger, c.logger)
	require.Equal(t, "A.b_c-9", c.snapshotTopic)
	require.Equal(t, []string{"in"}, c.user.Topics)
	require.Equal(t, "one", *c.user.InstanceID)
	c.trace.GivenUp(GiveUpInfo{})
	require.True(t, called)
}

type invalidOption struct {
	name string
	opts []Option
	says []string // option, value, and what is allowed
}

func invalidOptions() []invalidOption {
	return []invalidOption{
		{"no snapshot topic", []Option{SnapshotTopic("")}, []string{`SnapshotTopic ""`, "required"}},
		{"a snapshot topic with a space", []Option{SnapshotTopic("my state")}, []string{`SnapshotTopic "my state"`, "letters, digits"}},
		{"a snapshot topic that is a dot", []Option{SnapshotTopic("..")}, []string{`SnapshotTopic ".."`, "249"}},
		{"a long snapshot topic", []Option{SnapshotTopic(strings.Repeat("x", 250))}, []string{"SnapshotTopic", "at most 249"}},
		{"the input as the snapshot topic", []Option{SnapshotTopic("in")}, []string{`SnapshotTopic "in"`, "input topic", "their own"}},
		{"neither", []Option{SnapshotTopic("")}, []string{"or Stateless"}},
		{"both", []Option{Stateless()}, []string{`SnapshotTopic "state"`, "together with Stateless"}},
		{"a topic to create, with Stateless", []Option{SnapshotTopic(""), Stateless(), CreateSnapshotTopic(-1, nil)}, []string{"CreateSnapshotTopic", "together with Stateless"}},
		{"a short handler timeout", []Option{HandlerTimeout(0, Report)}, []string{"HandlerTimeout 0s", "at least 100ms"}},
		{"an unknown StuckChoice", []Option{HandlerTimeout(time.Second, 7)}, []string{"HandlerTimeout StuckChoice(7)", "EndRun"}},
		{"no prefix", []Option{TransactionalIDPrefix("")}, []string{`TransactionalIDPrefix ""`, "required"}},
		{"unused copies", []Option{KeepUnusedCopies(59 * time.Second)}, []string{"KeepUnusedCopies 59s", "at least 1m"}},
		{"commit interval", []Option{CommitInterval(9 * time.Millisecond)}, []string{"CommitInterval 9ms", "at least 10ms"}},
		{"transaction interval", []Option{TransactionInterval(2 * time.Second)}, []string{"TransactionInterval 2s", "at most 1s"}},
		{"writes", []Option{MaxWritesPerTransaction(0)}, []string{"MaxWritesPerTransaction 0", "at least 1"}},
		{"bytes", []Option{MaxBytesPerTransaction(-1)}, []string{"MaxBytesPerTransaction -1", "at least 1"}},
		{"nothing to recover", []Option{SnapshotTopic(""), Stateless(), RecoverAtTakeover()}, []string{"RecoverAtTakeover", "together with Stateless"}},
		{"progress", []Option{ProgressTimeout(999 * time.Millisecond)}, []string{"ProgressTimeout 999ms", "at least 1s"}},
		{"outage", []Option{OutageTimeout(0)}, []string{"OutageTimeout 0s", "at least 1s"}},
		{"stall", []Option{RecoveryStallTimeout(0)}, []string{"RecoveryStallTimeout 0s", "at least 1ms"}},
		{"concurrency", []Option{RecoveryConcurrency(0)}, []string{"RecoveryConcurrency 0", "at least 1"}},
		{"transaction timeout", []Option{TransactionTimeout(999 * time.Millisecond)}, []string{"TransactionTimeout 999ms", "at least 1s"}},
		{"a transaction timeout that does not fit its field", []Option{TransactionTimeout(30 * 24 * time.Hour)}, []string{"TransactionTimeout", "720h"}},
		{"a prefix that gives an invalid transactional ID", []Option{TransactionalIDPrefix(strings.Repeat("x", 20_000))}, []string{"TransactionalIDPrefix"}},
		{"replication", []Option{CreateSnapshotTopic(0, nil)}, []string{"CreateSnapshotTopic replication 0", "at least 1", "-1"}},
		{"cleanup policy", []Option{CreateSnapshotTopic(1, map[string]string{"cleanup.policy": "compact,delete"})},
			[]string{"CreateSnapshotTopic cleanup.policy=compact,delete", "only compact"}},
		{"logger", []Option{Logger(nil)}, []string{"Logger nil", "slog.DiscardHandler"}},
		{"revoke timeout below zero", []Option{RevokeTimeout(-1)}, []string{"RevokeTimeout -1ns", "more than 0"}},
		{"revoke timeout as long as the session", []Option{RevokeTimeout(45 * time.Second)},
			[]string{"RevokeTimeout 45s", "less than 45s", "rebalance timeout (1m0s)", "session timeout (45s)"}},
		{"revoke timeout as long as a rebalance", []Option{RevokeTimeout(20 * time.Second), Kafka(kgo.RebalanceTimeout(20 * time.Second))},
			[]string{"RevokeTimeout 20s", "less than 20s", "rebalance timeout (20s)"}},
	}
}

func TestEachInvalidOptionIsRejectedByName(t *testing.T) {
	for _, f := range invalidOptions() {
		t.Run(f.name, func(t *testing.T) {
			_, err := configOf(t, validOptions(t, f.opts...)...)
			require.Error(t, err)
			for _, s := range f.says {
				require.ErrorContains(t, err, s)
			}
			require.NotContains(t, strings.TrimPrefix(err.Error(), "persistence: invalid configuration:\n"), "\n", "only one option is invalid")
			m, err := New(validOptions(t, f.opts...)...)
			require.Error(t, err)
			require.Nil(t, m)
		})
	}
}

// invalidKafkaOptions returns options that are rejected for their value, or by kgo. kafkaopts.Policies lists
// those that are always rejected.
func invalidKafkaOptions() []invalidOption {
	kafka := func(opts ...kgo.Opt) []Option { return []Option{Kafka(opts...)} }
	return []invalidOption{
		{"too many topics", kafka(kgo.ConsumeTopics("a", "b", "c", "d", "e", "f", "g", "h", "i")), []string{"kgo.ConsumeTopics", "from 1 to 8", "got 9", `"a"`, `"i"`}},
		{"no topics", kafka(kgo.ConsumeTopics()), []string{"kgo.ConsumeTopics", "from 1 to 8", "got 0"}},
		{"several topics, and a balancer that splits them", kafka(kgo.ConsumeTopics("in", "more"), kgo.Balancers(kgo.RangeBalancer(), kgo.CooperativeStickyBalancer())), []string{"kgo.Balancers", `"cooperative-sticky"`, "remove Balancers or use kgo.RangeBalancer"}},
		{"no group", kafka(kgo.ConsumerGroup("")), []string{"kgo.ConsumerGroup", "required"}},
		{"no reset but from a commit", kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtCommitted())), []string{"kgo.ConsumeStartOffset", "AtStart, AtEnd, At or AfterMilli"}},
		{"relative to the end", kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd().Relative(-10))), []string{"kgo.ConsumeStartOffset", "AtStart, AtEnd, At or AfterMilli"}},
		{"relative to the start", kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtStart().Relative(3))), []string{"kgo.ConsumeStartOffset"}},
		{"relative to a reset offset", kafka(kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd().Relative(-10))), []string{"kgo.ConsumeStartOffset"}},
		{"back in time", kafka(kgo.ConsumeStartOffset(kgo.LookbackOffset(time.Hour))), []string{"kgo.ConsumeStartOffset"}},
		{"back in time by zero", kafka(kgo.ConsumeStartOffset(kgo.LookbackOffset(0))), []string{"kgo.ConsumeStartOffset"}},

		{"cancelled produces", kafka(kgo.AllowIdempotentProduceCancellation()), []string{"ancel"}},
		{"several topics, and racks", kafka(kgo.ConsumeTopics("in", "more"), kgo.BalanceRacks()), []string{"kgo.BalanceRacks", "with several inputs, remove the option"}},
		{"partitions", kafka(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"other": {0: kgo.NewOffset()}})), []string{"Kafka", "direct-partition", "kgo.ConsumePartitions", "use ConsumeTopics"}},
		{"partitions without a group", kafka(kgo.ConsumerGroup(""), kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"other": {0: kgo.NewOffset()}})), []string{"Kafka", "group"}},
		{"a share group", kafka(kgo.ShareGroup("s")), []string{"Kafka", "kgo.ShareGroup", "use ConsumerGroup"}},
		{"fewer acks with idempotence", kafka(kgo.RequiredAcks(kgo.NoAck())), []string{"Kafka", "acks"}},
		{"versions without the fence", kafka(kgo.MaxVersions(kversion.V2_4_0())), []string{"kgo.MaxVersions", "TxnOffsetCommit", "capped at version 2", "kversion.V2_5_0"}},
		{"versions without stable offsets", kafka(kgo.MaxVersions(capped(kmsg.OffsetFetch, 6))), []string{"kgo.MaxVersions", "OffsetFetch", "capped at version 6", "kversion.V2_5_0"}},
		{"versions without EndTxn", kafka(kgo.MaxVersions(capped(kmsg.EndTxn, -1))), []string{"kgo.MaxVersions", "EndTxn is missing"}},
		{"minimum versions above the maximum", kafka(kgo.MinVersions(kversion.V4_0_0()), kgo.MaxVersions(kversion.V3_0_0())), []string{"kgo.MinVersions", "MaxVersions caps"}},
		{"no brokers", kafka(kgo.SeedBrokers()), []string{"Kafka", "seed brokers"}},
		{"an invalid hook", kafka(kgo.WithHooks(3)), []string{"Kafka", "hook"}},
	}
}

// capped returns the latest versions with one request capped. A version of -1 removes the request.
func capped(key kmsg.Key, version int16) *kversion.Versions {
	v := kversion.Stable()
	v.SetMaxKeyVersion(key.Int16(), version)
	return v
}

func TestKafkaOptionsThatBreakTheFenceAreRefusedByName(t *testing.T) {
	for _, f := range invalidKafkaOptions() {
		t.Run(f.name, func(t *testing.T) {
			var err error
			synctest.Test(t, func(t *testing.T) {
				var m *Module
				if m, err = New(validOptions(t, f.opts...)...); err == nil {
					_ = m.Close(t.Context())
				}
			})
			require.Error(t, err)
			for _, s := range f.says {
				require.ErrorContains(t, err, s)
			}
		})
	}
}

func TestAllInvalidOptionsAreReportedTogether(t *testing.T) {
	var all []Option
	var says []string
	for _, f := range []invalidOption{
		{opts: []Option{SnapshotTopic("my state")}, says: []string{`SnapshotTopic "my state"`}},
		{opts: []Option{TransactionalIDPrefix("")}, says: []string{"TransactionalIDPrefix"}},
		{opts: []Option{CommitInterval(0), MaxWritesPerTransaction(0), MaxBytesPerTransaction(0)}, says: []string{"CommitInterval", "MaxWritesPerTransaction", "MaxBytesPerTransaction"}},
		{opts: []Option{RecoveryStallTimeout(0), RecoveryConcurrency(0), TransactionTimeout(0)}, says: []string{"RecoveryStallTimeout", "RecoveryConcurrency", "TransactionTimeout 0s"}},
		{opts: []Option{CreateSnapshotTopic(-7, map[string]string{"cleanup.policy": "delete"}), Logger(nil)}, says: []string{"replication -7", "cleanup.policy=delete", "Logger"}},
		{opts: []Option{Kafka(kgo.ConsumeTopics(), kgo.AutoCommitMarks(), kgo.AutoCommitInterval(time.Second), kgo.TransactionalID("x"), kgo.TransactionTimeout(time.Second),
			kgo.FetchIsolationLevel(kgo.ReadUncommitted()), kgo.ManualFlushing(), kgo.KeepControlRecords(), kgo.BlockRebalanceOnPoll(), kgo.ConsumeRegex(),
			kgo.ConsumeStartOffset(kgo.NewOffset().AtCommitted()))},
			says: []string{"kgo.ConsumeTopics", "kgo.AutoCommitMarks", "kgo.AutoCommitInterval", "kgo.TransactionalID:", "kgo.TransactionTimeout", "kgo.FetchIsolationLevel",
				"kgo.ManualFlushing", "kgo.KeepControlRecords", "kgo.BlockRebalanceOnPoll", "kgo.ConsumeRegex", "kgo.ConsumeStartOffset"}},
	} {
		all = append(all, f.opts...)
		says = append(says, f.says...)
	}
	_, err := configOf(t, validOptions(t, all...)...)
	require.Error(t, err)
	for _, s := range says {
		require.ErrorContains(t, err, s)
	}
	lines := strings.Split(err.Error(), "\n")
	require.Len(t, lines, 1+len(says), "a heading, and one line for each option: %v", err)
}

func TestAllMissingOptionsAreNamed(t *testing.T) {
	_, err := configOf(t)
	for _, s := range []string{"SnapshotTopic", "TransactionalIDPrefix", "Kafka"} {
		require.ErrorContains(t, err, s)
	}
	_, err = configOf(t, SnapshotTopic("state"), TransactionalIDPrefix("p"), Kafka(kgo.SeedBrokers("broker.invalid:9092")))
	require.ErrorContains(t, err, "kgo.ConsumerGroup")
	require.ErrorContains(t, err, "kgo.ConsumeTopics")
}

func TestTheUsersKafkaOptionsAreApplied(t *testing.T) {
	called := make(map[string]int)
	callback := func(name string) kafkaopts.PartitionsFunc {
		return func(context.Context, *kgo.Client, map[string][]int32) { called[name]++ }
	}
	c, err := configOf(t, validOptions(t, Kafka(
		kgo.DisableAutoCommit(), // as the library does itself
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.RequiredAcks(kgo.AllISRAcks()),
		kgo.InstanceID("pod-3"),
		kgo.OnPartitionsAssigned(callback("assigned")), kgo.OnPartitionsRevoked(callback("revoked")), kgo.OnPartitionsLost(callback("lost")),
		kgo.RecordPartitioner(kgo.RoundRobinPartitioner()),
		kgo.Balancers(kgo.RangeBalancer()),
		kgo.SessionTimeout(20*time.Second), kgo.RebalanceTimeout(10*time.Second), kgo.HeartbeatInterval(2*time.Second),
		kgo.ProducerBatchMaxBytes(5000),
		kgo.ServerSideBalancer(),
		kgo.MaxVersions(kversion.V3_0_0()),
	))...)
	require.NoError(t, err)
	u := c.user
	require.Equal(t, "pod-3", *u.InstanceID)
	for name, f := range map[string]kafkaopts.PartitionsFunc{"assigned": u.OnAssigned, "revoked": u.OnRevoked, "lost": u.OnLost} {
		require.NotNil(t, f, name)
		f(t.Context(), anyClient(t), nil)
		require.Equal(t, 1, called[name], name)
	}
	require.IsType(t, kgo.RoundRobinPartitioner(), u.Partitioner)
	require.Equal(t, 20*time.Second, u.SessionTimeout)
	require.Equal(t, 10*time.Second, u.RebalanceTimeout)
	require.Equal(t, 2*time.Second, u.HeartbeatInterval)
	require.Equal(t, 5*time.Second, c.revokeTimeout, "half of the shorter one")
	require.EqualValues(t, 5000, u.BatchMaxBytes("any"))
	require.True(t, u.ServerSide)
	max, ok := u.MaxVersions.LookupMaxKeyVersion(kmsg.TxnOffsetCommit.Int16())
	require.True(t, ok)
	require.EqualValues(t, 3, max)
}

// anyClient returns a client to pass to callbacks, because kgo's wrappers log through it.
func anyClient(t *testing.T) *kgo.Client {
	cl, err := kgo.NewClient(kafkaOpts(t)[0])
	require.NoError(t, err)
	t.Cleanup(cl.Close)
	return cl
}

// kgo replaces a missing revoke callback with its own, which commits offsets.
func TestUnsetCallbacksDoNothing(t *testing.T) {
	c, err := configOf(t, validOptions(t, Kafka(kgo.AutoCommitCallback(func(*kgo.Client, *kmsg.OffsetCommitRequest, *kmsg.OffsetCommitResponse, error) {
		t.Error("offsets were committed")
	})))...)
	require.NoError(t, err)
	cl := anyClient(t)
	for _, f := range []kafkaopts.PartitionsFunc{c.user.OnAssigned, c.user.OnRevoked, c.user.OnLost} {
		if f != nil {
			f(t.Context(), cl, map[string][]int32{"in": {0}})
		}
	}
}

func TestStartOffsets(t *testing.T) {
	start, end := kafkaopts.Start{Timestamp: wire.LogStart, Exact: -1}, kafkaopts.Start{Timestamp: wire.LogEnd, Exact: -1}
	for _, c := range []struct {
		name string
		opt  kgo.Opt
		want kafkaopts.Start
	}{
		{"the start", kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()), start},
		{"the end", kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()), end},
		{"zero", kgo.ConsumeStartOffset(kgo.NewOffset().At(0)), kafkaopts.Start{Exact: 0}},
		{"an exact one", kgo.ConsumeStartOffset(kgo.NewOffset().At(12345)), kafkaopts.Start{Exact: 12345}},
		{"a time", kgo.ConsumeStartOffset(kgo.NewOffset().AfterMilli(1700000000000)), kafkaopts.Start{Timestamp: 1700000000000, Exact: -1}},
		{"the epoch", kgo.ConsumeStartOffset(kgo.NewOffset().AfterMilli(0)), kafkaopts.Start{Timestamp: 0, Exact: -1}},
		{"without a reset, the start", kgo.ConsumeStartOffset(kgo.NoResetOffset().AtStart()), start},
		{"without a reset, the end", kgo.ConsumeStartOffset(kgo.NoResetOffset().AtEnd()), end},
		{"without a reset, a time", kgo.ConsumeStartOffset(kgo.NoResetOffset().AfterMilli(99)), kafkaopts.Start{Timestamp: 99, Exact: -1}},
		{"without a reset, an exact one", kgo.ConsumeStartOffset(kgo.NoResetOffset().At(7)), kafkaopts.Start{Exact: 7}},
		{"a reset offset alone", kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()), end},
		{"a reset that rewinds starts nothing", kgo.ConsumeResetOffset(kgo.RewindOffset(time.Minute)), start},
	} {
		t.Run(c.name, func(t *testing.T) {
			cfg, err := configOf(t, validOptions(t, Kafka(c.opt))...)
			require.NoError(t, err)
			require.Equal(t, c.want, cfg.user.Start)
		})
	}
}

// The dialer fails the test if New connects, and the bubble fails it if a goroutine outlives Close.
func TestNewDoesNotConnectAndCloseLeaksNoGoroutine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, err := New(validOptions(t)...)
		require.NoError(t, err)
		synctest.Wait()
		require.NoError(t, m.Close(t.Context()))
		require.NoError(t, m.Close(t.Context()), "again")
		err = m.Run(t.Context(), func(context.Context, *Partition) error { return nil })
		require.ErrorContains(t, err, "not after Close")
	})
}

func TestOnlyTheConsumerClientJoinsTheGroup(t *testing.T) {
	callbacks := 0
	callback := func(context.Context, *kgo.Client, map[string][]int32) { callbacks++ }
	ended, end := context.WithCancel(context.WithValue(t.Context(), kgosamples.AnyHook{}, 1))
	end()
	user := func(*testing.T) []kgo.Opt {
		return []kgo.Opt{
			kgo.SeedBrokers("broker.invalid:9092"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("in"),
			kgo.WithContext(ended),
			kgo.ProducerBatchCompression(kgo.ZstdCompression(), kgo.NoCompression()),
			kgo.InstanceID("pod-3"),
			kgo.DisableAutoCommit(),
			kgo.OnPartitionsAssigned(callback),
			kgo.OnPartitionsRevoked(callback),
			kgo.OnPartitionsLost(callback),
			kgo.MetadataMinAge(500 * time.Millisecond),
			kgo.ProducerLinger(50 * time.Millisecond),
			kgo.MaxBufferedRecords(3), kgo.MaxBufferedBytes(9000), kgo.ProducerBatchMaxBytes(700_000),
			kgo.RecordPartitioner(kgo.LeastBackupPartitioner()),
			kgo.ConsumeStartOffset(kgo.NewOffset().At(5)),
			kgo.FetchMaxWait(70 * time.Millisecond),
		}
	}
	for name, more := range map[string][]kgo.Opt{
		"the default balancer":     nil,
		"an eager balancer":        {kgo.Balancers(kgo.RangeBalancer(), kgo.RoundRobinBalancer())},
		"balanced by the servers":  {kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer())},
		"pinned versions":          {kgo.MaxVersions(kversion.V2_8_0())},
		"a limit for each topic":   {kgo.ProducerBatchMaxBytesFn(func(string) int32 { return 4096 })},
		"static, with a long name": {kgo.InstanceID(strings.Repeat("i", 200))},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m, err := New(validOptions(t, option(func(c *config) { c.kafka = append(user(nil), more...) }), TransactionTimeout(20*time.Second))...)
				require.NoError(t, err)
				defer func() { require.NoError(t, m.Close(context.Background())) }()
				m.topics.Limits.Snapshot.Store(100_000)

				for _, version := range []int16{0, 1, 2} {
					require.NoError(t, kgo.ValidateOpts(m.cfg.user.ProducerOptions(version)...))
				}
				producer, err := kgo.NewClient(m.cfg.user.ProducerOptions(2)...)
				require.NoError(t, err)
				defer producer.Close()

				for what, cl := range map[string]*kgo.Client{"consumer": m.group.Client, "reader": m.reader, "producer": producer} {
					require.Equal(t, 1, cl.Context().Value(kgosamples.AnyHook{}), what)
					require.NoError(t, cl.Context().Err(), "%s: it lives until Close", what)
					require.Equal(t, true, cl.OptValue(kgo.DisableAutoCommit), what)
					require.Empty(t, cl.OptValue(kgo.ConsumeTopics), "%s: nothing is consumed before Run, and a group without topics is not joined", what)
				}
				require.Equal(t, []any{"", false}, producer.OptValues(kgo.TransactionalID), "partitions share the client")
				require.Equal(t, 500*time.Millisecond, m.reader.OptValue(kgo.MetadataMinAge))
				for _, cl := range []*kgo.Client{m.reader, producer} {
					for _, callback := range []any{kgo.OnPartitionsAssigned, kgo.OnPartitionsRevoked, kgo.OnPartitionsLost} {
						if f, _ := cl.OptValue(callback).(kafkaopts.PartitionsFunc); f != nil {
							f(t.Context(), cl, nil)
						}
					}
				}

				require.Zero(t, callbacks, "the user's callbacks are for the group's member")

				require.Equal(t, int8(1), m.group.Client.OptValue(kgo.FetchIsolationLevel))
				require.Equal(t, 70*time.Millisecond, m.group.Client.OptValue(kgo.FetchMaxWait))
				require.Equal(t, "orders", m.group.Client.OptValue(kgo.ConsumerGroup))
				require.Equal(t, m.cfg.user.InstanceID != nil, m.group.Client.OptValues(kgo.InstanceID)[1])
				require.NotNil(t, m.group.Client.OptValue(kgo.AdjustFetchOffsetsFn))
				require.Equal(t, m.cfg.user.ServerSide, m.group.Client.OptValue(kgo.ServerSideBalancer))
				require.Equal(t, kgo.NoResetOffset(), m.group.Client.OptValue(kgo.ConsumeResetOffset), "a position is never reset")
			})
		})
	}
}

func TestFetchMaxWaitDefaultsToHalfASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, err := New(validOptions(t)...)
		require.NoError(t, err)
		defer func() { require.NoError(t, m.Close(context.Background())) }()
		require.Equal(t, 500*time.Millisecond, m.group.Client.OptValue(kgo.FetchMaxWait))
	})
}

func TestTheUsersPartitionerAppliesOnlyToOutputs(t *testing.T) {
	p := producer.SnapshotPartitioner{Topic: "state", Other: kgo.BasicConsistentPartitioner(func(string) func(*kgo.Record, int) int {
		return func(_ *kgo.Record, n int) int { return n - 1 }
	})}
	require.Equal(t, 3, p.ForTopic("state").Partition(&kgo.Record{Partition: 3}, 8))
	require.Equal(t, 7, p.ForTopic("out").Partition(&kgo.Record{Partition: 3}, 8))
}

func TestAnOversizedRecordIsRefusedBeforeSending(t *testing.T) {
	for _, c := range []struct {
		name  string
		kafka []kgo.Opt
		topic int32 // the snapshot topic's max.message.bytes, 0: not known
		limit int
	}{
		{"kgo's default", nil, 0, 1000012},
		{"the topic's, lower, with compression", nil, 5000, 1000012},
		{"the topic's, lower", []kgo.Opt{kgo.ProducerBatchCompression(kgo.NoCompression())}, 5000, 5000},
		{"kgo's, lower", []kgo.Opt{kgo.ProducerBatchMaxBytes(3000)}, 5000, 3000},
	} {
		t.Run(c.name, func(t *testing.T) {
			cfg, err := configOf(t, validOptions(t, Kafka(c.kafka...))...)
			require.NoError(t, err)
			m := offlineModule(cfg, "in")
			m.topics.Limits.Snapshot.Store(c.topic)
			require.NoError(t, m.topics.Limits.Check("state", c.limit-topics.BatchOverhead))
			err = m.topics.Limits.Check("state", c.limit-topics.BatchOverhead+1)
			require.ErrorIs(t, err, ErrRecordTooLarge)
			require.ErrorContains(t, err, fmt.Sprint(c.limit-topics.BatchOverhead+1))
			require.ErrorContains(t, err, fmt.Sprint(c.limit-topics.BatchOverhead))
			require.ErrorContains(t, err, "topic state")
			require.Equal(t, c.limit == int(c.topic), strings.Contains(err.Error(), "restart the service after raising"), "it is read once")
			if c.limit == int(c.topic) {
				require.NoError(t, m.topics.Limits.Check("out", c.limit), "other topics have limits of their own")
			}

			p := m.newPartition(0, new(outage.Tracker), txnsize.First(1))
			defer p.ownership.Terminate(ErrClosed)
			err = p.Write(t.Context(), Snapshot{Key: []byte("small"), Value: []byte("v")}, Snapshot{Key: []byte("big"), Value: make([]byte, c.limit)})
			require.ErrorIs(t, err, ErrRecordTooLarge)
			require.ErrorContains(t, err, `snapshot 1, key "big"`)
			err = p.Apply(t.Context(), Batch{Outputs: []*kgo.Record{{Topic: "out", Value: make([]byte, 2_000_000)}}})
			require.ErrorIs(t, err, ErrRecordTooLarge)
			require.ErrorContains(t, err, "output 0")
			require.Zero(t, p.ownership.Queue.Len(), "the write is not queued")
		})
	}
}

func TestAnInvalidBatchIsRefusedBeforeSending(t *testing.T) {
	cfg := defaults()
	cfg.snapshotTopic = "state"
	m := offlineModule(cfg, "in")
	key := []byte("k")
	for _, c := range []struct {
		name string
		b    Batch
		says string
	}{
		{"no key", Batch{Snapshots: []Snapshot{{Key: key}, {Value: []byte("v")}}}, ": no key"},
		{"an empty key", Batch{Snapshots: []Snapshot{{Key: []byte{}}}}, "snapshot 0, for topic state: no key"},
		{"the library's header", Batch{Snapshots: []Snapshot{{Key: key, Headers: []kgo.RecordHeader{{Key: "persistence.source-offset"}}}}}, `"persistence.source-offset"`},
		{"the library's other header", Batch{Snapshots: []Snapshot{{Key: key, Headers: []kgo.RecordHeader{{Key: "persistence.committable-offset"}}}}}, `"persistence.committable-offset"`},
		{"a nil output", Batch{Outputs: []*kgo.Record{nil}}, "output 0: nil"},
		{"an output for no topic", Batch{Outputs: []*kgo.Record{{}}}, "output 0: no topic"},
		{"an output with an invalid topic name", Batch{Outputs: []*kgo.Record{{Topic: strings.Repeat("t", 250)}}}, "(250 bytes)"},
		{"an output for the snapshot topic", Batch{Outputs: []*kgo.Record{{Topic: "state"}}}, "use Snapshots"},
		{"another partition's record", Batch{Snapshots: []Snapshot{{Key: key}}, Through: &kgo.Record{Topic: "in", Partition: 4}}, "record of partition 4 of in does not belong to partition 0 of in"},
		{"another topic's record", Batch{Snapshots: []Snapshot{{Key: key}}, Through: &kgo.Record{Topic: "out"}}, "record of partition 0 of out"},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := m.newPartition(0, new(outage.Tracker), txnsize.First(1))
			defer p.ownership.Terminate(ErrClosed)
			err := p.Apply(t.Context(), c.b)
			requireNotWritten(t, err)
			require.ErrorContains(t, err, c.says)
			require.Zero(t, p.ownership.Queue.Len())
		})
	}
}

func TestAnEmptyBatchDoesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := offlineModule(defaults(), "in").newPartition(0, new(outage.Tracker), txnsize.First(1))
		require.NoError(t, r.Write(t.Context()))
		require.NoError(t, r.Apply(t.Context(), Batch{}))
		require.Zero(t, r.ownership.Queue.Len())
		r.ownership.Terminate(ErrLost)
		require.ErrorIs(t, r.Apply(t.Context(), Batch{}), ErrLost, "an empty batch still reports the end of the ownership")
	})
}

// kgo reorders an option's codec slice in place for each new client, and the producer clients are created
// concurrently.
func TestConcurrentlyCreatedClientsShareNoCodecSlice(t *testing.T) {
	for name, codec := range map[string]kgo.CompressionCodec{"none": kgo.NoCompression(), "zstd": kgo.ZstdCompression()} {
		t.Run(name, func(t *testing.T) {
			m, err := New(validOptions(t, Kafka(kgo.SeedBrokers("127.0.0.1:1"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("orders"), kgo.ProducerBatchCompression(codec)))...)
			require.NoError(t, err)
			defer func() { require.NoError(t, m.Close(context.Background())) }()
			var made sync.WaitGroup
			for range 4 {
				made.Go(func() {
					cl, err := kgo.NewClient(m.cfg.user.ProducerOptions(2)...)
					if err != nil {
						t.Error(err)
						return
					}
					defer cl.Close()
					if c, _ := cl.OptValue(kgo.WithCompressor).(kgo.Compressor); c != m.cfg.user.Compressor || (c == nil) != (name == "none") {
						t.Error("one compressor serves all clients")
					}
				})
			}
			made.Wait()
		})
	}
}

// The environment overrides the options, so a choice needs no new build.
func TestTheEnvironmentSetsMismatchChoices(t *testing.T) {
	t.Setenv("PERSISTENCE_ON_MISMATCH", "OffsetAhead=Resume, SnapshotsEmptied=Accept")
	c, err := configOf(t, validOptions(t, OnMismatch(OffsetAhead, Accept), OnMismatch(OffsetBehind, Rebuild))...)
	require.NoError(t, err)
	require.Equal(t, Resume, c.choice(OffsetAhead))
	require.Equal(t, Accept, c.choice(SnapshotsEmptied))
	require.Equal(t, Rebuild, c.choice(OffsetBehind))
	for text, says := range map[string]string{
		"Ahead=Resume":            `invalid entry "Ahead=Resume"; use comma-separated MISMATCH=CHOICE`,
		"OffsetAhead":             "use comma-separated MISMATCH=CHOICE",
		"OffsetAhead=resume":      "use comma-separated MISMATCH=CHOICE",
		"OffsetAhead=Fail,":       `invalid entry ""`,
		"OffsetAboveInput=Accept": "OnMismatch(OffsetAboveInput, Accept): only [Fail Rebuild Refuse] are allowed",
	} {
		t.Setenv("PERSISTENCE_ON_MISMATCH", text)
		_, err := configOf(t, validOptions(t)...)
		require.ErrorContains(t, err, says)
	}
}
