package eventtime

import (
	"bytes"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// runByMinute sends an event of the key "k" in each of the minutes, and runs an aggregate until it has stored them.
func runByMinute[A any](s *streamtest.Cluster, config stream.Config, codec flow.Codec[A], add func(A) A, minutes ...int) {
	added := make(chan struct{}, len(minutes))
	job := stream.NewJob("j", config)
	in := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{Grace: 5 * time.Minute}))
	all := stream.Aggregate("all", in, window.Tumbling(time.Minute, 0), func(a A, _ stream.Event[string]) (A, error) {
		added <- struct{}{}
		return add(a), nil
	}, stream.AnyOrder(), stream.StateCodec(codec))
	stream.Map(all, func(w stream.Windowed[string, A]) string { return fmt.Sprint(w.Start.Minute(), "=", w.Value) }).To("out", nil, nil)

	for _, minute := range minutes {
		s.Send("visits", 0, minute, "k")
	}
	m := s.StartJob(job).AwaitReady()
	s.Await("the events", func() bool { return len(added) == len(minutes) })
	m.Stop()
}

// lastWindowState returns the end of the state of the key "k", after its first two times.
func lastWindowState(s *streamtest.Cluster) (state string) {
	for _, r := range s.Read("j.all.state", 0) {
		if string(r.Key) == "k" {
			state = string(r.Value[min(len(r.Value), 12):])
		}
	}
	return state
}

func TestTheNewestWindowSurvivesChangesOfItsType(t *testing.T) {
	tier.Long(t)
	for _, local := range []bool{false, true} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			config := streamtest.WithLocalStores(stream.Config{DeadLetters: local}, local)

			// A type with a map stays in the collection, where job format 1 has stored every aggregate.
			countInMap := func(m map[string]int) map[string]int { return map[string]int{"n": m["n"] + 1} }
			runByMinute(s, config, flow.JSON[map[string]int](1), countInMap, 0, 2)
			require.Empty(s, lastWindowState(s))

			toCount := func(data []byte) ([]byte, error) { return bytes.Trim(data, `{"n:}`), nil }
			count := func(n int) int { return n + 1 }
			runByMinute(s, config, flow.JSON[int](2, toCount), count, 2, 1, 3, 0, 4, 3, 4)
			require.Equal(s, "\x032", lastWindowState(s))

			toSlice := func(data []byte) ([]byte, error) { return fmt.Appendf(nil, "[%s]", data), nil }
			runByMinute(s, config, flow.JSON[[]int](3, toCount, toSlice), func(all []int) []int { return append(all, 0) }, 4, 20, 20)
			require.Equal(s, []string{"0=[2]", "1=[1]", "2=[2]", "3=[2]", "4=[2 0]"}, s.Outputs())
			require.Equal(s, "\x05[0,0]", lastWindowState(s))

			toMap := func(data []byte) ([]byte, error) { return fmt.Appendf(nil, `{"a":%s}`, data), nil }
			runByMinute(s, config, flow.JSON[map[string][]int](4, toCount, toSlice, toMap), func(m map[string][]int) map[string][]int { return m }, 20, 40)
			require.Equal(s, "20=map[a:[0 0]]", s.Outputs()[5])
			require.Empty(s, lastWindowState(s))
		})
	}
}

func TestAnInvalidAggregateInAStateNamesItsWindowAndLeavesNoTrace(t *testing.T) {
	add := func(sum float64, e stream.Event[int]) (float64, error) {
		if e.Value == 5 {
			return math.NaN(), nil
		}
		return sum + 1, nil
	}
	for _, deadLetters := range []bool{false, true} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			err := aggregateSeries(s, stream.Config{DeadLetters: deadLetters}, 10, func(n int) int { return n }, window.Tumbling(time.Hour, 0), add)
			if !deadLetters {
				require.ErrorContains(s, err, "1999-12-31T23:00:00Z to 2000-01-01T00:00:00Z cannot be encoded")
				return
			}
			require.NoError(s, err)
			require.Equal(s, []string{"9"}, s.Outputs())
		})
	}
}
