package integration

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// The cluster is disrupted during a recovery. Every snapshot must be delivered once and in order, without
// a stall.
func TestARecoverySurvivesClusterDisruptions(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	c := kafkatest.Start(t, kafkatest.Nodes(3), kafkatest.NodeControl())
	leader := func(w *kit.Env) *kafkatest.Node {
		topics, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, w.State)
		require.NoError(t, err)
		return c.Node(int(topics[w.State].Partitions[0].Leader))
	}
	var throttled throttles
	for _, s := range []struct {
		name string
		do   func(w *kit.Env) (undo func())
	}{
		{"the leader moves", func(w *kit.Env) func() {
			n := leader(w)
			require.NoError(t, n.Stop(w.Ctx))
			return func() { require.NoError(t, n.Start(w.Ctx)) }
		}},
		{"the leader is killed and comes back", func(w *kit.Env) func() {
			n := leader(w)
			require.NoError(t, n.Kill(w.Ctx))
			require.NoError(t, n.Start(w.Ctx))
			return func() {}
		}},
		{"all brokers restart, one after another", func(w *kit.Env) func() {
			for i := range 3 {
				require.NoError(t, c.Node(i).Stop(w.Ctx))
				require.NoError(t, c.Node(i).Start(w.Ctx))
			}
			return func() {}
		}},
		{"the brokers throttle", func(w *kit.Env) func() {
			quota := func(remove bool) {
				id := "kgo" // the client id that kgo has by default
				_, err := kadm.NewClient(w.Admin).AlterClientQuotas(w.Ctx, []kadm.AlterClientQuotaEntry{{
					Entity: kadm.ClientQuotaEntity{{Type: "client-id", Name: &id}},
					Ops:    []kadm.AlterClientQuotaOp{{Key: "consumer_byte_rate", Value: 1 << 20, Remove: remove}},
				}})
				require.NoError(t, err)
			}
			quota(false)
			w.Eventually("all brokers know the quota", func() bool {
				known := 0
				for i := range 3 {
					r := kmsg.NewPtrDescribeClientQuotasRequest()
					if resp, err := w.Admin.Broker(i).Request(w.Ctx, r); err == nil {
						known += len(resp.(*kmsg.DescribeClientQuotasResponse).Entries)
					}
				}
				return known == 3
			})
			return func() {
				quota(true)
				require.Positive(t, throttled.n.Load(), "the brokers have throttled the recovery")
			}
		}},
	} {
		t.Run(s.name, func(t *testing.T) {
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
			w.Seed()
			const records = 24
			last := w.PutLarge(records)
			begun, resume := make(chan struct{}), make(chan struct{})
			var offsets []int64
			var first sync.Once
			var got persistence.RecoveryInfo
			m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
				offsets = nil // without a coordinator, the member may lose the partition and get it back
				var err error
				got, err = p.Recover(ctx, func(s persistence.Snapshot) error {
					if offsets = append(offsets, s.LogOffset); len(offsets) == 2 {
						first.Do(func() { close(begun) })
						select {
						case <-resume:
						case <-ctx.Done():
						}
					}
					return nil
				}, func() { offsets = nil })
				return cmp.Or(err, kit.ErrDone)
			}, []kgo.Opt{kgo.WithHooks(&throttled)}, persistence.RecoveryStallTimeout(time.Minute),
				persistence.RecoveryConcurrency(1), persistence.RecoveryMaxBytes(256<<10)) // most of the log is still unread at the disruption
			kit.Await(w, begun)
			undo := s.do(w)
			close(resume)
			require.ErrorIs(t, m.Wait(), kit.ErrDone)
			require.Zero(t, got.Restarts)
			want := []int64{0}
			for at := last - records + 1; at <= last; at++ {
				want = append(want, at)
			}
			require.Equal(t, want, offsets)
			undo()
		})
	}
}

// throttles counts the responses that a broker delayed to enforce a quota.
type throttles struct{ n atomic.Int32 }

func (h *throttles) OnBrokerThrottle(kgo.BrokerMetadata, time.Duration, bool) { h.n.Add(1) }
