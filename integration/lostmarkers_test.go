package integration

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// Plain kgo producers end their transactions while the outputs have no leader. Kafka skips those
// markers; fencectl or the service's next write adds them.
func TestMarkersSkippedForLeaderlessPartitionsAreRestored(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Start(t, kafkatest.Nodes(3), kafkatest.NodeControl(), kafkatest.BrokerConfig("broker.session.timeout.ms", "9000"))
	type service struct {
		*kit.Env
		output   string
		producer *kgo.Client
		commit   kgo.TransactionEndTry
	}
	var services []service
	for _, commit := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryAbort, kgo.TryCommit, kgo.TryAbort} {
		w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers()}, 1)
		w.Ctx = t.Context()
		w.Seed()
		s := service{w, w.Input + "-out", w.Client(kgo.TransactionalID(format.TransactionalID(w.Prefix, 0)), kgo.TransactionTimeout(5*time.Minute),
			kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(100*time.Millisecond), kgo.UnknownTopicRetries(100)), commit}
		createOnReplicas(w, s.output, map[string]string{"min.insync.replicas": "1"}, []int32{2}, []int32{2})
		require.NoError(t, s.producer.BeginTransaction())
		require.NoError(t, s.producer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte("k"), Value: []byte("1")},
			&kgo.Record{Topic: s.output}, &kgo.Record{Topic: s.output, Partition: 1}).FirstErr())
		services = append(services, s)
	}
	bounded, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	require.NoError(t, c.Node(2).Stop(bounded))
	for _, s := range services {
		require.NoError(t, s.producer.EndTransaction(bounded, s.commit))
		s.Eventually("the coordinator reports the transaction as complete", func() bool {
			listed, _ := kadm.NewClient(s.Admin).ListTransactions(bounded, nil, []string{"CompleteCommit", "CompleteAbort"})
			return slices.Contains(listed.TransactionalIDs(), format.TransactionalID(s.Prefix, 0))
		})
	}
	require.NoError(t, c.Node(2).Start(bounded))

	call := fencectl(services[0].Env)
	for i, s := range services {
		require.EqualValues(t, 1, s.End(s.output, 0), "the marker is missing")
		visible, added := 0, 0
		if s.commit {
			visible = 1
		}
		if i < 2 {
			doctor := []string{"doctor", "--group", s.Group, "--input", s.Input, "--snapshots", s.State, "--prefix", s.Prefix}
			for _, args := range [][]string{doctor, {"transactions", "--snapshots", s.State, "--prefix", s.Prefix}, {"resolve", "--dry-run", "--prefix", s.Prefix}} {
				out, _ := call(1, args...)
				require.Contains(t, out, s.output+"-0 from offset 0")
				require.Contains(t, out, s.output+"-1 from offset 0")
			}
			opposite := []string{"commit", "abort"}[visible]
			call(1, "resolve", "--prefix", s.Prefix, "--transactional-id", format.TransactionalID(s.Prefix, 0), "--outcome", opposite)
			call(0, "resolve", "--prefix", s.Prefix, "--producer-stopped") // needed only below transaction.version 2
			call(0, doctor...)
		} else {
			o := s.StartKafka(false, []kgo.Opt{kgo.RecordPartitioner(kgo.ManualPartitioner())}).Own()
			require.NoError(t, o.Apply(s.Ctx, persistence.Batch{Outputs: []*kgo.Record{{Topic: s.output}}}))
			added = 1
		}
		require.Len(t, s.Values(0), 1+visible)
		require.Len(t, s.Read(s.output, 0), visible+added)
		require.Len(t, s.Read(s.output, 1), visible)
	}
}

// The proof of an outcome assumes that the coordinator's log has a record at every offset, and that an open or
// committed transaction has version 2 only if its epoch has no other.
func TestTheCoordinatorsLogShowsTheClientsVersion(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	w := kit.NewEnv(t, kit.Backend{Brokers: kafkatest.Shared(t, kafkatest.TransactionVersion(2)).Brokers(), TransactionVersion: 2}, 1)
	const log = "__transaction_state"
	id := w.Prefix + "-versions"
	bumps := make(map[int16]bool) // by epoch
	for _, versions := range []*kversion.Versions{kversion.Stable(), kversion.V3_9_0()} {
		cl := w.Client(kgo.TransactionalID(id), kgo.MaxVersions(versions))
		_, before, err := cl.ProducerID(w.Ctx)
		require.NoError(w, err)
		require.NoError(w, cl.BeginTransaction())
		require.NoError(w, cl.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input}).FirstErr())
		require.NoError(w, cl.EndTransaction(w.Ctx, kgo.TryCommit))
		_, after, err := cl.ProducerID(w.Ctx)
		require.NoError(w, err)
		bumps[before], bumps[after] = after != before, after != before
	}
	checked := 0
	for partition := range int32(w.PartitionsOf(log)) {
		next := int64(0)
		require.NoError(w, cursor.Scan(w.Ctx, w.Admin, log, partition, 0, func(r *kgo.Record) bool {
			require.Equal(w, next, r.Offset)
			next++
			var key kmsg.TxnMetadataKey
			var v kmsg.TxnMetadataValue
			require.NoError(w, errors.Join(key.ReadFrom(r.Key), v.ReadFrom(r.Value)))
			if key.TransactionalID == id && v.State != kmsg.TransactionStateEmpty {
				checked++
				require.Equal(w, bumps[v.ProducerEpoch], v.ClientTransactionVersion >= 2, "%+v", v)
			}
			return true
		}))
	}
	require.GreaterOrEqual(w, checked, 5)
}
