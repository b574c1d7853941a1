package acceptance

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestATakeoverFailsIfContinuingWouldLoseData(t *testing.T) {
	runScenarios(t,
		"SnapshotsTruncatedIsDecidedByFail",
		"SnapshotsEmptiedIsDecidedByFail",
		"OffsetAheadIsDecidedByFail",
		"OffsetBelowInputIsDecidedByFail",
		"InputRecreatedIsDecidedByFail",
		"TakeoverRefusesASnapshotTopicThatWasRecreated",
	)
}

func TestATakeoverResumesFromTheSnapshotsIfTheOffsetIsLost(t *testing.T) {
	runScenarios(t,
		"InputResumesFromSnapshotsWhenTheGroupsOffsetsAreGone",
		"OffsetMissingIsDecidedByResume",
		"OffsetBehindIsDecidedByResume",
	)
}

func TestALostOffsetOfOneInputDoesNotRewindTheOthers(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.Seed()
		addInput(w.Env, "refunds")
		member := w.Start(false)
		owner := member.Own()
		w.send("refunds", "ann:tea")
		commitWithSnapshot(w.Env, owner)
		w.send(w.Input, "ann:milk bob:tea")
		withoutSnapshot := owner.Events(t, 2)
		require.NoError(t, owner.Apply(w.Ctx, persistence.Batch{Through: withoutSnapshot[1]}))
		require.NoError(t, member.Stop())

		_, err := kadm.NewClient(w.Admin).DeleteOffsets(w.Ctx, w.Group, kadm.TopicsSet{"refunds": {0: {}}})
		require.NoError(t, err)

		require.Equal(t, map[string]int64{w.Input: 2, "refunds": 1}, resumeOffsets(w.Start(false).Own()))
	})
}

// Kafka 2.7 has no topic IDs, so only the names in the snapshots can tell the inputs apart.
func TestEachInputResumesFromTheSnapshotsOnBrokersWithoutTopicIDs(t *testing.T) {
	t.Parallel()
	faketest.Bubble(t, func(t *testing.T) {
		backend, _ := newCluster(t, kfake.MaxVersions(kversion.V2_7_0()))
		backend.TransactionVersion = 0
		w := kit.NewEnv(t, backend, 1)
		w.Seed()

		addInput(w, "refunds")
		member := w.Start(false)
		owner := member.Own()
		w.Produce(0, "ann", "bob")
		commitWithSnapshot(w, owner)
		commitWithSnapshot(w, owner)
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, records("refunds", "ann:tea")...).FirstErr())
		commitWithSnapshot(w, owner)
		require.NoError(t, member.Stop())

		w.DeleteGroup()
		require.Equal(t, map[string]int64{w.Input: 2, "refunds": 1}, resumeOffsets(w.Start(false).Own()))
	})
}

// After another commit, no takeover could detect that the snapshots were lost.
func TestAnOwnerStopsIfAllItsSnapshotsAreDeleted(t *testing.T) {
	t.Parallel()
	for name, sharing := range map[string]persistence.Sharing{"OwnTransactions": persistence.ShareNever, "SharedTransactions": persistence.ShareAlways} {
		t.Run(name, func(t *testing.T) {
			inEnv(t, 1, func(t *testing.T, w *env) {
				member := w.Start(false, persistence.SharedTransactions(sharing))
				owner := member.Own()
				w.write(owner, "ann:1 bob:1")
				w.DeleteRecords(w.State, 0, w.End(w.State, 0))

				require.ErrorIs(t, owner.Write(w.Ctx, persistence.NewSnapshot(nil, []byte("dan"), []byte("1"))), persistence.ErrLost)
				require.ErrorIs(t, member.Wait(), persistence.SnapshotsEmptied)
				require.Empty(t, w.Values(0))
			})
		})
	}
}

// commitWithSnapshot stores the value of the owner's next event, and commits the event's offset.
func commitWithSnapshot(w *kit.Env, owner *kit.Owner) {
	w.Helper()
	event := owner.Events(w, 1)[0]
	snapshot := persistence.Snapshot{}.Update(event, event.Value)
	require.NoError(w, owner.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot}, Through: event}))
}

func resumeOffsets(owner *kit.Owner) map[string]int64 {
	offsets := make(map[string]int64)
	for _, input := range sealed.Open(owner).Inputs() {
		offsets[input.Topic] = input.Resume
	}
	return offsets
}
