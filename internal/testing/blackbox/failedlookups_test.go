package blackbox

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

func TestAFailedLookupDoesNotRuleOutATruncatedInput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, cluster := virtualEnv(t)
		w.Produce(0, "a", "b")
		var commit kadm.Offsets
		commit.AddOffset(w.Input, 0, 2, cluster.PartitionInfo(w.Input, 0).Epoch)
		require.NoError(t, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, commit))
		require.NoError(t, cluster.MoveTopicPartition(w.Input, 0, (cluster.LeaderFor(w.Input, 0)+1)%3))
		cl := w.Client()

		fault := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetForLeaderEpoch}, Err: kerr.NotLeaderForPartition, Count: -1})
		_, err := inspect.Service{Client: cl, Group: w.Group, Input: w.Input, Snapshots: w.State}.Inspect(w.Ctx)
		require.ErrorIs(t, err, kerr.NotLeaderForPartition)
		fault.Remove()
		_, err = inspect.Service{Client: cl, Group: w.Group, Input: w.Input, Snapshots: w.State}.Inspect(w.Ctx)
		require.NoError(t, err)
	})
}

func TestAFailedFetchDoesNotRuleOutEarlierRekeyedRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, cluster := virtualEnv(t)
		w.Produce(0, "a")
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock,
			Rekey: []flow.Rekey{{From: w.Input, To: "out", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}}
		run := func(ctx context.Context, opts ...persistence.Option) error {
			f, err := flow.New(spec)
			if err != nil {
				return err
			}
			m, err := persistence.New(w.Options(quietOptions(false), opts...)...)
			if err != nil {
				return err
			}
			defer m.Close(w.Ctx)
			return f.Run(ctx, m)
		}
		ctx, stop := context.WithCancel(w.Ctx)
		stopped := make(chan error)
		go func() { stopped <- run(ctx) }()
		time.Sleep(20 * time.Second)
		stop()
		require.NoError(t, <-stopped)

		w.DeleteGroup()
		cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: "out", Err: kerr.UnknownTopicOrPartition})
		ctx, stop = context.WithTimeout(w.Ctx, 20*time.Second)
		defer stop()
		require.ErrorContains(t, run(ctx, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)), "would count twice")
	})
}
