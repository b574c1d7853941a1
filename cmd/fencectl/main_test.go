package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

func TestMain(m *testing.M) {
	if os.Getenv(asCommand) != "" { // a test has started this binary as fencectl
		main()
	}
	goleak.VerifyTestMain(m)
}

const asCommand = "FENCECTL_TEST_AS_COMMAND"

// fixture is an in-process cluster with the topics "orders" and "state", of two partitions each.
type fixture struct {
	*testing.T
	cluster *kfake.Cluster
	ctx     context.Context
	cl      *kgo.Client
	brokers string
}

func newFixture(t *testing.T, opts ...kfake.Opt) *fixture {
	t.Helper()
	c, err := fakekafka.New(append([]kfake.Opt{kfake.NumBrokers(1), kfake.SeedTopics(2, "orders")}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	require.NoError(t, c.CreateTopic("state", 2, map[string]string{"cleanup.policy": "compact"}))
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return &fixture{T: t, cluster: c, ctx: ctx, brokers: strings.Join(c.ListenAddrs(), ",")}
}

func (b *fixture) client(opts ...kgo.Opt) *kgo.Client {
	b.Helper()
	cl, err := kgo.NewClient(append([]kgo.Opt{kgo.SeedBrokers(b.cluster.ListenAddrs()...), kgo.RecordPartitioner(kgo.ManualPartitioner())}, opts...)...)
	require.NoError(b, err)
	b.Cleanup(cl.Close)
	return cl
}

// newProcessedFixture returns a fixture whose service has folded five records and stopped: it updated
// order-0 and order-1 twice each, and deleted order-2.
func newProcessedFixture(t *testing.T) *fixture {
	t.Helper()
	b := newFixture(t)
	b.cl = b.client()
	for _, e := range []struct{ key, value string }{{"order-0", "1"}, {"order-1", "1"}, {"order-0", "2"}, {"order-2", "1"}, {"order-1", "2"}} {
		require.NoError(b, b.cl.ProduceSync(b.ctx, &kgo.Record{Topic: "orders", Key: []byte(e.key), Value: []byte(e.value)}).FirstErr())
	}
	m, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(b.cluster.ListenAddrs()...), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("orders"), kgo.FetchMaxWait(50*time.Millisecond)),
		persistence.SnapshotTopic("state"), persistence.TransactionalIDPrefix("p"), persistence.Logger(slog.New(slog.DiscardHandler)))
	require.NoError(b, err)
	ctx, stop := context.WithCancel(b.ctx)
	defer stop()
	other, once := make(chan struct{}), new(sync.Once)
	err = m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		if p.ID() == 1 {
			once.Do(func() { close(other) })
		}
		for {
			events, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, e := range events {
				s := persistence.Snapshot{Key: e.Key, Value: e.Value, SourceOffset: e.Offset}
				if string(e.Key) == "order-2" {
					s.Value = nil
				}
				if err := p.Apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{s}, Through: e}); err != nil {
					return err
				}
				if e.Offset == 4 {
					b.await(other) // wait for the takeover of partition 1
					stop()
				}
			}
		}
	})
	require.NoError(b, err)
	require.NoError(b, m.Close(b.ctx))
	return b
}

// call runs fencectl with args and checks its exit status.
func (b *fixture) call(want int, args ...string) (stdout, stderr string) {
	b.Helper()
	var out, err bytes.Buffer
	got := run(b.ctx, append(args, "--brokers", b.brokers), &out, &err)
	require.Equal(b, want, got, "%v\n%s\n%s", args, out.String(), err.String())
	return out.String(), err.String()
}

// objects parses one JSON object per line.
func (b *fixture) objects(text string) (all []map[string]any) {
	b.Helper()
	for line := range strings.Lines(text) {
		var o map[string]any
		require.NoError(b, json.Unmarshal([]byte(line), &o), line)
		all = append(all, o)
	}
	return all
}

var serviceFlags = []string{"--group", "g", "--input", "orders", "--snapshots", "state"}

func serviceArgs(name string, more ...string) []string {
	return append(append([]string{name}, serviceFlags...), more...)
}

