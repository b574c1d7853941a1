package integration

import (
	"crypto/rand"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// If a broker permanently rejects records, the caller gets one error that lists all of them. The other
// batches of the transaction commit.
func TestRecordsThatABrokerRejectsAreListed(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	out, compacted := w.Input+"-out", w.Input+"-compacted"
	// The limit of an hour is the default of Kafka 4.
	w.CreateTopic(out, 1, map[string]string{"message.timestamp.after.max.ms": "3600000", "max.message.bytes": "2000"})
	w.CreateTopic(compacted, 1, map[string]string{"cleanup.policy": "compact"})
	n := w.NewNetwork()
	o := w.StartKafka(false, []kgo.Opt{n.Opt()}).Own()

	good := persistence.Batch{Snapshots: []persistence.Snapshot{{Key: []byte("good"), Value: []byte("1")}}, Outputs: []*kgo.Record{{Topic: out, Value: []byte("good")}}}
	bad := persistence.Batch{Snapshots: []persistence.Snapshot{{Key: []byte("bad"), Value: []byte("1")}}, Outputs: []*kgo.Record{
		{Topic: out, Value: []byte("now")},
		{Topic: out, Key: []byte("k"), Value: []byte("tomorrow"), Timestamp: time.Now().Add(24 * time.Hour)},
		{Topic: compacted, Key: []byte("k"), Value: []byte("kept")},
		{Topic: compacted, Value: []byte("without a key")},
		{Topic: out, Value: []byte("next week"), Timestamp: time.Now().Add(7 * 24 * time.Hour)},
	}}
	end := n.Next(kmsg.EndTxn, kit.Hold)
	first := w.Queue(w.Ctx, o, good)
	end.Await()
	refused, second := w.Queue(w.Ctx, o, bad), w.Queue(w.Ctx, o, good)
	end.Release()
	require.NoError(t, kit.Await(w, first))
	require.NoError(t, kit.Await(w, second))
	err := kit.Await(w, refused)
	require.ErrorIs(t, err, kerr.InvalidTimestamp)
	require.ErrorIs(t, err, kerr.InvalidRecord)
	require.ErrorContains(t, err, "without key")
	require.Equal(t, []int{1, 3, 4}, refusedOutputs(t, err))

	noise := make([]byte, 3000)
	_, _ = rand.Read(noise)
	for reason, r := range map[error]*kgo.Record{
		persistence.ErrRecordTooLarge: {Topic: out, Value: noise},
		kerr.InvalidTopicException:    {Topic: "__consumer_offsets", Value: []byte("1")},
	} {
		err = o.Apply(w.Ctx, persistence.Batch{Outputs: []*kgo.Record{{Topic: out, Value: []byte("never")}, r}})
		require.ErrorIs(t, err, reason)
		require.Equal(t, []int{1}, refusedOutputs(t, err))
	}
	require.Len(t, w.Read(out, 0), 2)
	require.Empty(t, w.Read(compacted, 0))
	require.Equal(t, map[string]string{"good": "1"}, w.Values(0))
}

func refusedOutputs(t *testing.T, err error) (outputs []int) {
	t.Helper()
	var refused *persistence.RefusedError
	require.ErrorAs(t, err, &refused)
	for _, r := range refused.Records {
		require.Negative(t, r.Snapshot)
		outputs = append(outputs, r.Output)
	}
	return outputs
}

// The Write ACL for a topic may be created after the service has started.
func TestAWriteWaitsForTheTopicsACL(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Start(t, kafkatest.TransactionVersion(2),
		kafkatest.BrokerConfig("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
		kafkatest.BrokerConfig("allow.everyone.if.no.acl.found", "true"))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	out := w.Input + "-out"
	w.CreateTopic(out, 1, nil)
	admin := kadm.NewClient(w.Admin)
	acl := func(op kadm.ACLOperation) *kadm.ACLBuilder {
		return kadm.NewACLs().Topics(out).ResourcePatternType(kadm.ACLPatternLiteral).Operations(op).Allow("User:ANONYMOUS").AllowHosts()
	}
	// Once a topic has an ACL, every other operation on it is denied.
	_, err := admin.CreateACLs(w.Ctx, acl(kadm.OpDescribe))
	require.NoError(t, err)
	denied := func() bool {
		err := w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: out, Value: []byte("probe")}).FirstErr()
		return errors.Is(err, kerr.TopicAuthorizationFailed)
	}
	w.Eventually("writes to the topic are denied", denied)

	n := w.NewNetwork()
	o := w.StartKafka(false, []kgo.Opt{n.Opt(), kgo.MetadataMinAge(2 * time.Second)}).Own()
	b := persistence.Batch{Outputs: []*kgo.Record{{Topic: out, Value: []byte("1")}}}
	mark := n.Mark()
	done := w.Queue(w.Ctx, o, b)
	w.Eventually("the write is retried", func() bool { return n.Count(mark, kmsg.InitProducerID) >= 3 })
	_, err = admin.CreateACLs(w.Ctx, acl(kadm.OpWrite))
	require.NoError(t, err)
	require.NoError(t, kit.Await(w, done))

	_, err = admin.DeleteACLs(w.Ctx, acl(kadm.OpWrite))
	require.NoError(t, err)
	w.Eventually("writes to the topic are denied again", denied)
	err = o.Apply(w.Ctx, b)
	require.ErrorIs(t, err, kerr.TopicAuthorizationFailed)
	require.ErrorContains(t, err, "not authorized to write to topic "+out)
	require.False(t, errors.As(err, new(*persistence.RefusedError)))
}
