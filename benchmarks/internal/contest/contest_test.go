package contest

import (
	"bytes"
	"context"
	"errors"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

func TestAContestantHasSettledAfterTwoRunsWithoutAGain(t *testing.T) {
	for _, rates := range [][]float64{{100, 104, 103}, {50, 100, 70, 104}} {
		require.True(t, settled(rates), rates)
	}
	for _, rates := range [][]float64{nil, {100, 100}, {50, 100, 90}, {100, 90, 110}, {100, 104, 108}} {
		require.False(t, settled(rates), rates)
	}
}

func TestOnlySimilarSizesAreShared(t *testing.T) {
	require.Equal(t, []int{110, 200, 110}, shareSizes([]int{100, 200, 110}))
}

// rateFunc returns a contestant's rate in its nth run, which begins after the given time.
type rateFunc func(n int, elapsed time.Duration) float64

func steady(rate float64) rateFunc { return func(int, time.Duration) float64 { return rate } }

// simulate runs three rounds between a and b, which warms up, in virtual time. It returns the results and the order of the runs.
func simulate(t *testing.T, env bench.Env, a, b rateFunc) (results []result.Compared, order string) {
	synctest.Test(t, func(t *testing.T) {
		began, prepared := time.Now(), make(map[int]bool)
		contestant := func(name string, rate rateFunc) Contestant {
			return Contestant{Name: name, WarmsUp: name == "b", Run: func(_ context.Context, events int) (Sample, error) {
				require.True(t, prepared[events])
				order += name
				took := time.Duration(float64(events) / rate(strings.Count(order, name), time.Since(began)) * 1e9)
				time.Sleep(took)
				return Sample{events, took, took, 1 << 20}, nil
			}}
		}
		var out bytes.Buffer
		env.Rounds, env.Scale, env.Out, env.Progress = 3, 1, result.NewLines(&out), t.Logf
		require.NoError(t, Contest{Name: "case", TrialEvents: 40_000, Contestants: []Contestant{contestant("a", a), contestant("b", b)},
			Prepare: func(_ context.Context, events int) error { prepared[events] = true; return nil }}.Run(t.Context(), env))
		var o result.Outcome
		require.NoError(t, o.Collect(out.Bytes()))
		results = o.Compared
	})
	return results, order
}

func TestRoundsAlternateAfterTheWarmUpAndTakeEachContestantTenSeconds(t *testing.T) {
	got, order := simulate(t, bench.Env{}, steady(16_000), func(n int, _ time.Duration) float64 { return 4000 * float64(min(n, 2)) })
	require.Equal(t, "bbbb"+"a"+"abbaab", order)
	require.Equal(t, []float64{2, 2, 1}, result.Each(got, func(c result.Compared) float64 { return c.Ratio }))
	require.Equal(t, &result.WarmUp{Seconds: 25, Runs: 4, Settled: true}, got[0].PeerRuns.WarmUp)
	require.InDeltaSlice(t, []float64{11, 11, 11}, got[0].OurRuns.Seconds, 1)
	require.InDeltaSlice(t, []float64{11, 11, 11}, got[0].PeerRuns.Seconds, 1)
}

func TestAWarmUpThatReachesItsLimitIsRecorded(t *testing.T) {
	got, _ := simulate(t, bench.Env{}, steady(1000), func(n int, _ time.Duration) float64 { return 800 * float64(n) })
	require.False(t, got[0].PeerRuns.WarmUp.Settled)
}

func TestAWarmUpLastsItsMinimum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		steady := Contestant{WarmsUp: true, MinWarmUp: 45 * time.Second, Run: func(_ context.Context, events int) (Sample, error) {
			time.Sleep(10 * time.Second)
			return Sample{events, 10 * time.Second, time.Second, 1 << 20}, nil
		}}
		got, err := Contest{Contestants: []Contestant{steady}}.Compare(t.Context(), bench.Env{Rounds: 1, Scale: 1, Progress: t.Logf})
		require.NoError(t, err)
		require.Equal(t, &result.WarmUp{Seconds: 50, Runs: 5, Settled: true}, got[0].PeerRuns.WarmUp)
	})
}