func TestHealthyServicePassesAllChecks(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	text, _ := b.call(exitOK, serviceArgs("doctor", "--prefix", "p")...)
	for _, s := range []string{"ok    partitions: orders has 2, state has 2", "ok    cleanup.policy: compact", "warn  replication", "ok    prefix: 2 transactional IDs of the service",
		"ok    snapshots: all 2 partitions can be read to their ends", "ok    transaction.version: 2"} {
		require.Contains(t, text, s)
	}
	require.NotContains(t, text, "FAIL")
	require.NotContains(t, text, "min.insync.replicas=2", "with one replica that would stop all writes")
	text, _ = b.call(exitOK, serviceArgs("doctor", "--prefix", "p", "--format", "json")...)
	checks := make(map[any]any)
	for _, o := range b.objects(text) {
		checks[o["check"]] = o["status"]
	}
	require.Equal(t, "ok", checks["cleanup.policy"])
	require.Equal(t, "warn", checks["min.insync.replicas"])

	text, _ = b.call(exitOK, serviceArgs("verify", "--format", "json")...)
	rows := b.objects(text)
	require.Len(t, rows, 2)
	require.Equal(t, "ours", rows[0]["commit"])
	require.EqualValues(t, 5, rows[0]["committed"])
	require.EqualValues(t, 5, rows[0]["committable_offset"])
	require.Equal(t, "ours", rows[1]["commit"], "the takeover has committed")
	require.Zero(t, rows[1]["committed"])
	text, _ = b.call(exitOK, serviceArgs("verify")...)
	require.Contains(t, text, "MISMATCHES")

	text, _ = b.call(exitOK, "transactions", "--snapshots", "state", "--prefix", "p")
	require.Contains(t, text, "no transaction is open on state")
}

func TestLagIsToTheHighWatermark(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	tx := b.client(kgo.TransactionalID("other"))
	require.NoError(t, tx.BeginTransaction())
	require.NoError(t, tx.ProduceSync(b.ctx, &kgo.Record{Topic: "orders", Key: []byte("k")}, &kgo.Record{Topic: "state", Partition: 1, Key: []byte("k")}).FirstErr())
	text, _ := b.call(exitOK, serviceArgs("lag", "--format", "json")...)
	rows := b.objects(text)
	require.Len(t, rows, 3)
	require.EqualValues(t, 5, rows[0]["committed"])
	require.EqualValues(t, 1, rows[0]["lag"], "the open transaction's record counts as lag")
	require.EqualValues(t, 1, rows[0]["input_open"])
	require.EqualValues(t, 1, rows[1]["snapshots_open"])
	require.EqualValues(t, 1, rows[2]["lag"], "in total")
	text, _ = b.call(exitOK, serviceArgs("lag", "--partition", "1", "--format", "json")...)
	require.Len(t, b.objects(text), 2)
	b.call(exitUsage, serviceArgs("lag", "--partition", "9")...)
	_, note := b.call(exitOK, "lag", "--group", "gorp", "--input", "orders", "--snapshots", "state")
	require.Contains(t, note, "group gorp does not exist or has no committed offsets")
}

func TestKeysAndValuesAreTheNewestCommitted(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	text, _ := b.call(exitOK, "keys", "--snapshots", "state")
	require.Contains(t, text, "order-0")
	require.Contains(t, text, "order-1")
	require.NotContains(t, text, "order-2", "it was deleted")
	text, note := b.call(exitOK, "keys", "--snapshots", "state", "--limit", "1", "--format", "json")
	require.Len(t, b.objects(text), 1)
	require.Contains(t, note, "1 of 2 keys")

	text, note = b.call(exitOK, "get", "order-1", "--snapshots", "state")
	require.Equal(t, "2", text, "only the value is printed")
	require.Contains(t, note, "source offset 4")
	text, _ = b.call(exitOK, "get", "--key-format", "hex", "--snapshots", "state", "--format", "json", "6f726465722d31")
	require.Equal(t, "Mg==", b.objects(text)[0]["value_base64"])
	_, note = b.call(exitProblem, "get", "order-2", "--snapshots", "state")
	require.Contains(t, note, "was deleted")
	_, note = b.call(exitProblem, "get", "nobody", "--snapshots", "state")
	require.Contains(t, note, "no snapshot")
}

