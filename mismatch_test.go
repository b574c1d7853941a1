package persistence

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

func TestMismatchesAndChoicesMatchPackageReconcile(t *testing.T) {
	type spec struct {
		internal  reconcile.Mismatch
		byDefault Choice
	}
	all := map[Mismatch]spec{
		OffsetMissing:      {reconcile.OffsetMissing, Resume},
		OffsetAhead:        {reconcile.OffsetAhead, Fail},
		OffsetBehind:       {reconcile.OffsetBehind, Accept},
		OffsetBelowInput:   {reconcile.OffsetBelowInput, Fail},
		OffsetAboveInput:   {reconcile.OffsetAboveInput, Fail},
		InputRecreated:     {reconcile.InputRecreated, Fail},
		SourceAboveInput:   {reconcile.SourceAboveInput, Fail},
		SnapshotsTruncated: {reconcile.SnapshotsTruncated, Fail},
		SnapshotsEmptied:   {reconcile.SnapshotsEmptied, Fail},
		ForeignSnapshots:   {reconcile.ForeignSnapshots, Fail},
		RebuildInterrupted: {reconcile.RebuildInterrupted, Rebuild},
		TombstonesExpired:  {reconcile.TombstonesExpired, Fail},

		PartitionCountChanged: {reconcile.PartitionCountChanged, Fail},
		SplitKey:              {reconcile.SplitKey, Fail},
	}
	require.Contains(t, Mismatch(len(all)).String(), "Mismatch(", "a mismatch is missing above")
	for m, want := range all {
		require.Equal(t, m, Mismatch(want.internal))
		require.Equal(t, want.byDefault, new(config).choice(m), m.String())
	}
	choices := map[Choice]reconcile.Choice{Fail: reconcile.Fail, Accept: reconcile.Accept, Resume: reconcile.Resume, Rebuild: reconcile.Rebuild, Refuse: reconcile.Refuse}
	require.Contains(t, Choice(len(choices)).String(), "Choice(", "a choice is missing above")
	for c, internal := range choices {
		require.Equal(t, c, Choice(internal))
	}
}

func TestAllMismatchesAreReportedTogether(t *testing.T) {
	facts := reconcile.Facts{
		SnapshotTopic: "state", Snapshots: wire.Span{End: 20}, Input: "orders", InputID: "new", InputLog: wire.Span{End: 3},
		Committed: wire.Commit{Offset: 40, Metadata: format.Metadata{End: 100, Owner: "o", Input: "old"}.String()},
	}
	facts.Scanned = &snapshotlog.Summary{Records: 5, Committable: -1, Source: -1} // Refuse for SourceAboveInput needs a scan
	for _, c := range []Choice{Fail, Refuse} {
		err := planError(facts, decide(facts, func(Mismatch) Choice { return c }))
		for _, m := range []Mismatch{InputRecreated, SnapshotsTruncated, OffsetAboveInput} {
			require.ErrorIs(t, err, m)
			require.ErrorContains(t, err, m.String())
		}
		require.ErrorIs(t, err, ErrInput)
		_, refused := errors.AsType[*mismatchRefusal](err)
		require.Equal(t, c == Refuse, refused)
	}
}

func TestEachMismatchErrorListsItsValidChoices(t *testing.T) {
	for m := range PartitionCountChanged + 1 {
		e := &MismatchError{m, Agreement{Topic: "orders", SnapshotTopic: "state", Partition: 4}}
		for _, c := range []Choice{Accept, Resume, Rebuild, Refuse} {
			_, err := configOf(t, validOptions(t, OnMismatch(m, c))...)
			call := "OnMismatch(" + m.String() + ", " + c.String() + ")"
			if err == nil {
				require.ErrorContains(t, e, call)
			} else {
				require.NotContains(t, e.Error(), call)
				require.ErrorContains(t, err, call)
				require.ErrorContains(t, err, "are allowed")
			}
		}
	}
	_, err := configOf(t, validOptions(t, OnMismatch(99, Fail))...)
	require.ErrorContains(t, err, "OnMismatch(Mismatch(99), Fail)")
}
