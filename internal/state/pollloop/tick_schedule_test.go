package pollloop

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

func ticksEvery(millis ...int64) (ticks []Tick) {
	for _, every := range millis {
		ticks = append(ticks, Tick{Every: time.Duration(every) * time.Millisecond})
	}
	return ticks
}

// runTo finishes up to limit ticks on the way to target, and lists them as INDEX@TIME.
func runTo(s *schedule, target int64, limit int) (ran []string) {
	for len(ran) < limit {
		tick, isDue := s.begin(target)
		if !isDue {
			break
		}
		ran = append(ran, fmt.Sprint(tick, "@", s.clock.Time))
		s.clock = s.finished()
	}
	return ran
}

func TestTheOrderOfDueTicks(t *testing.T) {
	for name, c := range map[string]struct {
		ticks    []Tick
		from, to int64
		want     []string
	}{
		"none before the next multiple":       {ticksEvery(10), 10, 19, nil},
		"only the last of several":            {ticksEvery(10), 10, 57, []string{"0@50"}},
		"the same time, as registered":        {ticksEvery(100, 10, 10), 95, 100, []string{"0@100", "1@100", "2@100"}},
		"a short one catches up with others":  {ticksEvery(10, 100), 75, 155, []string{"0@100", "1@100", "0@150"}},
		"a short one that follows a long one": {ticksEvery(100, 10), 75, 355, []string{"1@290", "0@300", "1@300", "1@350"}},
		"three, the longest first":            {ticksEvery(100, 10, 1), 75, 300, []string{"2@289", "1@290", "2@290", "2@299", "0@300", "1@300", "2@300"}},
		"intervals without a common time":     {ticksEvery(7, 100), 75, 155, []string{"0@98", "1@100", "0@154"}},
	} {
		s := newSchedule(c.ticks, format.TickClock{Time: c.from})
		require.Equal(t, c.want, runTo(&s, c.to, 100), name)
	}
}

func TestTheStoredClockLetsTheNextOwnerContinueAfterAnyTick(t *testing.T) {
	for seed := range uint64(500) {
		random := rand.New(rand.NewPCG(seed, 0))
		var ticks []Tick
		for range 1 + random.IntN(4) {
			ticks = append(ticks, ticksEvery([]int64{1, 2, 3, 10, 10, 60}[random.IntN(6)])...)
		}
		start := format.TickClock{Time: 100 + random.Int64N(100)}
		target := start.Time + random.Int64N(200)

		uninterrupted := newSchedule(ticks, start)
		want := runTo(&uninterrupted, target, 1000)

		var got []string
		for clock, isLeft := start, true; isLeft; {
			owner := newSchedule(ticks, clock)
			ran := runTo(&owner, target, 1)
			got = append(got, ran...)
			isLeft = len(ran) > 0

			if random.IntN(2) == 0 {
				owner.begin(target) // the next tick commits a part
			}
			clock = owner.clock
		}
		require.Equal(t, want, got, "seed %d", seed)
	}
}

func TestOnlyTheSameTicksContinueAnUnfinishedTime(t *testing.T) {
	old := newSchedule(ticksEvery(10, 100), format.TickClock{Time: 90})
	require.Equal(t, []string{"0@100"}, runTo(&old, 100, 1))

	same := newSchedule(ticksEvery(10, 100), old.clock)
	require.Equal(t, []string{"1@100"}, runTo(&same, 100, 100))
	for _, ticks := range [][]Tick{ticksEvery(10), ticksEvery(100, 10), ticksEvery(10, 10, 100)} {
		changed := newSchedule(ticks, old.clock)
		require.Empty(t, runTo(&changed, 100, 100))
	}
}

func TestTheFollowingRecordsOutvoteOneWrongClock(t *testing.T) {
	const timestamp = 45_000
	s := newSchedule(ticksEvery(10_000), format.TickClock{Time: 20_000})
	for name, c := range map[string]struct {
		later []int64
		want  int64
	}{
		"the last record":                     {nil, timestamp},
		"right clocks":                        {[]int64{45_000, 50_000}, timestamp},
		"a fast clock":                        {[]int64{21_000, 22_000}, 21_000},
		"a fast clock and jitter":             {[]int64{19_999, 19_998}, 19_998},
		"a fast clock before the last record": {[]int64{21_000}, 21_000},
		"a fast clock before a late record":   {[]int64{15_000, 22_000}, 22_000},
		"a slow clock follows":                {[]int64{21_000, 46_000}, timestamp},
		"a slow clock comes second":           {[]int64{46_000, 21_000}, timestamp},
		"a slow clock and jitter":             {[]int64{21_000, 44_999}, timestamp},
		"late records follow":                 {[]int64{15_000, 16_000}, timestamp},
	} {
		require.Equal(t, c.want, s.confirmedTime(timestamp, c.later), name)
	}
}