func TestGetReportsAnOlderCopyInAnotherPartition(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.cl = b.client()
	now := time.Now()
	for key, newer := range map[string]int32{"a": 0, "b": 1} {
		older := 1 - newer
		require.NoError(t, b.cl.ProduceSync(b.ctx,
			&kgo.Record{Topic: "state", Partition: newer, Key: []byte(key), Value: []byte("new"), Timestamp: now},
			&kgo.Record{Topic: "state", Partition: older, Key: []byte(key), Value: []byte("old"), Timestamp: now.Add(-time.Hour)}).FirstErr())
		text, note := b.call(exitOK, "get", key, "--snapshots", "state")
		require.Equal(t, "new", text)
		require.Contains(t, note, fmt.Sprintf("the key is in partition %d too; the newer one is shown", older))
		require.Contains(t, note, fmt.Sprintf("fencectl: partition %d, log offset", newer))
	}
	require.NoError(t, b.cl.ProduceSync(b.ctx,
		&kgo.Record{Topic: "state", Partition: 1, Key: []byte("moved"), Value: []byte("new"), Timestamp: now},
		&kgo.Record{Topic: "state", Partition: 0, Key: []byte("moved"), Timestamp: now.Add(-time.Millisecond)}).FirstErr())
	_, note := b.call(exitOK, "get", "moved", "--snapshots", "state")
	require.NotContains(t, note, "too", "its state is in one partition")
}

func TestHistoryShowsTheTransactionOutcomeOfEachVersion(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	for _, end := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
		tx := b.client(kgo.TransactionalID("other"))
		require.NoError(t, tx.BeginTransaction())
		require.NoError(t, tx.ProduceSync(b.ctx, &kgo.Record{Topic: "state", Key: []byte("order-0")}).FirstErr())
		tx.PurgeTopicsFromProducing("")
		require.NoError(t, tx.EndTransaction(b.ctx, end))
	}
	tx := b.client(kgo.TransactionalID("open"))
	require.NoError(t, tx.BeginTransaction())
	require.NoError(t, tx.ProduceSync(b.ctx, &kgo.Record{Topic: "state", Key: []byte("order-0"), Value: []byte("x")}).FirstErr())
	text, _ := b.call(exitOK, "history", "order-0", "--snapshots", "state", "--format", "json")
	var states []any
	for _, o := range b.objects(text) {
		states = append(states, o["state"])
	}
	require.Equal(t, []any{"committed", "committed", "aborted", "committed", "open"}, states)
	b.call(exitProblem, "history", "nobody", "--snapshots", "state")

	_, note := b.call(exitOK, "get", "order-1", "--snapshots", "state")
	require.Contains(t, note, "has an open transaction: reading only up to the last stable offset")
	text, _ = b.call(exitOK, "transactions", "--snapshots", "state")
	require.Contains(t, text, "forceTerminateTransaction --transactionalId open")
	text, _ = b.call(exitOK, "transactions", "--snapshots", "state", "--format", "json")
	o := b.objects(text)[0]
	require.Equal(t, "open", o["transactional_id"])
	require.Equal(t, "transaction open", o["condition"])
	text, _ = b.call(exitOK, serviceArgs("doctor", "--prefix", "p")...)
	require.Contains(t, text, "warn  snapshots, partition 0: an open transaction")
}

func TestDoctorChecksOnePartition(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	tx := b.client(kgo.TransactionalID("open"))
	require.NoError(t, tx.BeginTransaction())
	require.NoError(t, tx.ProduceSync(b.ctx, &kgo.Record{Topic: "state", Partition: 1, Key: []byte("k")}).FirstErr())
	text, _ := b.call(exitOK, serviceArgs("doctor", "--prefix", "p", "--partition", "0")...)
	require.Contains(t, text, "ok    snapshots: partition 0 can be read to its end")
	text, _ = b.call(exitOK, serviceArgs("doctor", "--prefix", "p", "--partition", "1")...)
	require.Contains(t, text, "warn  snapshots, partition 1: an open transaction")
	_, note := b.call(exitUsage, serviceArgs("doctor", "--prefix", "p", "--partition", "2")...)
	require.Contains(t, note, "--partition 2: the topic has only partitions 0 to 1")
}

