package blackbox

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kgosamples"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These tests cover the kgo options that the library handles itself.

// Canceling the context of kgo.WithContext stops the service gracefully: the handler's final write
// commits, and the member leaves the group.
func TestCancelingTheClientsContextStopsRunGracefully(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		ctx, cancel := context.WithCancel(w.Ctx)
		m := w.StartKafka(true, []kgo.Opt{kgo.WithContext(ctx)})
		o := m.Own()
		cancel()
		kit.Await(w, o.Revoked)
		require.NoError(w, o.Write(w.Ctx, value("flushed")))
		o.Release()
		require.NoError(w, m.Wait())
		require.Equal(w, []string{"flushed"}, values(w, w.State, 0))
		require.Empty(w, c.GroupInfo(w.Group).Members, "the member has left the group")
	})
}

func TestOutputsWithoutATopicGoToTheDefaultOne(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		out := w.Input + "-out"
		w.CreateTopic(out, 1, nil)
		o := w.StartKafka(false, []kgo.Opt{kgo.DefaultProduceTopic(out)}).Own()
		ended, cancel := context.WithCancel(w.Ctx)
		cancel() // a record's context is for hooks, and does not end its produce
		require.NoError(w, o.Apply(w.Ctx, persistence.Batch{
			Snapshots: []persistence.Snapshot{value("state")},
			Outputs:   []*kgo.Record{{Value: []byte("by default"), Context: ended}, {Topic: out, Value: []byte("by name")}},
		}))
		require.Equal(w, []string{"by default", "by name"}, values(w, out, 0))
		require.Equal(w, []string{"state"}, values(w, w.State, 0))
	})
}

// kgo.MinVersions applies to the versions that the brokers support. Transactions may use older request
// versions, depending on transaction.version.
func TestMinVersionsIsCheckedAgainstTheBrokers(t *testing.T) {
	for _, transactionVersion := range []int{1, 2} {
		synctest.Test(t, func(t *testing.T) {
			b, _ := kit.VirtualBrokers(t, 1, kfake.MaxVersions(kversion.V4_0_0()))
			b.TransactionVersion = transactionVersion
			b.LowerTransactionVersion(t, transactionVersion)
			w := kit.NewEnv(t, b, 1)
			m := w.StartKafka(false, []kgo.Opt{kgo.MinVersions(kversion.V4_0_0())})
			require.NoError(t, m.Own().Write(w.Ctx, value("1")))
			require.NoError(t, m.Stop())

			err := w.StartKafka(false, []kgo.Opt{kgo.MinVersions(kversion.V4_1_0())}).Wait()
			require.ErrorContains(t, err, "persistence: broker 0 supports ")
			require.ErrorContains(t, err, "kgo.MinVersions requires ")
		})
	}
}

// metricsHook is like the hooks of metrics plugins, which support only one client.
type metricsHook struct {
	created, closed atomic.Int64
	read            atomic.Int64 // snapshot records fetched
	seen            sync.Map     // API keys of the requests seen
}

func (r *metricsHook) OnNewClient(*kgo.Client)    { r.created.Add(1) }
func (r *metricsHook) OnClientClosed(*kgo.Client) { r.closed.Add(1) }
func (r *metricsHook) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, _ kgo.BrokerE2E) {
	r.seen.Store(kmsg.Key(key), true)
}

func (r *metricsHook) OnFetchBatchRead(_ kgo.BrokerMetadata, topic string, _ int32, m kgo.FetchBatchMetrics) {
	if strings.HasSuffix(topic, "-state") {
		r.read.Add(int64(m.NumRecords))
	}
}

func TestHooksSeeOneClientButTheRequestsOfAll(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		var r metricsHook
		w.Put("a", "1", "b", "1")
		m := w.StartKafka(false, []kgo.Opt{kgo.WithHooks(&r)})
		require.NoError(w, m.Own().Write(w.Ctx, value("1")))
		require.EqualValues(w, 1, r.created.Load())
		require.Zero(w, r.closed.Load())
		require.NoError(w, m.Stop())
		require.EqualValues(w, 1, r.created.Load())
		require.EqualValues(w, 1, r.closed.Load())
		require.Positive(w, r.read.Load(), "by the recovery")
		for client, apiKey := range map[string]kmsg.Key{"member": kmsg.JoinGroup, "reader": kmsg.DescribeConfigs, "producer": kmsg.TxnOffsetCommit} {
			_, ok := r.seen.Load(apiKey)
			require.True(w, ok, client)
		}
	})
}

func TestOverriddenOptionsChangeNothing(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		m := w.StartKafka(false, kgosamples.Overridden())
		o := m.Own()
		w.Produce(0, "a", "b", "c")
		began := time.Now()
		for _, e := range o.Events(w, 3) {
			batch := persistence.Batch{Through: e, Snapshots: []persistence.Snapshot{value("first"), value(string(e.Value))}}
			require.NoError(w, o.Apply(w.Ctx, batch))
		}
		require.Less(w, time.Since(began), time.Second, "nothing lingers")
		require.NoError(w, m.Stop())
		require.Equal(w, []string{"first", "a", "first", "b", "first", "c"}, values(w, w.State, 0))
		require.EqualValues(w, 3, w.Committed(0).Offset)
	})
}
