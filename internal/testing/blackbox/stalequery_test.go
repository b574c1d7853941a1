package blackbox

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// The session timeout is shorter than the silence after which a member gives its partitions up.
func TestAMemberWithoutHeartbeatsAnswersNoQueryAfterItsSessionTimeout(t *testing.T) {
	const timeout = 10 * time.Second
	for name, start := range map[string]func(w *kit.Env, opt persistence.Option) (get func() error){
		"loop": func(w *kit.Env, opt persistence.Option) func() error {
			p := startSequential(w, countRecord, opt)
			return func() error {
				_, _, err := p.Get(w.Ctx, []byte("ann"))
				return err
			}
		},
		"flow": func(w *kit.Env, opt persistence.Option) func() error {
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
			require.NoError(w, err)
			w.Handle(f.Handle, nil, opt)
			return func() error {
				_, err := f.Get(w.Ctx, "ann")
				return err
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				network := w.NewNetwork()
				produceKeys(w, 0, "ann")
				get := start(w, persistence.Kafka(network.Opt(), kgo.SessionTimeout(timeout), kgo.HeartbeatInterval(time.Second)))
				time.Sleep(10 * time.Second)

				network.All(kmsg.Heartbeat, kit.Hold)
				time.Sleep(timeout - 2*time.Second)
				require.NoError(t, get())
				time.Sleep(2 * time.Second)
				require.ErrorContains(t, get(), "by this member")

				network.Heal()
				w.Eventually("the member answers again", func() bool { return get() == nil })
			})
		})
	}
}

// Heartbeats pause while the coordinator waits for the session of a crashed member to expire.
func TestQueriesContinueThroughALongRebalance(t *testing.T) {
	processTest(t, 3, func(t *testing.T, w *kit.Env) {
		stays := startSequential(w, countRecord)
		network := w.NewNetwork()
		startSequential(w, countRecord, persistence.Kafka(network.Opt()))
		time.Sleep(30 * time.Second)
		owned := stays.Health().Partitions[0].Partition

		network.Cut()
		startSequential(w, countRecord)
		for range 35 {
			time.Sleep(time.Second)
			p, err := stays.Partition(owned)
			require.NoError(t, err)
			_, _, err = p.Get(w.Ctx, []byte("ann"))
			require.NoError(t, err)
		}
	})
}
