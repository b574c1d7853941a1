package lateness

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestEachCauseGetsItsRemedy(t *testing.T) {
	const now = 1_000_000
	movedBy := func(r Record) Event { return Event{Time: now - 50_000, InputTime: now, Wall: now, MovedBy: &r} }
	unmoved := Event{Time: now - 50_000, InputTime: now, Wall: now}
	idle := Settings{IdleTimeout: time.Second}
	forwarded := func(age int64) Event {
		return Event{Time: now - 50_000, InputTime: now, Wall: now + age, FromLink: true, Source: "source"}
	}
	for _, test := range []struct {
		in     Input
		event  Event
		cause  Cause
		remedy string
	}{
		{Input{}, movedBy(Record{Step: 10, Age: -100}), Disorder, "out of order; raise the grace period to 50s"},
		{Input{Settings: idle}, movedBy(Record{Step: 10}), Disorder, "out of order"},
		{Input{}, movedBy(Record{Step: 49_000}), Disorder, "one record moved the input's time by 49s"},
		{Input{}, movedBy(Record{AheadOfTimestamp: 50_000, Transactional: true}), ClockAhead, "was 50s ahead"},
		{Input{}, Event{Time: now, InputTime: 2 * now, Wall: now}, ClockAhead, "reset the stream time"},
		{Input{}, movedBy(Record{Transactional: true}), EarlierStep, "Spec.Links"},
		{Input{}, Event{Time: 1, InputTime: now, Wall: now, FromLink: true, MovedBy: &Record{Transactional: true}}, Disorder, "input of the earlier step"},
		{Input{Settings: idle}, unmoved, IdleTimeout, "raise Spec.IdleTimeout"},
		{Input{Start: now, MaybeAdded: true, Settings: idle}, unmoved, AddedInput, "rebuild"},
		{Input{Start: now - 1, MaybeAdded: true, Settings: idle}, unmoved, IdleTimeout, "raise Spec.IdleTimeout"},
		{Input{}, movedBy(Record{Age: 60_000}), DisorderOrClockAhead, "new service"},
		{Input{}, movedBy(Record{Age: 60_000, BrokerStamped: true}), Disorder, "Spec.LateTopic"},
		{Input{MaxClockSkew: time.Minute}, movedBy(Record{Age: -50_000}), ClockAhead, "lower Spec.MaxClockSkew"},
		{Input{Settings: idle, RekeyedFrom: "source"}, forwarded(2000), IdleTimeout, "if source was not quiet"},
		{Input{Settings: idle, RekeyedFrom: "source"}, forwarded(0), Disorder, "earlier step"},
		{Input{Settings: idle, RekeyedFrom: "source"}, forwarded(now), Disorder, "earlier step"},
		{Input{Settings: idle}, forwarded(2000), Disorder, "earlier step"},
		{Input{Start: now}, unmoved, Disorder, "raise the grace period"},
	} {
		require.Equal(t, test.cause, test.in.CauseOf(test.event), "%+v", test)
		require.Contains(t, test.in.Remedy(test.cause, test.event), test.remedy)
		require.Positive(t, test.event.Behind())
	}
}

func TestAnInOrderFoldWithALateTopicNeedsOnlyMoreGrace(t *testing.T) {
	require.Equal(t, "the events are out of order; raise Spec.Grace to 1s, which needs only a restart",
		Settings{InOrder: true, LateTopic: true}.Remedy(Disorder, Event{Time: 1, InputTime: 1001}))
}

func TestTheAdvisedSkewLimitIsPositiveAndItsEffectIsStated(t *testing.T) {
	event := Event{Time: 1, InputTime: 50_000, Wall: 50_000, MovedBy: &Record{Age: -50_000}}
	for grace, limit := range map[time.Duration]string{0: "a small positive value", time.Second: "the grace period"} {
		remedy := Settings{Grace: grace, MaxClockSkew: time.Minute}.Remedy(ClockAhead, event)
		require.Contains(t, remedy, "lower Spec.MaxClockSkew to "+limit)
		require.Contains(t, remedy, "stops the flow")
	}
}

func TestOnlyRecentForwardedTimesAreKept(t *testing.T) {
	var origins ForwardedTimes
	for at := range int64(3 * maxForwardedTimes) {
		origins.Add("to", at, ForwardedTime{})
		_, recent := origins.Find("to", max(at-maxForwardedTimes, 0))
		_, old := origins.Find("to", at-2*maxForwardedTimes)
		require.True(t, recent && !old, at)
	}
}

// Phases with few and many late events alternate, at a random rate. The report must follow within seconds on a busy
// input, and within a minute on a slow one.
func TestTheReportFollowsTheShareOfLateEvents(t *testing.T) {
	const tick = 500 * time.Millisecond
	for seed := range uint64(30) {
		random := rand.New(rand.NewPCG(seed, 0))
		perTick, delay := int64(1), longestSpan
		if seed%2 == 0 {
			perTick, delay = 10+random.Int64N(50), shortestSpan
		}
		var h History
		now, n := time.Unix(0, 0), 0
		for phase := range 6 {
			many, every := phase%2 == 1, 30+random.IntN(100)
			if many {
				every = 1 + random.IntN(8)
			}
			for elapsed := tick; elapsed < delay+10*time.Second; elapsed += tick {
				var late Tally
				for range perTick {
					if n++; n%every == 0 {
						late.Add(Disorder, Event{InputTime: 1})
					}
				}
				now = now.Add(tick)
				if h.Add(now, perTick, &late); elapsed >= delay || phase == 0 {
					require.Equal(t, many, h.Report(now) != nil, "seed %d, phase %d, after %v", seed, phase, elapsed)
				}
			}
		}
		now = now.Add(longestSpan)
		h.Add(now, 0, nil)
		require.Nil(t, h.Report(now))
		require.Empty(t, h.periods)
	}
}

func TestOneVeryOldEventDoesNotDecideTheCause(t *testing.T) {
	var late Tally
	late.Add(Disorder, Event{InputTime: 1_000_000})
	for _, behind := range []int64{10, 30, 20, 10} {
		late.Add(ClockAhead, Event{InputTime: behind})
	}
	var h History
	h.Add(time.Time{}, 8, &late)
	require.Equal(t, &Report{Events: 8, Late: 5, Cause: ClockAhead, Worst: Event{InputTime: 30}}, h.Report(time.Time{}))
}
