package matrix

import (
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// session is the session timeout of real clusters. It is long enough for a busy machine.
const session = 6 * time.Second

// startCluster starts a real cluster that cells share.
func startCluster(t *testing.T, version int, opts ...kafkatest.Option) (*kafkatest.Cluster, *testCluster) {
	t.Helper()
	k := kafkatest.Start(t, append([]kafkatest.Option{
		kafkatest.TransactionVersion(version),
		kafkatest.BrokerConfig("group.consumer.session.timeout.ms", strconv.Itoa(int(session.Milliseconds()))),
		kafkatest.BrokerConfig("transactional.id.expiration.ms", "10000"),
		kafkatest.BrokerConfig("transaction.remove.expired.transaction.cleanup.interval.ms", "1000"),
	}, opts...)...)
	return k, &testCluster{
		Brokers: k.Brokers(), TransactionVersion: version,
		Name:           "Kafka " + k.Version(),
		SessionTimeout: session,
		Timeout:        2 * time.Minute,
		Interval:       250 * time.Millisecond,
		StartProcess:   startProcess,
		IDsExpire:      true,
	}
}

// startThreeNodes starts a three-node cluster whose coordinators and leaders can be moved.
func startThreeNodes(t *testing.T, version int) *testCluster {
	t.Helper()
	k, c := startCluster(t, version, kafkatest.Nodes(3), kafkatest.NodeControl())
	c.Name += ", three nodes"
	c.Interval = time.Second // three brokers share the same processors
	c.MoveLeader = func(w *kit.Env, topic string, partition int32) { moveLeader(w, topic, partition) }
	c.MoveCoordinator = func(w *kit.Env, kind coordinatorType, key string) {
		topic := map[coordinatorType]string{groupCoordinator: "__consumer_offsets", transactionCoordinator: "__transaction_state"}[kind]
		details, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, topic)
		require.NoError(w, err)
		moveLeader(w, topic, partitionOf(key, len(details[topic].Partitions)))
	}
	var restarting sync.Mutex // only one broker may be down at a time
	c.RestartBroker = func(w *kit.Env, whileDown func()) {
		restarting.Lock()
		defer restarting.Unlock()
		n := k.Node(1)
		require.NoError(w, n.Kill(w.Ctx))
		defer func() {
			require.NoError(w, n.Start(w.Ctx))
			w.Eventually("all replicas are in sync again", func() bool { return inSync(w) })
		}()
		whileDown()
	}
	return c
}

// inSync reports whether all replicas are in sync, so that the next broker may be restarted. Otherwise a
// partition could lose its leader, and block the transactions that write to it.
func inSync(w *kit.Env) bool {
	topics, err := kadm.NewClient(w.Admin).ListTopicsWithInternal(w.Ctx)
	if err != nil {
		return false
	}
	for _, t := range topics {
		for _, p := range t.Partitions {
			if p.Err != nil || len(p.ISR) < len(p.Replicas) {
				return false
			}
		}
	}
	return true
}

// partitionOf returns the coordinator partition of a group or transactional ID, using Java's string hash.
func partitionOf(key string, partitions int) int32 {
	var h int32
	for _, c := range []byte(key) {
		h = 31*h + int32(c)
	}
	return (h & 0x7fffffff) % int32(partitions)
}

// moveLeader makes the next replica the preferred one, and elects it.
func moveLeader(w *kit.Env, topic string, partition int32) {
	w.Helper()
	adm := kadm.NewClient(w.Admin)
	now := func() kadm.PartitionDetail {
		details, err := adm.ListTopics(w.Ctx, topic)
		require.NoError(w, err)
		return details[topic].Partitions[partition]
	}
	before := now()
	var moved []int32
	for i, r := range before.Replicas {
		if r == before.Leader {
			moved = append(append(moved, before.Replicas[i+1:]...), before.Replicas[:i+1]...)
		}
	}
	w.Eventually("the leader of "+topic+" to move", func() bool {
		var to kadm.AlterPartitionAssignmentsReq
		to.Assign(topic, partition, moved)
		if _, err := adm.AlterPartitionAssignments(w.Ctx, to); err != nil {
			return false
		}
		_, err := adm.ElectLeaders(w.Ctx, kadm.ElectPreferredReplica, kadm.TopicsSet{topic: {partition: {}}})
		time.Sleep(50 * time.Millisecond)
		return err == nil && now().Leader != before.Leader
	})
}
