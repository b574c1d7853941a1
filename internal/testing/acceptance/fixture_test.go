package acceptance

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// newCluster starts an in-process cluster at transaction.version 2, the protocol of Kafka 4.
func newCluster(t *testing.T) (kit.Backend, *kfake.Cluster) {
	return kit.Virtual(t, kfake.BrokerConfigs(map[string]string{
		"group.min.session.timeout.ms":         "1000",
		"group.consumer.heartbeat.interval.ms": "300",
	}))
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

// checkExactlyOnce requires the last value of each key in the service's only output. It then runs the service through the
// crashes, rebalances and network faults of [persistencetest.Check], none of which may change its state or its output.
func checkExactlyOnce(t *testing.T, service persistencetest.Service, want map[string]string) {
	t.Parallel()
	output := service.Outputs[0]
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTable(output)
		c.Produce(service.Events...)
		c.Settle(c.Start(service.Run))
		require.Equal(t, want, lastValues(c.Read(output)))
	})
	persistencetest.Check(t, service)
}

// withModule makes a service of a function that needs a module.
func withModule(run func(context.Context, *persistence.Module) error) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		runErr := run(ctx, module)
		return errors.Join(runErr, module.Close(context.Background()))
	}
}

// records returns a record for each KEY:VALUE in a list that is separated by spaces. A KEY alone is a tombstone.
func records(topic, list string) (all []*kgo.Record) {
	for pair := range strings.FieldsSeq(list) {
		key, value, hasValue := strings.Cut(pair, ":")
		r := &kgo.Record{Topic: topic, Key: []byte(key)}
		if hasValue {
			r.Value = []byte(value)
		}
		all = append(all, r)
	}
	return all
}

// lastValues returns what remains of the records after a compaction.
func lastValues(all []*kgo.Record) map[string]string {
	last := make(map[string]string)
	for _, r := range all {
		if r.Value == nil {
			delete(last, string(r.Key))
		} else {
			last[string(r.Key)] = string(r.Value)
		}
	}
	return last
}
