package matrix

import (
	"context"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// runInProcess runs a cell on its own in-process cluster, in virtual time.
func (c cell) runInProcess(t *testing.T, transactionVersion int, results *resultSet) {
	synctest.Test(t, func(t *testing.T) { c.run(t, newFake(t, transactionVersion), results) })
}

// fakeCluster describes the capabilities of the in-process cluster. newFake starts one.
var fakeCluster = &testCluster{
	Name:               "kfake",
	SessionTimeout:     6 * time.Second,
	Timeout:            time.Minute,
	Interval:           50 * time.Millisecond,
	IDsExpire:          true,
	KeepsStaticMembers: true,
	VirtualTime:        true,
	MoveCoordinator:    func(*kit.Env, coordinatorType, string) {},
	MoveLeader:         func(*kit.Env, string, int32) {},
	RestartBroker:      func(*kit.Env, func()) {},
}

func newFake(t testing.TB, transactionVersion int) *testCluster {
	t.Helper()
	b, k := kit.Virtual(t, kfake.BrokerConfigs(map[string]string{
		"group.consumer.heartbeat.interval.ms": "300",
		"group.consumer.session.timeout.ms":    "6000",
		"transactional.id.expiration.ms":       "10000",
	}))
	c := *fakeCluster
	c.Backend = b.WithDial(refusing(b.Dial))
	c.TransactionVersion = transactionVersion
	if transactionVersion < 2 {
		c.LowerTransactionVersion(t, transactionVersion)
	}
	c.MoveCoordinator = func(_ *kit.Env, _ coordinatorType, key string) {
		for at := k.CoordinatorFor(key); k.CoordinatorFor(key) == at; {
			k.RehashCoordinators()
		}
	}
	c.MoveLeader = func(w *kit.Env, topic string, partition int32) {
		require.NoError(w, k.MoveTopicPartition(topic, partition, (k.LeaderFor(topic, partition)+1)%3))
	}
	c.RestartBroker = func(w *kit.Env, whileDown func()) {
		require.NoError(w, k.RemoveNode(1))
		whileDown()
		_, _, err := k.AddNode(1, fakekafka.FirstPort+1)
		require.NoError(w, err)
	}
	return &c
}

// refusing returns a dialer that reports each failure as a refused connection, which clients retry.
func refusing(dial fakekafka.DialFunc) fakekafka.DialFunc {
	return func(ctx context.Context, kind, address string) (net.Conn, error) {
		c, err := dial(ctx, kind, address)
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: kind, Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}
		}
		return c, nil
	}
}