func TestDoctorReportsMisconfiguredTopics(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	require.NoError(t, b.cluster.CreateTopic("deletes", 3, map[string]string{"cleanup.policy": "delete"}))
	for _, id := range []string{"p-snapshot-shared-x", "p-3"} {
		b.cl = b.client(kgo.TransactionalID(id))
		_, _, err := b.cl.ProducerID(b.ctx)
		require.NoError(t, err)
	}
	text, _ := b.call(exitProblem, "doctor", "--group", "g", "--input", "orders", "--snapshots", "deletes", "--prefix", "p", "--transaction-timeout", "20m")
	for _, s := range []string{
		"FAIL  partitions: orders has 2, deletes has 3. The input and snapshot topics must be co-partitioned. Use a snapshot topic with 2",
		"FAIL  cleanup.policy: delete. With delete, the state of keys that do not change is lost: kafka-configs.sh",
		"warn  prefix: 1 transactional IDs of the service, others that begin with p-: 1 p-3",
	} {
		require.Contains(t, text, s)
	}
	text, _ = b.call(exitProblem, "doctor", "--group", "g", "--input", "nothing", "--snapshots", "state", "--prefix", "p")
	require.Contains(t, text, "FAIL  input topic: describing topic nothing: UNKNOWN_TOPIC_OR_PARTITION")
}

// Checks that did not run are reported neither as passed nor as failed.
func TestDoctorReportsATimeout(t *testing.T) {
	b := newProcessedFixture(t)
	_, release := b.blockRequest(kmsg.DescribeTransactions, 1)
	defer release(false)
	text, note := b.call(exitIncomplete, serviceArgs("doctor", "--prefix", "p", "--timeout", "2s")...)
	require.NotContains(t, text, "cannot check")
	require.Contains(t, note, "timed out after 2s; increase --timeout")
}

func TestInterruptedDoctorReportsNoTopicFailure(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	ctx, interrupt := context.WithCancel(b.ctx)
	b.ctx = ctx
	b.cluster.ControlKey(kmsg.Metadata.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.cluster.KeepControl()
		if topics := r.(*kmsg.MetadataRequest).Topics; topics != nil && len(topics) == 0 {
			return nil, nil, false // the request lists only the brokers
		}
		interrupt()
		return nil, errors.New("lost"), true
	})
	text, note := b.call(exitIncomplete, serviceArgs("doctor", "--prefix", "p")...)
	require.NotContains(t, text, "topic")
	require.Contains(t, note, "not everything was checked: context canceled")
}

func TestDoctorChecksTheTopicsOfOutputsAndDeadLetters(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	require.NoError(t, b.cluster.CreateTopic("invoices", 2, nil))
	require.NoError(t, b.cluster.CreateTopic("dead", 1, map[string]string{"cleanup.policy": "compact", "retention.ms": "3600000", "max.message.bytes": "1000"}))
	text, _ := b.call(exitProblem, serviceArgs("doctor", "--prefix", "p", "--outputs", "invoices,mails", "--dead-letters", "dead")...)
	for _, s := range []string{
		"warn  topic invoices: 2 partitions, 1 replicas, min.insync.replicas 1. Three replicas with min.insync.replicas=2",
		"FAIL  topic mails: describing topic mails: UNKNOWN_TOPIC_OR_PARTITION",
		"FAIL  dead letters' cleanup.policy: compact. A compacted topic keeps only the latest dead letter of each key",
		"warn  dead letters' retention.ms: dead letters are deleted after 1h0m0s. Retain them for at least 7 days",
		"warn  dead letters' max.message.bytes: 1000, and the input has 1048588. An oversized dead letter",
	} {
		require.Contains(t, text, s)
	}
	_, note := b.call(exitUsage, serviceArgs("doctor", "--prefix", "p", "--outputs", "a,,b")...)
	require.Contains(t, note, `--outputs "a,,b": must be a comma-separated list of TOPIC`)
}

