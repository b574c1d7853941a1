package integration

import (
	"errors"
	"fmt"
	"hash/crc32"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// A transaction is hanging if it is open on a partition's leader and unknown to its coordinator. That
// happens when a Produce request arrives after its transaction has ended. Since Kafka 3.6, brokers verify
// the transaction before they append (KIP-890), so these tests turn the verification off.

// For every log ending, the recovery reports the hanging transaction, and the command in its diagnosis
// unblocks the next recovery.
func TestRecoveryNamesATransactionThatHangs(t *testing.T) {
	tier.Nightly(t)
	for _, version := range []int{2, 1, 0} {
		t.Run(fmt.Sprintf("TransactionVersion%d", version), func(t *testing.T) {
			t.Parallel()
			c := kafkatest.Start(t, kafkatest.TransactionVersion(version), kafkatest.BrokerConfig("transaction.partition.verification.enable", "false"))
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: version}, scenario.HangingPartitions())
			scenario.HangingEndings(scenario.On(w), func(partition int32) { hang(w, partition) })
		})
	}
}

// hang appends a record of a transaction that its producer never began.
func hang(w *kit.Env, partition int32) {
	id := fmt.Sprintf("%s-hangs-%d", w.Input, partition)
	init := kmsg.NewPtrInitProducerIDRequest()
	init.TransactionalID, init.TransactionTimeoutMillis = &id, 60_000
	producer, err := init.RequestWith(w.Ctx, w.Admin)
	require.NoError(w, err)
	require.NoError(w, kerr.ErrorForCode(producer.ErrorCode))
	appendLate(w, partition, id, producer.ProducerID, producer.ProducerEpoch)
}

// appendLate appends a record of a transaction that is not open on any coordinator.
func appendLate(w *kit.Env, partition int32, id string, producer int64, epoch int16) {
	versions := kversion.Stable()
	versions.SetMaxKeyVersion(kmsg.Produce.Int16(), 11) // later versions add the partition to the transaction
	r := kmsg.NewPtrProduceRequest()
	r.TransactionID, r.Acks, r.TimeoutMillis = &id, -1, 10_000
	rt := kmsg.NewProduceRequestTopic()
	rt.Topic = w.State
	rp := kmsg.NewProduceRequestTopicPartition()
	rp.Partition, rp.Records = partition, transactionalBatch(producer, epoch, "held", "1")
	rt.Partitions = append(rt.Partitions, rp)
	r.Topics = append(r.Topics, rt)
	resp, err := r.RequestWith(w.Ctx, w.Client(kgo.MaxVersions(versions)))
	require.NoError(w, err)
	require.NoError(w, kerr.ErrorForCode(resp.Topics[0].Partitions[0].ErrorCode))
}

// transactionalBatch encodes a producer's first batch, of one record.
func transactionalBatch(producer int64, epoch int16, key, value string) []byte {
	const transactional = 0b1_0000
	return encodeBatch(transactional, producer, epoch, key, value)
}

func encodeBatch(attributes int16, producer int64, epoch int16, key, value string) []byte {
	const lengthEnd, crcEnd = 12, 21
	record := kmsg.Record{Key: []byte(key), Value: []byte(value)}
	record.Length = int32(len(record.AppendTo(nil)) - 1)
	now := time.Now().UnixMilli()
	batch := kmsg.RecordBatch{PartitionLeaderEpoch: -1, Magic: 2, Attributes: attributes, FirstTimestamp: now, MaxTimestamp: now,
		ProducerID: producer, ProducerEpoch: epoch, NumRecords: 1, Records: record.AppendTo(nil)}
	batch.Length = int32(len(batch.AppendTo(nil)) - lengthEnd)
	batch.CRC = int32(crc32.Checksum(batch.AppendTo(nil)[crcEnd:], crc32.MakeTable(crc32.Castagnoli)))
	return batch.AppendTo(nil)
}

// A paused leader first stops responding, and then loses its leadership. The partition has no other
// replica.
func TestDiagnoseReportsThatTheOnlyReplicaIsDown(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	c := kafkatest.Start(t, kafkatest.Nodes(3), kafkatest.NodeControl())
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	topic := w.State + "-alone"

	// kafka-topics.sh also asks the active controller, and times out if a broker forwards that request to a paused node.
	leader := c.Node((activeController(w) + 1) % 3)
	createOnReplicas(w, topic, nil, []int32{int32(leader.ID())})

	var d persistence.Diagnosis
	diagnosed := func(want persistence.Condition, finding string) func() bool {
		return func() bool {
			all, err := diagnose.Topic(w.Ctx, w.Admin, topic)
			if errors.Is(err, kerr.UnknownTopicOrPartition) { // not every broker knows the topic yet
				return false
			}
			require.NoError(t, err)
			d = all[0]
			return d.Condition == want && strings.Contains(d.Finding, finding)
		}
	}
	w.Eventually("the partition is readable", diagnosed(persistence.Readable, "up to 0"))

	require.NoError(t, leader.Pause(w.Ctx))
	w.Eventually("the leader is reported as unreachable", diagnosed(persistence.LeaderUnreachable, ""))
	w.Eventually("the partition is reported as leaderless", diagnosed(persistence.LeaderUnreachable,
		fmt.Sprintf("the partition has no leader; its replicas are on brokers [%d]", leader.ID())))
	require.Contains(t, shell(w)(d.Commands[0]), "Leader: none")
	require.NoError(t, leader.Resume(w.Ctx))
	w.Eventually("the partition is readable again", diagnosed(persistence.Readable, "up to 0"))
}

// activeController returns the node that leads the controller quorum. Metadata responses name a random broker instead.
func activeController(w *kit.Env) int {
	w.Helper()
	request := kmsg.NewPtrDescribeQuorumRequest()
	request.Topics = []kmsg.DescribeQuorumRequestTopic{
		{Topic: "__cluster_metadata", Partitions: []kmsg.DescribeQuorumRequestTopicPartition{{Partition: 0}}},
	}
	response, err := request.RequestWith(w.Ctx, w.Admin)
	require.NoError(w, err)
	require.NoError(w, kerr.ErrorForCode(response.ErrorCode))

	quorum := response.Topics[0].Partitions[0]
	require.NoError(w, kerr.ErrorForCode(quorum.ErrorCode))
	return int(quorum.LeaderID)
}