func TestAShortRoundIsRepeatedWithMoreEvents(t *testing.T) {
	got, _ := simulate(t, bench.Env{}, func(n int, _ time.Duration) float64 { return 5000 * float64(min(n, 2)) }, steady(1000))
	require.InDeltaSlice(t, []float64{11, 11, 11}, got[0].OurRuns.Seconds, 1)
}

func TestTheBaselineAndPeersWithGrowingStateGetOurEvents(t *testing.T) {
	const trialEvents = 40_000
	for name, tc := range map[string]struct {
		stateGrows bool
		speedUp    int // after the trial
	}{
		"fixed state":                   {false, 1},
		"fixed state, enlarged round":   {false, 3},
		"growing state":                 {true, 1},
		"growing state, enlarged round": {true, 3},
	} {
		t.Run(name, func(t *testing.T) {
			contestant := func(name string, trialRate int) Contestant {
				return Contestant{Name: name, IsBaseline: name == "baseline", Run: func(_ context.Context, events int) (Sample, error) {
					took := time.Duration(events) * time.Second / time.Duration(trialRate)
					if events != trialEvents {
						took /= time.Duration(tc.speedUp)
					}
					return Sample{events, took, took, 1 << 20}, nil
				}}
			}
			c := Contest{TrialEvents: trialEvents, StateGrows: tc.stateGrows,
				Contestants: []Contestant{contestant("ours", 9000), contestant("peer", 20_000), contestant("baseline", 6000)}}

			got, err := c.Compare(t.Context(), bench.Env{Rounds: 3, Scale: 1, Progress: t.Logf})
			require.NoError(t, err)

			ours, peer, baseline := got[0].OurRuns, got[0].PeerRuns, got[3].PeerRuns
			require.Equal(t, ours.Events, baseline.Events)
			if tc.stateGrows {
				require.Equal(t, ours.Events, peer.Events)
			} else {
				require.Greater(t, peer.Events[0], ours.Events[0])
			}
			require.InDelta(t, 11, (ours.Seconds[0]+peer.Seconds[0]+baseline.Seconds[0])/3, 1)
		})
	}
}

func TestDriftBarelyChangesTheRatio(t *testing.T) {
	slowing := func(rate float64) rateFunc {
		return func(_ int, elapsed time.Duration) float64 { return rate / (1 + elapsed.Minutes()/2) }
	}
	got, _ := simulate(t, bench.Env{}, slowing(10_000), slowing(5000))
	require.InEpsilon(t, 2, got[0].Ratio, 0.05)
}

func TestADeadlineLeavesTwoRoundsAndAFixedSizeIsKept(t *testing.T) {
	got, order := simulate(t, bench.Env{Deadline: time.Unix(1, 0), Events: 7}, steady(10_000), steady(10_000))
	require.Equal(t, "bbb"+"abba", order)
	require.Equal(t, []int{7, 7}, got[0].OurRuns.Events)
}

func TestAFailedRunFailsTheContest(t *testing.T) {
	c := Contest{Contestants: []Contestant{{Name: "a", Run: func(context.Context, int) (Sample, error) { return Sample{}, errors.New("wrong output") }}}}
	require.EqualError(t, c.Run(t.Context(), bench.Env{}), "a, trial: wrong output")
}

func TestPeakMemoryCoversOnlyTheRun(t *testing.T) {
	peak := func(size int) int64 {
		s, err := Measure(t.Context(), os.Getpid(), 1, func() error {
			runtime.KeepAlive(bytes.Repeat([]byte{1}, size))
			debug.FreeOSMemory()
			return nil
		})
		require.NoError(t, err)
		return s.PeakMemory
	}
	require.Greater(t, peak(32<<20), peak(1)+16<<20)
}