func TestVerifyNamesAMismatch(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	var ahead kadm.Offsets
	ahead.AddOffset("orders", 0, 5, -1)
	require.NoError(t, b.cl.ProduceSync(b.ctx, &kgo.Record{Topic: "orders", Key: []byte("k")}).FirstErr())
	ahead.AddOffset("orders", 0, 6, -1)
	require.Eventually(t, func() bool { return kadm.NewClient(b.cl).CommitAllOffsets(b.ctx, "g", ahead) == nil }, 30*time.Second, 10*time.Millisecond)
	text, _ := b.call(exitProblem, serviceArgs("verify")...)
	require.Contains(t, text, "OffsetAhead")
	require.Contains(t, text, "OnMismatch(OffsetAhead, Resume)")
	text, _ = b.call(exitProblem, serviceArgs("verify", "--format", "json")...)
	require.Equal(t, "OffsetAhead", b.objects(text)[0]["mismatches"].([]any)[0].(map[string]any)["name"])

	b.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Topic: "state", Partitions: []int32{1}, Err: kerr.TopicAuthorizationFailed, Count: -1})
	text, note := b.call(exitProblem, serviceArgs("verify")...)
	require.Contains(t, text, "OnMismatch(OffsetAhead, Resume)", "the mismatch is explained although the lookup of another partition fails")
	require.Contains(t, note, "inspecting partition 1 of orders and state: TOPIC_AUTHORIZATION_FAILED")
}

func TestUsageErrorsAreReportedTogether(t *testing.T) {
	var out, err bytes.Buffer
	require.Equal(t, exitUsage, run(context.Background(), []string{"lag", "--partition", "x", "--format", "xml", "--sasl", "plain", "--tls-ca", "f", "more"}, &out, &err))
	for _, s := range []string{"--group GROUP is required", "--input TOPIC is required", `--partition "x"`, `--format "xml": must be text or json`, "--sasl-user is required",
		"a password is required", "--tls-ca requires --tls", `["more"]: unexpected arguments`, "fencectl help lag"} {
		require.Contains(t, err.String(), s)
	}
	require.Empty(t, out.String())
	require.Equal(t, exitUsage, run(context.Background(), []string{"lag", "---group"}, &out, &err))
	require.Contains(t, err.String(), "bad flag syntax: ---group")
	require.Equal(t, exitUsage, run(context.Background(), nil, &out, &err))
	require.Equal(t, exitUsage, run(context.Background(), []string{"nothing"}, &out, &err))
	require.Equal(t, exitUsage, run(context.Background(), []string{"help", "nothing"}, &out, &err))
	for _, c := range commands() {
		out.Reset()
		require.Equal(t, exitOK, run(context.Background(), []string{"help", c.name}, &out, &err))
		require.Contains(t, out.String(), "Usage: fencectl "+c.name)
		require.Contains(t, out.String(), "Exit status:")
		require.Equal(t, exitOK, run(context.Background(), []string{c.name, "--help"}, &out, &err))
	}
	out.Reset()
	require.Equal(t, exitOK, run(context.Background(), []string{"help"}, &out, &err))
	require.Contains(t, out.String(), "doctor")
}

func TestUnreachableClusterIsAnError(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	address := l.Addr().String()
	require.NoError(t, l.Close())
	var out, errs bytes.Buffer
	require.Equal(t, exitIncomplete, run(context.Background(), []string{"transactions", "--snapshots", "state", "--brokers", address, "--timeout", "2s"}, &out, &errs))
	require.Contains(t, errs.String(), "cannot connect to "+address)
}

func TestSASLAndTLS(t *testing.T) {
	certificate, authority := newCertificate(t)
	b := newFixture(t, kfake.TLS(&tls.Config{Certificates: []tls.Certificate{certificate}}), kfake.EnableSASL(), kfake.Superuser("SCRAM-SHA-256", "admin", "secret"))
	ca := filepath.Join(t.TempDir(), "ca.pem")
	require.NoError(t, os.WriteFile(ca, authority, 0o600))
	password := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(password, []byte("secret\n"), 0o600))
	pool := x509.NewCertPool()
	require.True(t, pool.AppendCertsFromPEM(authority))
	admin := b.client(kgo.DialTLSConfig(&tls.Config{RootCAs: pool}), kgo.SASL(scram.Auth{User: "admin", Pass: "secret"}.AsSha256Mechanism()))
	require.NoError(t, admin.ProduceSync(b.ctx, &kgo.Record{Topic: "state", Key: []byte("k"), Value: []byte("v")}).FirstErr())

	secure := []string{"get", "k", "--snapshots", "state", "--tls", "--tls-ca", ca, "--sasl", "scram-sha-256", "--sasl-user", "admin", "--timeout", "5s"}
	text, _ := b.call(exitOK, append(secure, "--sasl-password-file", password)...)
	require.Equal(t, "v", text)
	t.Setenv(connection.PasswordEnv, "secret")
	text, _ = b.call(exitOK, secure...)
	require.Equal(t, "v", text)
	t.Setenv(connection.PasswordEnv, "wrong")
	_, note := b.call(exitIncomplete, secure...)
	require.Contains(t, note, "cannot connect to")
	b.call(exitIncomplete, "get", "k", "--snapshots", "state", "--timeout", "2s") // without TLS
	b.call(exitUsage, "get", "k", "--snapshots", "state", "--tls", "--tls-ca", password)
}

