package demand

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
)

// before returns a step that has one receiver.
func before(s, receiver Step) Step {
	s.Receivers = map[string]*Step{"link": &receiver}
	return s
}

func TestWhichAdvancesAreAwaited(t *testing.T) {
	const idle = 8 * time.Second
	lookup := Step{}
	windows := Step{Period: 3000}
	sessions := Step{Period: 1}
	expiring := Step{Period: 1, MayExpire: true}
	timeless := Need{NeedsNoTime: true, From: math.MaxInt64}

	for name, c := range map[string]struct {
		step    Step
		advance link.Advance
		need    Need
		want    bool
	}{
		"nothing waits":                  {lookup, link.Advance{From: 11_000, To: 19_999}, Need{}, false},
		"now and then anyway":            {lookup, link.Advance{From: 19_999, To: 20_000}, Need{}, true},
		"within a window":                {windows, link.Advance{From: 3100, To: 5999}, Need{}, false},
		"the end of a window":            {windows, link.Advance{From: 5999, To: 6000}, Need{}, true},
		"just after the end":             {windows, link.Advance{From: 6000, To: 6001}, Need{}, true},
		"the end of a later window":      {before(lookup, windows), link.Advance{From: 6003, To: 6004}, Need{}, true},
		"events that wait in memory":     {Step{Period: 60_000, Sorts: true}, link.Advance{From: 4999, To: 5000}, Need{}, true},
		"sessions":                       {sessions, link.Advance{From: 100, To: 101}, timeless, true},
		"a fold that may expire":         {expiring, link.Advance{From: 100, To: 101}, Need{From: math.MaxInt64}, true},
		"a fold that has never expired":  {expiring, link.Advance{From: 100, To: 101}, timeless, false},
		"windows after such a fold":      {before(expiring, windows), link.Advance{From: 3100, To: 5999}, timeless, false},
		"idle, before the next timer":    {sessions, link.Advance{From: 100, To: 25_000, IdleTimeout: idle}, Need{From: 25_001}, false},
		"idle, at the next timer":        {sessions, link.Advance{From: 100, To: 25_000, IdleTimeout: idle}, Need{From: 25_000}, true},
		"idle, with an old need":         {sessions, link.Advance{From: 100, To: 200, IdleTimeout: idle}, Need{From: 25_000, Age: idle / 2}, true},
		"idle, with too short a timeout": {sessions, link.Advance{From: 100, To: 200, IdleTimeout: time.Second}, Need{From: 25_000}, true},
	} {
		got := NewLink(&c.step).IsAwaited(c.advance, func(string, time.Duration) Need { return c.need })
		require.Equal(t, c.want, got, name)
	}
}

// modelStep is a step of a chain. It has a result at each multiple of its period, and holds the time of its link back.
type modelStep struct {
	period, lag, delay int64
	link               Link
	time               int64 // the last that was announced to it
}

// results returns the number of results that the step has had at a time.
func (s *modelStep) results(at int64) int64 { return max(at-s.lag, 0) / s.period }

func TestWithholdingDelaysNoResult(t *testing.T) {
	needsAll := func(string, time.Duration) Need { return Need{} }
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 0))
		chain := make([]modelStep, 1+r.IntN(6))
		var next *Step
		for i := len(chain) - 1; i >= 0; i-- {
			s := &chain[i]
			s.period = []int64{1, 7, 50, 300, 1000, 1000, 60_000}[r.IntN(7)]
			s.lag = r.Int64N(2)
			s.delay = r.Int64N(2)
			if s.period == 1 { // such as the gap of sessions
				s.delay = r.Int64N(500)
			}

			step := &Step{Name: fmt.Sprint(i), Period: s.period}
			if next != nil {
				step.Receivers = map[string]*Step{"link": next}
			}
			s.link = NewLink(step)
			next = step
		}

		for source := int64(100_000); source < 110_000; source += 1 + r.Int64N([]int64{2, 40}[seed%2]) {
			offered := source // by the sender of each link in turn
			exact := source   // what the step would have if every advance were announced
			for i := range chain {
				s := &chain[i]
				if s.link.IsAwaited(link.Advance{From: s.time, To: offered}, needsAll) {
					s.time = offered
				}
				if s.results(exact) != s.results(s.time) {
					require.Failf(t, "a result is delayed", "seed %d, step %d of %+v, time %d", seed, i, chain, source)
				}
				offered = s.time - s.lag - s.delay
				exact -= s.lag + s.delay
			}
		}
	}
}

func TestManyPathsToAStepCostLittle(t *testing.T) {
	last := &Step{Period: 1000}
	for range 60 {
		last = &Step{Receivers: map[string]*Step{"left": last, "right": last}}
	}
	require.Len(t, NewLink(last).waiters, 61)
}

func TestTheNeedOfAStep(t *testing.T) {
	all := format.TimeNeed{}
	noneYet := format.TimeNeed{Kind: format.NeedsNoneYet}
	none := format.TimeNeed{Kind: format.NeedsNone}
	from := func(at int64) format.TimeNeed { return format.TimeNeed{Kind: format.NeedsFrom, From: at} }

	require.Equal(t, Need{}, combineNeeds(nil))
	require.Equal(t, Need{}, combineNeeds([]format.TimeNeed{none, all}), "as with a commit that declares no need")
	require.Equal(t, Need{From: math.MaxInt64}, combineNeeds([]format.TimeNeed{noneYet, noneYet}))
	require.Equal(t, Need{NeedsNoTime: true, From: math.MaxInt64}, combineNeeds([]format.TimeNeed{noneYet, none}))
	require.Equal(t, Need{From: 5}, combineNeeds([]format.TimeNeed{from(9), none, from(5)}))
}

func TestTheWatcherReadsOnlyOnDemandAndForgetsAfterAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := NewWatcher()
		reads := 0
		go w.Run(t.Context(), func(ctx context.Context) map[string][]format.TimeNeed {
			reads++
			if reads > 1 {
				<-ctx.Done()
				return nil
			}
			return map[string][]format.TimeNeed{"sum": {{Kind: format.NeedsNone}}}
		})
		ask := func() Need {
			defer synctest.Wait()
			return w.Need("sum", time.Second)
		}

		require.False(t, ask().NeedsNoTime)
		require.True(t, ask().NeedsNoTime)
		time.Sleep(time.Minute)
		require.Equal(t, 1, reads)

		require.Equal(t, time.Minute, ask().Age)
		time.Sleep(fetchTimeout)
		synctest.Wait()
		require.False(t, ask().NeedsNoTime)
	})
}
