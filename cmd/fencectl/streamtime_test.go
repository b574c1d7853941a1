package main

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/internal/format"
)

func TestRepartitionKeepsStreamTime(t *testing.T) {
	t.Parallel()
	for _, want := range [][]int64{{1000, 2000, 1000, 2000}, {2000, 2000, 2000}} {
		s := newFixtureWithState(t, 20)
		committed, err := s.adm().FetchOffsets(s.ctx, "g")
		require.NoError(t, err)
		var timed kadm.Offsets
		committed.Offsets().Each(func(o kadm.Offset) {
			meta, _ := format.ParseMetadata(o.Metadata)
			meta.StreamTime = 1000 * int64(o.Partition+1)
			o.Metadata = meta.String()
			timed.Add(o)
		})
		require.NoError(t, s.adm().CommitAllOffsets(s.ctx, "g", timed))

		s.expand("in", len(want))
		s.repartition(exitOK, "--settled")
		committed, err = s.adm().FetchOffsets(s.ctx, "g")
		require.NoError(t, err)
		s.cl = s.client()
		for id, at := range want {
			meta, _ := format.ParseMetadata(committed["in"][int32(id)].Metadata)
			require.Equal(t, at, meta.StreamTime, "partition %d of %d", id, len(want))
			snapshots := s.read("counts", int32(id))
			require.Subset(t, snapshots[len(snapshots)-1].Headers, format.AppendStreamTime(nil, format.Primary, at))
		}
	}
}
