package acceptance

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// newCluster starts an in-process cluster at transaction.version 2, the protocol of Kafka 4.
func newCluster(t *testing.T, opts ...kfake.Opt) (kit.Backend, *kfake.Cluster) {
	quickRebalances := kfake.BrokerConfigs(map[string]string{
		"group.min.session.timeout.ms":         "1000",
		"group.consumer.heartbeat.interval.ms": "300",
	})
	return kit.Virtual(t, append(opts, quickRebalances)...)
}

// onCluster runs a test as a user would write it, on topics of one partition.
func onCluster(t *testing.T, test func(t *testing.T, c *persistencetest.Cluster)) {
	t.Parallel()
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) { test(t, c) })
}

// env is for a test that controls single requests or changes the topics. Its topic "out" has one partition.
type env struct {
	*kit.Env
	brokers *kfake.Cluster
	network *kit.Network // connects the members, but not the test itself
}

func inEnv(t *testing.T, partitions int32, test func(t *testing.T, w *env)) {
	t.Parallel()
	faketest.Bubble(t, func(t *testing.T) {
		backend, brokers := newCluster(t)
		w := &env{Env: kit.NewEnv(t, backend, partitions), brokers: brokers}
		w.Ctx = t.Context()
		w.network = w.NewNetwork()
		w.CreateTopic("out", 1, nil)
		test(t, w)
	})
}

// send writes a list of records to a topic's partition 0.
func (w *env) send(topic, list string) {
	w.Helper()
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, records(topic, list)...).FirstErr())
}

// kafka returns the client options of a member.
func (w *env) kafka() []kgo.Opt { return []kgo.Opt{w.network.Opt()} }

// awaitOffset waits until the group has committed an offset for partition 0.
func (w *env) awaitOffset(offset int64) {
	w.Helper()
	w.Eventually(fmt.Sprint("the committed offset is ", offset), func() bool {
		time.Sleep(100 * time.Millisecond) // each lookup costs CPU time
		return w.Committed(0).Offset == offset
	})
}

// expireTombstones makes the snapshot topic keep tombstones for only ten seconds. It must be called before the topic is used.
func (w *env) expireTombstones() (compact func()) {
	w.State += "-expiring"
	w.CreateTopic(w.State, w.Partitions, map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "10000"})
	return func() {
		w.brokers.Compact()
		time.Sleep(20 * time.Second)
		w.brokers.Compact()
	}
}

// write commits each snapshot of a list in a transaction of its own.
func (w *env) write(owner *kit.Owner, list string) {
	w.Helper()
	for _, r := range records("", list) {
		require.NoError(w, owner.Write(w.Ctx, persistence.NewSnapshot(nil, r.Key, r.Value)))
	}
}

// runScenarios runs some tests of package scenario, which make ci also runs on a real Kafka.
func runScenarios(t *testing.T, names ...string) {
	t.Parallel()
	scenario.RunInProcess(t, func(t *testing.T) kit.Backend {
		backend, _ := newCluster(t)
		return backend
	}, scenario.Named(t, names...))
}

// runScenariosOnKafka3 is like runScenarios at transaction.version 0, where a transaction does not get its own producer epoch.
func runScenariosOnKafka3(t *testing.T, names ...string) {
	t.Parallel()
	scenario.RunInProcess(t, func(t *testing.T) kit.Backend {
		backend, _ := newCluster(t)
		backend.TransactionVersion = 0
		backend.LowerTransactionVersion(t, 0)
		return backend
	}, scenario.Named(t, names...))
}

// addInput creates a topic that later members also consume.
func addInput(w *kit.Env, topic string) {
	w.CreateTopic(topic, w.Partitions, nil)
	w.Secondary = append(w.Secondary, topic)
}
