package missingrows

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// storedSet is a set whose entries and metadata are committed at once.
type storedSet struct {
	*Set
	metadata format.MissingRows
	entries  map[int64]bool
}

func newStoredSet() *storedSet {
	s := &storedSet{entries: make(map[int64]bool)}
	s.Set = NewSet(make(map[string]int64), nil, func(m format.MissingRows) { s.metadata = m })
	return s
}

// commit returns the stored offsets.
func (s *storedSet) commit() []int64 {
	for _, e := range s.TakeEntries() {
		if e.IsMissing {
			s.entries[e.Offset] = true
		} else {
			delete(s.entries, e.Offset)
		}
	}
	return slices.Sorted(maps.Keys(s.entries))
}

// Each record has a difficulty, and a program reads those up to its own level.
func TestANewOwnerFindsEveryMissingRow(t *testing.T) {
	type record struct {
		key        string
		difficulty int
	}
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		set := newStoredSet()

		log := make([]record, 1+r.IntN(600))
		last := make(map[string]int64)
		for i := range log {
			log[i].key = fmt.Sprint(r.IntN(1 + len(log)/2))
			if r.IntN(1+int(seed%20)) == 0 {
				log[i].difficulty = 1 + r.IntN(2)
			}
			last[log[i].key] = int64(i)
			set.Note(log[i].key, int64(i), log[i].difficulty > 0)

			replayed := r.IntN(i + 1)
			if isMissing := log[last[log[replayed].key]].difficulty > 0; isMissing {
				set.Note(log[replayed].key, int64(replayed), log[replayed].difficulty > 0)
			}
			if r.IntN(10) == 0 {
				set.commit()
			}
		}

		wantMissing := make(map[string]int64)
		var wantReadable []Row
		for i, rec := range log {
			if last[rec.key] == int64(i) && rec.difficulty > 0 {
				wantMissing[rec.key] = int64(i)
			}
			if last[rec.key] == int64(i) && rec.difficulty == 1 {
				wantReadable = append(wantReadable, Row{Key: rec.key, Offset: int64(i)})
			}
		}
		stored := set.metadata
		listed := set.commit()
		require.Equal(t, slices.Sorted(maps.Values(wantMissing)), listed, "seed %d", seed)
		require.Len(t, wantMissing, stored.Count, "seed %d", seed)
		require.LessOrEqual(t, len(stored.Ranges), format.MaxMissingRanges)
		parsed, _ := format.ParseMetadata(format.Metadata{Missing: stored}.String())
		require.Equal(t, stored, parsed.Missing)

		scanAll := func(scan *Scan) (map[string]int64, []Row) {
			first, _ := scan.First()
			for i := first; i < int64(len(log)); i++ {
				require.NoError(t, scan.Add(log[i].key, i, func() (bool, error) { return log[i].difficulty <= 1, nil }))
			}
			return scan.Result()
		}
		missing, readable := scanAll(NewScan(stored, listed))
		require.Equal(t, wantMissing, missing, "seed %d", seed)
		require.Equal(t, wantReadable, readable, "seed %d", seed)

		// A partition without entries has only the ranges, which may have further rows.
		stored.IsListed = false
		scan := NewScan(stored, nil)
		missing, readable = scanAll(scan)
		require.Subset(t, readable, wantReadable, "seed %d", seed)
		require.Equal(t, len(missing)-len(wantMissing), scan.Surplus(), "seed %d", seed)
		isReplaced := func(row Row) bool { return last[row.Key] != row.Offset }
		require.False(t, slices.ContainsFunc(readable, isReplaced), "seed %d: an old value returns", seed)
	}
}

func TestAReturnChangesTheMetadataOnlyOnceItHasCommitted(t *testing.T) {
	set := newStoredSet()
	for _, offset := range []int64{40, 17, 18} {
		set.Note(fmt.Sprint(offset), offset, true)
	}
	require.Equal(t, "3,17-18,40-40", set.metadata.String())

	set.MarkRestored("17")
	set.MarkRestored("18")
	require.Equal(t, []int64{40}, set.commit())
	require.Equal(t, 3, set.metadata.Count)

	set.Publish(true)
	require.Equal(t, "persistence:1;end=0;missing=1,40-40;listed=1;returning=1", format.Metadata{Missing: set.metadata}.String())

	set.MarkRestored("40")
	set.Publish(false)
	require.True(t, set.IsEmpty())
	require.Zero(t, set.metadata)
}

func TestANewSetCorrectsTheStoredEntries(t *testing.T) {
	set := NewSet(map[string]int64{"a": 1, "b": 3}, []int64{2, 3}, nil)
	require.Equal(t, []Entry{{1, true}, {2, false}}, set.TakeEntries())
	require.Empty(t, set.TakeEntries())
}
