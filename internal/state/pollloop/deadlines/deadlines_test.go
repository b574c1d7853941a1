package deadlines

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

func TestTheQueueAgreesWithASortedList(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		var queue Queue
		var model []Entry

		for step := range int64(300) {
			owner := fmt.Append(nil, random.IntN(4))
			at := step/10 + random.Int64N(20)
			if random.IntN(2) == 0 {
				e := Entry{at, string(format.AppendNamedKey(nil, format.StatePrefix("s"), owner, fmt.Sprint(random.IntN(2))))}
				queue.Push(e)
				model = append(model, e)
				slices.SortFunc(model, func(a, b Entry) int { return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Key, b.Key)) })
				continue
			}

			var got Entry
			var ok bool
			isForOwner := random.IntN(3) > 0
			if isForOwner {
				got, ok = queue.PopOf(owner, at)
			} else {
				got, ok = queue.Pop(at)
			}

			i := slices.IndexFunc(model, func(e Entry) bool { return e.At <= at && (!isForOwner || e.owner() == string(owner)) })
			require.Equal(t, i >= 0, ok, "seed %d", seed)
			if ok {
				require.Equal(t, model[i], got, "seed %d", seed)
				model = slices.Delete(model, i, i+1)
			}
			if len(model) > 0 {
				require.LessOrEqual(t, queue.Next(), model[0].At, "seed %d", seed)
			}
		}
	}
}

func TestTheTimeOfABacklog(t *testing.T) {
	const start, hour = 100 * 3_600_000, 3_600_000
	for name, c := range map[string]struct {
		// record returns the input of the i-th record, and the error of its clock. Records are a millisecond apart.
		record   func(i int64) (input int, skew int64)
		caughtUp bool // the second input
		want     int64
	}{
		"right clocks":                    {func(int64) (int, int64) { return 0, 0 }, true, start},
		"one right clock among fast ones": {func(i int64) (int, int64) { return 0, min(i, 1) * hour / 2 }, true, start},
		"a third are a day ahead":         {func(i int64) (int, int64) { return 0, i % 3 / 2 * 24 * hour }, true, start},
		"one is a day behind":             {func(i int64) (int, int64) { return 0, (min(i, 1) - 1) * 24 * hour }, true, start + 5099 - hour},
		"an input is held up":             {func(int64) (int, int64) { return 0, 0 }, false, start + 5099 - hour},
		"the record that has held it up":  {func(i int64) (int, int64) { return int(i / (WindowRecords - 1)), 0 }, false, start + 5099 - hour},
		"both inputs have records":        {func(i int64) (int, int64) { return int(i % 2), 0 }, false, start},
	} {
		clock := NewBacklogClock(2)
		var reached int64
		for i := range int64(WindowRecords) {
			require.Zero(t, reached, name)
			input, skew := c.record(i)
			reached = clock.Add(input, start+i+skew, func(input int) bool { return input == 1 && c.caughtUp })
		}
		require.Equal(t, c.want, reached, name)
	}
}
