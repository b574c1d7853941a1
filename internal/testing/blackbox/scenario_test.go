package blackbox

import (
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Runs the scenarios on in-process clusters. Below transaction.version 2 it runs one half, and package
// integration runs the other on real Kafka.
func TestScenariosInProcess(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for version, scenarios := range map[int][]scenario.Scenario{0: scenario.Half(0), 2: scenario.All()} {
		t.Run(fmt.Sprintf("TransactionVersion%d", version), func(t *testing.T) {
			if version < 2 && testing.Short() {
				t.Skip("-short: transaction.version 2 runs all the scenarios")
			}
			t.Parallel()
			scenario.RunInProcess(t, func(t *testing.T) kit.Backend {
				_, backend := newCluster(t, version)
				return backend
			}, scenarios)
		})
	}
}

// onCluster runs test in virtual time on a cluster from newCluster.
func onCluster(t *testing.T, transactionVersion int, partitions int32, test func(t *testing.T, c *kfake.Cluster, w *kit.Env)) {
	t.Helper()
	faketest.Bubble(t, func(t *testing.T) {
		c, backend := newCluster(t, transactionVersion)
		test(t, c, kit.NewEnv(t, backend, partitions))
	})
}

// newCluster starts an in-process cluster at a transaction.version, and fails
// the test if this library sends it an offset commit that it could not fence.
func newCluster(t *testing.T, transactionVersion int) (*kfake.Cluster, kit.Backend) {
	b, c := kit.Virtual(t, kfake.BrokerConfigs(map[string]string{
		"group.min.session.timeout.ms":         "1000",
		"group.consumer.heartbeat.interval.ms": "300",
	}))
	b.TransactionVersion = transactionVersion
	if transactionVersion < 2 {
		b.LowerTransactionVersion(t, transactionVersion)
	}
	requireMemberships(t, c)
	return c, b
}

// requireMemberships checks that every offset commit with the library's metadata has a member ID and a
// generation. The coordinator of an empty group would accept a commit without them.
func requireMemberships(t *testing.T, c *kfake.Cluster) {
	check := func(kind, member string, generation int32, metadata *string) {
		if metadata == nil || !strings.HasPrefix(*metadata, "persistence:") {
			return
		}
		if member == "" || generation <= 0 {
			t.Errorf("%s of member %q at generation %d", kind, member, generation)
		}
	}
	c.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		r := req.(*kmsg.TxnOffsetCommitRequest)
		check("TxnOffsetCommit", r.MemberID, r.Generation, r.Topics[0].Partitions[0].Metadata)
		return nil, nil, false
	})
	c.ControlKey(kmsg.OffsetCommit.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		r := req.(*kmsg.OffsetCommitRequest)
		check("OffsetCommit", r.MemberID, r.Generation, r.Topics[0].Partitions[0].Metadata)
		return nil, nil, false
	})
}
