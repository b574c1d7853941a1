package integration

import (
	"context"
	"fmt"
	"slices"
	"strings"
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

// These tests cause real truncations. One of the snapshot partition's two replicas is down while the other
// acknowledges snapshots and is then killed. An unclean leader election makes the first replica the
// leader, without those snapshots.
//
// The three brokers are also the controller quorum and hold the internal topics, so two must be running:
// the follower is started as soon as the leader is killed. The third broker coordinates the group, because
// a member that loses its coordinator loses its partitions, and with them its knowledge of the old log
// end.

// uncleanEnv is an Env whose snapshot topic allows unclean leader elections.
type uncleanEnv struct {
	*kit.Env
	leader, follower *kafkatest.Node
}

func newUncleanEnv(t *testing.T, c *kafkatest.Cluster) *uncleanEnv {
	t.Helper()
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	coordinator := int32(-1)
	w.Eventually("the group has a coordinator", func() bool {
		found := kadm.NewClient(w.Admin).FindGroupCoordinators(w.Ctx, w.Group)[w.Group]
		coordinator = found.NodeID
		return found.Err == nil
	})
	u := &uncleanEnv{Env: w, leader: c.Node(int(coordinator+1) % 3), follower: c.Node(int(coordinator+2) % 3)}
	w.State += "-unclean"
	configs := map[string]string{"cleanup.policy": "compact", "min.insync.replicas": "1", "unclean.leader.election.enable": "true"}
	createOnReplicas(w, w.State, configs, []int32{int32(u.leader.ID()), int32(u.follower.ID())})
	u.await("both replicas are in sync", func(p kadm.PartitionDetail) bool { return p.Leader == int32(u.leader.ID()) && len(p.ISR) == 2 })
	return u
}

func (u *uncleanEnv) await(what string, condition func(kadm.PartitionDetail) bool) {
	u.Helper()
	u.Eventually(what, func() bool {
		topics, err := kadm.NewClient(u.Admin).ListTopics(u.Ctx, u.State)
		return err == nil && len(topics[u.State].Partitions) == 1 && condition(topics[u.State].Partitions[0])
	})
}

// stopFollower stops the follower, so that only the leader acknowledges writes.
func (u *uncleanEnv) stopFollower() {
	u.Helper()
	// The follower may be a transaction coordinator, whose successor would write the markers a second time.
	u.Eventually("the coordinators have completed their commits", func() bool {
		listed, err := kadm.NewClient(u.Admin).ListTransactions(u.Ctx, nil, []string{"PrepareCommit"})
		return err == nil && !slices.ContainsFunc(listed.TransactionalIDs(), func(id string) bool { return strings.HasPrefix(id, u.Prefix) })
	})
	require.NoError(u, u.follower.Stop(u.Ctx))
	u.await("only the leader is in sync", func(p kadm.PartitionDetail) bool { return p.Leader == int32(u.leader.ID()) && len(p.ISR) == 1 })
}

// electFollower kills the leader and starts the follower, which lacks the records written since
// stopFollower.
func (u *uncleanEnv) electFollower() {
	u.Helper()
	require.NoError(u, u.leader.Kill(u.Ctx))
	u.Cleanup(func() { require.NoError(u, u.leader.Start(context.WithoutCancel(u.Ctx))) }) // for the next test
	require.NoError(u, u.follower.Start(u.Ctx))
	u.await("the follower leads", func(p kadm.PartitionDetail) bool { return p.Leader == int32(u.follower.ID()) })
}

func TestAnUncleanLeaderElectionIsDetected(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	c := kafkatest.Start(t, kafkatest.Nodes(3), kafkatest.NodeControl())

	// An open transaction blocks the recovery until the log is truncated. The recovery must then fail at
	// once instead of at its deadline.
	for name, grows := range map[string]bool{"in the middle of a recovery": false, "in the middle of a recovery, and the log has grown again": true} {
		t.Run(name, func(t *testing.T) {
			u := newUncleanEnv(t, c)
			u.Seed()
			left := u.End(u.State, 0)
			u.stopFollower()
			u.Foreign("open").Begin("open", "1")
			u.Put("lost", "1", "lost", "2", "lost", "3")
			target := u.End(u.State, 0)

			n := u.NewNetwork()
			held := make(chan struct{})
			logs := u.LogRecorder()
			m := u.Handle(func(ctx context.Context, p *persistence.Partition) error {
				_, err := p.Recover(ctx, func(persistence.Snapshot) error {
					select {
					case <-held:
					default:
						close(held)
					}
					return nil
				}, func() {})
				return err
			}, []kgo.Opt{n.Opt()}, persistence.Logger(logs.Logger()))
			<-held
			logs.Await("level=WARN", `condition="transaction open"`)
			fetches := n.All(kmsg.Fetch, kit.Hold) // until the log has its final content
			u.electFollower()
			if grows {
				for range target - left + 1 {
					u.Put("other", "1")
				}
				u.Eventually("the log has grown past the target", func() bool { return u.End(u.State, 0) > target })
			}
			fetches.Release()
			err := m.Wait()
			var stalled *persistence.RecoveryStalledError
			require.ErrorAs(t, err, &stalled)
			t.Log(err)
			d := stalled.Diagnosis
			require.Equal(t, persistence.LogTruncated, d.Condition)
			require.Equal(t, target, stalled.Target)
			require.Equal(t, left, d.LostFrom)
			require.Greater(t, d.LeaderEpoch, d.TargetEpoch)
			require.EqualValues(t, u.follower.ID(), d.Leader)
			require.ErrorContains(t, err, fmt.Sprintf("offsets %d to %d are gone from the log\nThey were written in leader epoch %d or earlier; broker %d is the leader in epoch %d",
				left, target-1, d.TargetEpoch, d.Leader, d.LeaderEpoch))
			require.Less(t, stalled.Stalled, 2*time.Minute, "at once and not at the deadline")
		})
	}

	// Between two runs, the takeover detects the truncation, and Resume restores the state by replaying
	// the input.
	t.Run("between two runs", func(t *testing.T) {
		u := newUncleanEnv(t, c)
		u.foldWithoutFollower()
		u.electFollower()

		err := u.Start(false).Wait()
		require.ErrorIs(t, err, persistence.SnapshotsTruncated)
		t.Log(err)
		m := u.Start(false, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Resume))
		o := m.Own()
		require.EqualValues(t, 3, o.Resume())
		require.Equal(t, map[string]string{"1": "1", "2": "2", "3": "3"}, o.State)
		fold(u, o, 3)
		require.NoError(t, m.Stop())
		m = u.Start(false)
		require.Len(t, m.Own().State, 6)
		require.NoError(t, m.Stop())
	})

	// Once the log has grown again, the procedure from the diagnosis restores the state.
	t.Run("between two runs, and the log has grown again", func(t *testing.T) {
		u := newUncleanEnv(t, c)
		run := shell(u.Env)
		u.foldWithoutFollower()
		end := u.End(u.State, 0)
		u.electFollower()
		for u.End(u.State, 0) < end {
			u.Put("1", "1")
		}

		out := run(fmt.Sprintf("kafka-consumer-groups.sh --bootstrap-server %s --delete-offsets --group %s --topic %s:0", strings.Join(u.Brokers, ","), u.Group, u.Input))
		require.Contains(t, out, "Successful")
		m := u.Start(false, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild))
		o := m.Own()
		require.Zero(t, o.Resume())
		require.Empty(t, o.State)
		fold(u, o, 6)
		require.NoError(t, m.Stop())
		m = u.Start(false)
		require.Len(t, m.Own().State, 6)
		require.NoError(t, m.Stop())
	})
}

// foldWithoutFollower runs a member that folds six events. Only the leader has the snapshots of the last
// three.
func (u *uncleanEnv) foldWithoutFollower() {
	u.Helper()
	m := u.Start(false)
	o := m.Own()
	u.Produce(0, "1", "2", "3")
	fold(u, o, 3)
	u.Settle()
	u.stopFollower()
	u.Produce(0, "4", "5", "6")
	fold(u, o, 3)
	require.NoError(u, m.Stop())
}

// fold stores each of the next events as the state of its key.
func fold(u *uncleanEnv, o *kit.Owner, events int) {
	u.Helper()
	for _, e := range o.Events(u, events) {
		require.NoError(u, o.Apply(u.Ctx, persistence.Batch{Through: e, Snapshots: []persistence.Snapshot{{Key: e.Key, Value: e.Value, SourceOffset: e.Offset}}}))
	}
}
