package keystate

import (
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/state/consumer"
)

func TestCommittedSecondaryOffsetsArePruned(t *testing.T) {
	s := NewStore(&Inputs{All: []consumer.Input{{Topic: "in"}, {Topic: "another"}}}, Codec{})
	const keys = 100_000
	for i := range int64(keys) {
		e := &Entry{SourceOffset: -1}
		s.Put(strconv.FormatInt(i, 10), e)
		s.AdvanceSource(e, InputOffset{Input: 1, Offset: i})
		require.True(t, s.Contains(e, InputOffset{Input: 1, Offset: i}))
		if i%100 == 99 {
			s.PruneSecondary([]int64{-1, i - 10})
		}
	}
	require.Less(t, len(s.secondary), 2000)
	require.True(t, s.Contains(s.Get(strconv.Itoa(keys-1)), InputOffset{Input: 1, Offset: keys - 1}), "the last events may be replayed")
	unknown := SourceOffsets{}.With("former input", 3)
	s.SetSecondary(s.Get("1"), unknown)
	s.sizeAfterPrune = -1000
	s.PruneSecondary([]int64{-1, keys})
	require.Equal(t, map[*Entry]SourceOffsets{s.Get("1"): unknown}, s.secondary)
}

func TestADroppedKeyLeavesNoTombstone(t *testing.T) {
	s := storeWithKeys(0)
	s.Inputs.All = []consumer.Input{{Topic: "in"}}
	s.Put("a", &Entry{SourceOffset: 2})
	s.AddTombstone("a", 1)
	never := func(*Entry) bool { return false }
	s.DropTombstones(2, []int64{1}, never, never)
	require.Len(t, s.tombstones, 1, "its last event may be replayed")
	s.DropTombstones(10, []int64{9}, never, never)
	require.Empty(t, s.entries)
	require.Empty(t, s.tombstones)
}
