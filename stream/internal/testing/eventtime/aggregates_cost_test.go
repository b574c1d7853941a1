package eventtime

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// visitorID is like a UUID.
type visitorID [2]byte

func (id visitorID) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, id[:]), nil }

func (id *visitorID) UnmarshalText(text []byte) error {
	_, err := hex.Decode(id[:], text)
	return err
}

// bigAmount is like a decimal.
type bigAmount struct{ n *big.Int }

func (a bigAmount) Equal(b bigAmount) bool { return a.n.Cmp(b.n) == 0 }

func (a bigAmount) MarshalText() ([]byte, error) { return a.n.MarshalText() }

func (a *bigAmount) UnmarshalText(text []byte) error {
	a.n = new(big.Int)
	return a.n.UnmarshalText(text)
}

type visitors struct {
	Spent map[visitorID]bigAmount
	Score float64
}

var oneAmount = bigAmount{big.NewInt(1)}

const visitorCount = 1000

// collectVisitors adds visitorCount visitors to one aggregate behind a link, and calls after for each. It returns how many visitors the
// codec has handled. The outputs are the sizes of the aggregates.
func collectVisitors(s *streamtest.Cluster, config stream.Config, windows window.Windows, after func(v *visitors, n int) error) (codecWork int) {
	var work atomic.Int64
	codec := flow.NewCodec("counted", 1, func(v visitors) ([]byte, error) {
		work.Add(int64(len(v.Spent)))
		return json.Marshal(v)
	}, func(data []byte) (v visitors, err error) {
		err = json.Unmarshal(data, &v)
		work.Add(int64(len(v.Spent)))
		return v, err
	})
	add := func(v visitors, e stream.Event[int]) (visitors, error) {
		if v.Spent == nil {
			v.Spent = make(map[visitorID]bigAmount)
		}
		v.Spent[visitorID{byte(e.Value >> 8), byte(e.Value)}] = oneAmount
		err := after(&v, e.Value)
		return v, err
	}

	config.Bounded = true
	config.Persist = flow.Every(time.Second)
	job := stream.NewJob("j", config)
	in := stream.By(stream.From(job, "visits", stream.Source[int]{}), func(int) string { return "all" })
	all := stream.Aggregate("all", in, windows, add, stream.StateCodec(codec))
	stream.Map(all, func(w stream.Windowed[string, visitors]) int { return len(w.Value.Spent) }).To("out", nil, nil)
	sendSeries(s, visitorCount)
	require.NoError(s, s.StartJob(job).Wait())
	return int(work.Load())
}

// deadNumbers returns the events in the dead letters, without the version that a link puts in front.
func deadNumbers(s *streamtest.Cluster) (all []string) {
	for _, r := range s.Read("j.dead-letters", 0) {
		all = append(all, strings.TrimPrefix(string(r.Value), "\x01"))
	}
	return all
}

func TestAGrowingAggregateCostsLinearWork(t *testing.T) {
	tier.Long(t)
	for _, windows := range []window.Windows{window.Tumbling(time.Hour, 0), window.Hopping(2*time.Hour, time.Hour, 0), window.Sessions(time.Minute, 0)} {
		for i, config := range []stream.Config{{}, {DeadLetters: true}, streamtest.WithLocalStores(stream.Config{DeadLetters: true}, true)} {
			t.Run(fmt.Sprint(windows, i), func(t *testing.T) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					calls := make(map[int]int)
					overlaps := strings.HasPrefix(fmt.Sprint(windows), "hopping")
					work := collectVisitors(s, config, windows, func(_ *visitors, n int) error {
						calls[n]++
						sparesFirstWindow := overlaps && calls[n] == 1
						if config.DeadLetters && !sparesFirstWindow && (n == 300 || n == 301 || n == visitorCount-1) {
							return errors.New("fails after a change in place")
						}
						return nil
					})

					want := "1000"
					if config.DeadLetters {
						want = "997"
						require.Equal(s, []string{"300", "301", "999"}, deadNumbers(s))
					}
					require.NotEmpty(s, s.Outputs())
					for _, size := range s.Outputs() {
						require.Equal(s, want, size)
					}
					require.Less(s, work, 50*visitorCount*len(s.Outputs()), "an encoding for each event handles 500 visitors on average")
				})
			})
		}
	}
}

func TestALargeAggregateThatBecomesInvalidCostsOnlyTheEventAtFault(t *testing.T) {
	tier.Long(t)
	for _, bad := range []int{100, 990} { // a later event finds the first, and the end of the window the second
		t.Run(fmt.Sprint(bad), func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				config := streamtest.WithLocalStores(stream.Config{DeadLetters: true}, bad == 100)
				collectVisitors(s, config, window.Tumbling(time.Hour, 0), func(v *visitors, n int) error {
					delete(v.Spent, visitorID{byte((n - 70) >> 8), byte(n - 70)})
					if n == bad {
						v.Score = math.NaN()
					}
					return nil
				})
				require.Equal(s, []string{fmt.Sprint(bad)}, deadNumbers(s))
				require.Equal(s, []string{map[int]string{100: "71", 990: "70"}[bad]}, s.Outputs())
			})
		})
	}
}

func TestAnEventThatFailsOnlyWhenItIsAddedAgainIsNotLost(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		calls := make(map[int]int)
		collectVisitors(s, stream.Config{DeadLetters: true}, window.Tumbling(time.Hour, 0), func(_ *visitors, n int) error {
			calls[n]++
			if n == 100 || (n == 99 && calls[n] == 2) {
				return errors.New("fails")
			}
			return nil
		})
		require.Equal(s, []string{"100"}, deadNumbers(s))
		require.Equal(s, []string{"999"}, s.Outputs())
	})
}

// This aggregate also outgrows the key's state.
func TestACommitFindsTheEventThatHasMadeAnAggregateTooLargeOrInvalid(t *testing.T) {
	tier.Long(t)
	for _, poison := range []string{strings.Repeat("x", 2*streamtest.LargeRecord), "\xff"} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			job := stream.NewJob("j", stream.Config{DeadLetters: true, Persist: flow.Every(time.Second)})
			in := stream.By(stream.From(job, "visits", stream.Source[int]{}), func(int) string { return "all" })
			texts := stream.Aggregate("all", in, window.Tumbling(time.Minute, 0), func(text string, e stream.Event[int]) (string, error) {
				if e.Value == 15 {
					return text + poison, nil
				}
				return text + strings.Repeat("x", 100), nil
			}, stream.AnyOrder())
			stream.Map(texts, func(w stream.Windowed[string, string]) int { return len(w.Value) }).To("out", nil, nil)

			sendSeries(s, 20)
			s.StartJob(job, persistence.Kafka(streamtest.Uncompressed)).AwaitReady()
			s.Await("a dead letter", func() bool { return len(deadNumbers(s)) > 0 })
			s.Epoch = s.Epoch.Add(10 * time.Minute)
			sendSeries(s, 1)
			s.Expect("1900")
			require.Equal(s, []string{"15"}, deadNumbers(s))
		})
	}
}
