package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/store"
)

// productionStore stands for a directory that a test must not touch.
type productionStore struct{}

func (productionStore) Open(context.Context) (store.DB, error) {
	return nil, errors.New("the service's own store was opened")
}

// storedCounter counts the events of each key. own goes before the test's options, and last after them.
func storedCounter(own persistence.Option, last ...persistence.Option) Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.State++
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: fmt.Append(nil, k.State)})
			return nil
		}})
		if err != nil {
			return err
		}
		m, err := persistence.New(append(append([]persistence.Option{own}, opts...), last...)...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())
		return f.Run(ctx, m)
	}
}

func TestAFlowWithALocalStorePassesAllScenarios(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs all scenarios")
	}
	t.Parallel()
	var events []*kgo.Record
	for i := range 12 {
		events = append(events, &kgo.Record{Key: fmt.Append(nil, "k", i%5)})
	}
	Check(t, Service{Run: storedCounter(persistence.LocalStore(productionStore{})), Events: events, Outputs: []string{"out"}})
}

func TestTheNextMemberGetsTheStoreOfAStoppedOne(t *testing.T) {
	t.Parallel()
	withStore := persistence.LocalStore(productionStore{})
	for name, c := range map[string]struct {
		own      persistence.Option
		end      func(*Member)
		wantRead int64
	}{
		"stopped":       {withStore, func(m *Member) { _ = m.Stop() }, 0},
		"crashed":       {withStore, (*Member).Crash, 0},
		"without store": {persistence.Kafka(), func(m *Member) { _ = m.Stop() }, 2},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, 1, func(cluster *Cluster) {
				cluster.CreateTopic("out")
				var read atomic.Int64
				run := storedCounter(c.own, persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { read.Add(i.Records) }}))
				m := cluster.Start(run)
				cluster.Produce(&kgo.Record{Key: []byte("a")}, &kgo.Record{Key: []byte("b")})
				cluster.Settle(m)
				time.Sleep(2 * time.Second)
				c.end(m)
				m = cluster.Start(run)
				cluster.Produce(&kgo.Record{Key: []byte("a")})
				cluster.Settle(m)
				require.Equal(cluster.env, map[string]string{"a": "2", "b": "1"}, cluster.State())
				require.Equal(cluster.env, c.wantRead, read.Load())
			})
		})
	}
}
