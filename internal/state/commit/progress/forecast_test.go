package progress

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

func recordAt(from, to int64) offsets.Range {
	return offsets.Range{From: from, To: offsets.Position{Offset: to}}
}

func TestConsecutiveFinishedRecordsTakeTheRoomOfOneRun(t *testing.T) {
	f := NewForecast(format.Progress{Start: 10})
	f.Start(recordAt(10, 11))
	for offset := int64(11); offset < 100_011; offset++ {
		f.Start(recordAt(offset, offset+1))
		f.Finish(recordAt(offset, offset+1))
	}
	require.Equal(t, format.RunBits(1)+format.RunBits(100_000), f.Bits())

	f.Finish(recordAt(10, 11))
	require.Zero(t, f.Bits())
}

// Records with gaps start and finish in random order, and owners change. Each list that a commit could have must fit.
func TestNoListExceedsItsForecast(t *testing.T) {
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		var waiting, running offsets.Ranges
		for from := int64(0); len(waiting) < 60; from = waiting[len(waiting)-1].To.Offset {
			waiting = append(waiting, recordAt(from, from+1+random.Int64N(2)*random.Int64N(300)))
		}
		take := func(records *offsets.Ranges) offsets.Range {
			i, last := random.IntN(len(*records)), len(*records)-1
			taken := (*records)[i]
			(*records)[i] = (*records)[last]
			*records = (*records)[:last]
			return taken
		}

		var known format.Progress
		f := NewForecast(known)
		for len(waiting)+len(running) > 0 {
			before := f.Bits()
			switch action := random.IntN(20); {
			case action == 0:
				known = Mark(known, running, format.RecordBegun)
				waiting, running = append(waiting, running...), nil
				f = NewForecast(known)
			case action < 12 && len(waiting) > 0:
				running = append(running, take(&waiting))
				f.Start(running[len(running)-1])
				require.LessOrEqual(t, f.Bits()-before, MaxGrowth/2, "seed %d", seed)
			case len(running) > 0:
				finished := take(&running)
				known = withoutFinishedStart(Mark(known, offsets.Ranges{finished}, format.RecordFinished))
				f.Finish(finished)
			}

			list := known
			for _, record := range running {
				list = Mark(list, offsets.Ranges{record}, format.RecordStatus(random.IntN(3)))
			}
			require.True(t, list.IsComplete(f.Bits()), "seed %d: %v exceeds %d bits", seed, list, f.Bits())
		}
		require.Zero(t, f.Bits(), "seed %d", seed)
	}
}

// withoutFinishedStart advances a list as a commit does.
func withoutFinishedStart(list format.Progress) format.Progress {
	if list.Runs[0].Status != format.RecordFinished {
		return list
	}
	return Advance(list, list.Runs[0].End)
}