// doctor runs with the service's own credentials, and lists the ACLs that they lack.
func TestDoctorChecksACLs(t *testing.T) {
	allow := func(resource kmsg.ACLResourceType, name string, ops ...kmsg.ACLOperation) (acls []kfake.ACL) {
		for _, op := range ops {
			acls = append(acls, kfake.ACL{Resource: resource, Name: name, Pattern: kmsg.ACLResourcePatternTypeLiteral, Operation: op, Allow: true})
		}
		return acls
	}
	read, describe := kmsg.ACLOperationRead, kmsg.ACLOperationDescribe
	acls := slices.Concat(
		allow(kmsg.ACLResourceTypeTopic, "orders", read, describe),
		allow(kmsg.ACLResourceTypeTopic, "state", read, describe),
		allow(kmsg.ACLResourceTypeGroup, "g", read, describe))
	b := newFixture(t, kfake.EnableSASL(), kfake.EnableACLs(), kfake.Superuser("PLAIN", "admin", "secret"), kfake.User("PLAIN", "service", "secret", acls...))
	t.Setenv(connection.PasswordEnv, "secret")
	text, note := b.call(exitProblem, serviceArgs("doctor", "--prefix", "p", "--sasl", "plain", "--sasl-user", "service")...)
	require.Contains(t, text, "ok    ACLs of topic orders: needed: READ, DESCRIBE; missing: -")
	require.Contains(t, text, "FAIL  ACLs of topic state: needed: READ, WRITE, DESCRIBE, DESCRIBE_CONFIGS; missing: WRITE, DESCRIBE_CONFIGS. Grant the missing ACLs")
	require.Contains(t, text, "FAIL  ACLs of TransactionalId p-snapshot-*: TRANSACTIONAL_ID_AUTHORIZATION_FAILED")
	require.Contains(t, text, "warn  snapshot topic's settings: cannot check: TOPIC_AUTHORIZATION_FAILED")
	require.Contains(t, text, "warn  recommended ACLs: READ is missing on __consumer_offsets")
	require.Contains(t, note, "sends the password unencrypted")

	text, _ = b.call(exitOK, serviceArgs("doctor", "--prefix", "p", "--sasl", "plain", "--sasl-user", "admin")...)
	require.Contains(t, text, "ok    ACLs of topic state")
	require.NotContains(t, text, "recommended ACLs")
	require.Contains(t, text, "ok    ACLs of TransactionalId p-snapshot-*: Describe is allowed on p-snapshot-0; Write is needed too")
}

