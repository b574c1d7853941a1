package integration

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// Under transaction.version 2, the library sends AddPartitionsToTxn for a transaction with several
// leaders, which Kafka's own client does not. These tests pin that the transaction still ends as in
// version 2. kfake does not record a transaction's version, so it cannot show that.

func TestRegisteringPartitionsKeepsTransactionVersion2(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	for name, ending := range map[string]struct {
		timeout time.Duration
		commits bool
		end     func(registeredTxn) wire.Producer
	}{
		"commit":         {time.Minute, true, func(x registeredTxn) wire.Producer { return x.end(true) }},
		"abort":          {time.Minute, false, func(x registeredTxn) wire.Producer { return x.end(false) }},
		"InitProducerID": {time.Minute, false, registeredTxn.fence},
		"timeout": {5 * time.Second, false, func(x registeredTxn) wire.Producer {
			x.Read(x.State, 0) // waits for the marker
			x.requireFenced()
			return x.fence()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			x := beginRegistered(kit.NewEnv(t, kit.Backend{Brokers: c.Brokers()}, 2), ending.timeout)
			x.requireVersion2Ending(ending.end(x), ending.commits)
		})
	}
}

// A restarted coordinator loads open transactions from its log, as a new one does after a failover.
func TestRegisteringPartitionsKeepsTransactionVersion2AfterACoordinatorRestart(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	c := kafkatest.Start(t, kafkatest.TransactionVersion(2), kafkatest.NodeControl())
	begin := func() registeredTxn {
		return beginRegistered(kit.NewEnv(t, kit.Backend{Brokers: c.Brokers()}, 2), 5*time.Minute)
	}
	committed, aborted, fenced := begin(), begin(), begin()
	require.NoError(t, c.Node(0).Stop(committed.Ctx))
	require.NoError(t, c.Node(0).Start(committed.Ctx))
	for _, x := range []registeredTxn{committed, aborted, fenced} {
		x.End(x.State, 0) // Kafka skips the marker of a partition without a leader
		x.Eventually("the coordinator has loaded the transaction", func() bool {
			described, err := kadm.NewClient(x.Admin).DescribeTransactions(x.Ctx, x.producer.TransactionalID)
			return err == nil && described[x.producer.TransactionalID].State == "Ongoing"
		})
	}
	committed.requireVersion2Ending(committed.end(true), true)
	aborted.requireVersion2Ending(aborted.end(false), false)
	fenced.requireVersion2Ending(fenced.fence(), false)
}

// registeredTxn is a transaction whose client has registered partition 0 of the snapshot topic.
type registeredTxn struct {
	*kit.Env
	producer wire.Producer
}

func beginRegistered(w *kit.Env, timeout time.Duration) registeredTxn {
	producer, err := wire.InitProducerID(w.Ctx, w.Admin, w.Prefix, timeout)
	require.NoError(w, err)
	x := registeredTxn{w, producer}
	x.write("first")
	return x
}

func (x registeredTxn) write(value string) {
	require.NoError(x, x.register(0))
	require.NoError(x, x.produce(0, value))
}

func (x registeredTxn) register(partition int32) error {
	return wire.AddPartitionsToTxn(x.Ctx, x.Admin, x.producer, map[string][]int32{x.State: {partition}})
}

func (x registeredTxn) produce(partition int32, value string) error {
	r := kmsg.NewPtrProduceRequest()
	r.TransactionID, r.Acks, r.TimeoutMillis = &x.producer.TransactionalID, -1, 10_000
	r.Topics = []kmsg.ProduceRequestTopic{{Topic: x.State, TopicID: x.Topic(x.State).ID, Partitions: []kmsg.ProduceRequestTopicPartition{
		{Partition: partition, Records: transactionalBatch(x.producer.ID, x.producer.Epoch, "k", value)}}}}
	topics, err := kadm.NewClient(x.Admin).ListTopics(x.Ctx, x.State)
	require.NoError(x, err)
	resp, err := r.RequestWith(x.Ctx, x.Admin.Broker(int(topics[x.State].Partitions[partition].Leader)))
	require.NoError(x, err)
	require.GreaterOrEqual(x, resp.Version, int16(12))
	return kerr.ErrorForCode(resp.Topics[0].Partitions[0].ErrorCode)
}

