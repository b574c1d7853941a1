package progress

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

func TestAnInheritedListShrinksAndKeepsItsStatuses(t *testing.T) {
	const records = 150
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		var model []format.RecordStatus
		var list format.Progress
		for status := format.RecordStatus(0); len(model) < records; {
			status = (status + format.RecordStatus(1+random.IntN(2))) % 3
			model = append(model, slices.Repeat([]format.RecordStatus{status}, 1+random.IntN(9))...)
			list.Runs = append(list.Runs, format.StatusRun{End: int64(len(model)), Status: status})
		}

		for list.Start < records {
			next := Advance(list, list.Start+random.Int64N(12))
			require.LessOrEqual(t, len(next.Runs), len(list.Runs))
			list = Inherit(Takeover{Committed: next.Encode(), Resume: next.Start, InputEnd: 2 * records})
			for offset := list.Start; offset < int64(len(model)); offset++ {
				require.Equal(t, model[offset], list.StatusOf(offset), "seed %d, offset %d", seed, offset)
			}
		}
	}
}

func TestAListThatDescribesOtherRecordsIsNotInherited(t *testing.T) {
	list := format.Progress{Start: 5, Runs: []format.StatusRun{{End: 6}, {End: 9, Status: format.RecordFinished}}}
	committed := list.Encode()

	for name, c := range map[string]struct {
		takeover Takeover
		want     format.Progress
	}{
		"a valid list":      {Takeover{committed, 5, 9, true}, list},
		"a moved offset":    {Takeover{committed, 2, 9, true}, format.Progress{Start: 2, UnlistedEnd: 9}},
		"a truncated input": {Takeover{committed, 5, 8, true}, format.Progress{Start: 5, UnlistedEnd: 8}},
		"no list":           {Takeover{"", 5, 9, true}, format.Progress{Start: 5, UnlistedEnd: 9}},
		"a new service":     {Takeover{"", 0, 9, false}, format.Progress{}},
	} {
		require.Equal(t, c.want, Inherit(c.takeover), name)
	}
}
