package commit

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// A member that adds runs to a list needs its room, so the room stays in the commits for as long as the runs do.
func TestEachCommitRepeatsTheRestOfAnInheritedList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		runs := []format.StatusRun{{End: 2}, {End: 5, Status: format.RecordFinished}, {End: 6, Status: format.RecordBegun}}
		r := newFixture(t, func(g *GroupCommit) {
			g.Progress = []format.Progress{{Runs: runs, UnlistedEnd: 4}}
			g.ProgressRoom = 200
		})

		for i, want := range []struct {
			list format.Progress
			room int
		}{
			{format.Progress{Start: 1, Runs: runs, UnlistedEnd: 4}, 200},
			{format.Progress{Start: 4, Runs: runs[1:]}, 200},
			{format.Progress{Start: 6}, 0},
		} {
			require.NoError(t, r.put(t.Context(), want.list.Start-1, "k"))
			metadata, _ := format.ParseMetadata(r.commits()[i].pos.Metadata)
			require.Equal(t, want.list.Encode(), metadata.Progress)
			require.Equal(t, want.room, metadata.ProgressRoom)
		}
	})
}