// Without Describe on its transactional ID, a transaction is not reported as hanging, and no abort command is
// printed.
func TestNoAbortIsAdvisedWithoutTheDescribeACL(t *testing.T) {
	read := kfake.ACL{Resource: kmsg.ACLResourceTypeTopic, Name: "state", Pattern: kmsg.ACLResourcePatternTypeLiteral, Operation: kmsg.ACLOperationRead, Allow: true}
	describe := read
	describe.Operation = kmsg.ACLOperationDescribe
	b := newFixture(t, kfake.EnableSASL(), kfake.EnableACLs(), kfake.Superuser("PLAIN", "admin", "secret"),
		kfake.User("PLAIN", "service", "secret", read), kfake.User("PLAIN", "guest", "secret", describe))
	t.Setenv(connection.PasswordEnv, "secret")
	admin := b.client(kgo.SASL(plain.Auth{User: "admin", Pass: "secret"}.AsMechanism()), kgo.TransactionalID("migration"))
	require.NoError(t, admin.BeginTransaction())
	require.NoError(t, admin.ProduceSync(b.ctx, &kgo.Record{Topic: "state", Key: []byte("k"), Value: []byte("v")}).FirstErr())

	as := func(user string) []string {
		return []string{"transactions", "--snapshots", "state", "--sasl", "plain", "--sasl-user", user}
	}
	text, note := b.call(exitIncomplete, as("service")...)
	row := strings.Fields(strings.Split(text, "\n")[1])
	require.Equal(t, []string{"0", "-"}, row[:2])
	require.Equal(t, "-", row[len(row)-1], "the HANGING column")
	require.Contains(t, text, "--command-config FILE find-hanging --topic state --partition 0")
	require.Contains(t, note, "the transactional IDs of the open transactions: ")
	for _, ends := range []string{" abort --", "forceTerminateTransaction"} {
		require.NotContains(t, text, ends)
	}

	text, note = b.call(exitIncomplete, as("guest")...)
	require.Empty(t, text, "a failed lookup does not show that no transaction is open")
	require.Contains(t, note, "the transactions open on the partition: TOPIC_AUTHORIZATION_FAILED")

	text, _ = b.call(exitOK, as("admin")...)
	require.Contains(t, text, "--command-config FILE forceTerminateTransaction --transactionalId migration")
	row = strings.Fields(strings.Split(text, "\n")[1])
	require.Equal(t, "false", row[len(row)-1])
}

// doctor advises min.insync.replicas=2 only for a topic with enough replicas.
func TestDoctorAdviceFitsTheReplicationFactor(t *testing.T) {
	b := newFixture(t, kfake.NumBrokers(3), kfake.EnableSASL(), kfake.Superuser("PLAIN", "admin", "secret"))
	admin := kadm.NewClient(b.client(kgo.SASL(plain.Auth{User: "admin", Pass: "secret"}.AsMechanism())))
	t.Setenv(connection.PasswordEnv, "secret")
	for replicas, advice := range map[int16]string{2: "set 2 when the topic has three replicas, not before", 3: "--command-config FILE --alter --entity-type topics --entity-name replicated-3 --add-config min.insync.replicas=2\n"} {
		topic, compact, one := fmt.Sprint("replicated-", replicas), "compact", "1"
		_, err := admin.CreateTopic(b.ctx, 2, replicas, map[string]*string{"cleanup.policy": &compact, "min.insync.replicas": &one}, topic)
		require.NoError(t, err)
		text, _ := b.call(exitOK, "doctor", "--group", "g", "--input", "orders", "--snapshots", topic, "--prefix", "p", "--sasl", "plain", "--sasl-user", "admin")
		require.Contains(t, text, advice)
	}
}

// newCertificate returns a self-signed certificate for 127.0.0.1, and its PEM encoding.
func newCertificate(t *testing.T) (tls.Certificate, []byte) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	require.NoError(t, err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func TestDoctorFailsWhileAnOffsetStaysPending(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	cl, ctx := b.client(), t.Context()
	args := serviceArgs("doctor", "--prefix", "p")
	value := func(flag string) string { return args[slices.Index(args, flag)+1] }
	input, _, err := wire.Describe(ctx, cl, value("--input"), 0)
	require.NoError(t, err)
	id, err := wire.InitProducerID(ctx, cl, "offset-tool", time.Minute)
	require.NoError(t, err)
	require.NoError(t, wire.TxnOffsetCommit(ctx, cl, id, wire.Member{Group: value("--group"), Generation: -1},
		[]wire.Offsets{{Name: *input.Topic, ID: input.TopicID, Partitions: map[int32]wire.Commit{0: {Epoch: -1}}}}))
	out, _ := b.call(exitProblem, args...)
	require.Regexp(t, `FAIL  offsets: .*__consumer_offsets.*offset-tool`, out)
}

func TestResolveRejectsUnsafeOptions(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.call(exitOK, "resolve", "--prefix", "p")
	for _, args := range [][]string{{"--outcome", "abort"}, {"--outcome", "maybe", "--transactional-id", "x"}, {"--partition", "0"}} {
		b.call(exitUsage, append([]string{"resolve", "--prefix", "p"}, args...)...)
	}
}