func (x registeredTxn) end(commit bool) wire.Producer {
	next, err := wire.EndTxn(x.Ctx, x.Admin, x.producer, commit)
	require.NoError(x, err)
	return next
}

func (x registeredTxn) fence() wire.Producer {
	next, err := wire.InitProducerID(x.Ctx, x.Admin, x.producer.TransactionalID, time.Minute)
	require.NoError(x, err)
	return next
}

// requireFenced sends requests of the ended transaction, as if the network had delayed them.
func (x registeredTxn) requireFenced() {
	for partition := range int32(2) { // one that was in the transaction, and one that was not
		require.ErrorIs(x, x.register(partition), kerr.ProducerFenced)
		require.ErrorIs(x, x.produce(partition, "late"), kerr.InvalidProducerEpoch)
	}
}

// requireVersion2Ending checks how the transaction ended, and that its requests cannot affect the next
// one, which it runs with the given producer.
func (x registeredTxn) requireVersion2Ending(producer wire.Producer, committed bool) {
	require.Equal(x, x.producer.ID, producer.ID)
	require.Greater(x, producer.Epoch, x.producer.Epoch)
	x.Read(x.State, 0) // waits for the marker
	marker := x.marker()
	require.Greater(x, marker.ProducerEpoch, x.producer.Epoch, "the marker fences the transaction's epoch")
	ongoing, prepared := x.recordedVersions()
	require.EqualValues(x, 0, ongoing, "the version recorded by AddPartitionsToTxn")
	require.EqualValues(x, 2, prepared, "the version that the markers are written with")
	x.requireFenced()

	next := registeredTxn{x.Env, producer}
	next.write("second")
	x.requireFenced()
	for _, commit := range []bool{true, false} {
		_, err := wire.EndTxn(x.Ctx, x.Admin, x.producer, commit)
		require.ErrorIs(x, err, kerr.ProducerFenced)
	}
	require.Equal(x, marker.Offset+1, x.Stable(x.State, 0), "the next transaction is still open")
	next.end(true)

	want := []string{"second"}
	if committed {
		want = []string{"first", "second"}
	}
	var values []string
	for _, r := range x.Read(x.State, 0) {
		values = append(values, string(r.Value))
	}
	require.Equal(x, want, values)
	require.Zero(x, x.End(x.State, 1))
}

// consume passes a topic's records to done until it returns true.
func (x registeredTxn) consume(topic string, done func(*kgo.Record) bool) {
	cl := x.Client(kgo.ConsumeTopics(topic), kgo.KeepControlRecords(), kgo.FetchMaxWait(100*time.Millisecond))
	defer cl.Close()
	for {
		fetches := cl.PollFetches(x.Ctx)
		require.NoError(x, fetches.Err())
		for r := range fetches.RecordsAll() {
			if done(r) {
				return
			}
		}
	}
}

// marker returns the first marker in the snapshot topic.
func (x registeredTxn) marker() (marker *kgo.Record) {
	x.consume(x.State, func(r *kgo.Record) bool {
		marker = r
		return r.Attrs.IsControl()
	})
	return marker
}

// recordedVersions returns the client transaction versions in the coordinator's log: while the transaction
// was open, and when its outcome was decided.
func (x registeredTxn) recordedVersions() (ongoing, prepared int16) {
	ongoing = -1
	x.consume("__transaction_state", func(r *kgo.Record) bool {
		var key kmsg.TxnMetadataKey
		var value kmsg.TxnMetadataValue
		if errors.Join(key.ReadFrom(r.Key), value.ReadFrom(r.Value)) != nil || key.TransactionalID != x.producer.TransactionalID {
			return false
		}
		if value.State == kmsg.TransactionStateOngoing {
			ongoing = value.ClientTransactionVersion
		}
		prepared = value.ClientTransactionVersion
		return value.State == kmsg.TransactionStatePrepareCommit || value.State == kmsg.TransactionStatePrepareAbort
	})
	return ongoing, prepared
}
