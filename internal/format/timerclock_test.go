package format

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheStoredFormOfATimerClock(t *testing.T) {
	for text, clock := range map[string]TimerClock{
		"10,3,20":                        {At: 10, Lag: 3, StoppedAt: 20},
		"10,0,10,30,40":                  {At: 10, StoppedAt: 10, Gap: TimerGap{From: 30, Until: 40}},
		"10,0,10,30,9223372036854775807": {At: 10, StoppedAt: 10, Gap: TimerGap{From: 30, Until: math.MaxInt64}},
	} {
		require.Equal(t, text, clock.encode())
		require.Equal(t, clock, parseTimerClock(text))
	}

	for _, text := range []string{"10,3,20,30", "10,3,20,x,40", "10,3,20,40,30"} {
		require.Equal(t, TimerClock{At: 10, Lag: 3, StoppedAt: 20}, parseTimerClock(text), "a malformed gap must release no timer")
	}
}

func TestTheStoredFormOfTheEndOfTheLag(t *testing.T) {
	const text = "persistence:1;end=3;timerlag=70"
	require.Equal(t, text, Metadata{End: 3, TimerLagEnd: 70}.String())
	parsed, _ := ParseMetadata(text)
	require.EqualValues(t, 70, parsed.TimerLagEnd)

	for _, value := range []string{"", "x", "-5"} {
		parsed, _ := ParseMetadata("persistence:1;end=3;timerlag=" + value)
		require.Zero(t, parsed.TimerLagEnd, "the malformed value %q must make no event lag", value)
	}
}

func TestTheStoredFormOfATimerBacklog(t *testing.T) {
	for text, backlog := range map[string]TimerBacklog{"74,10": {TakenAt: 10, End: 74}, "0,10": {TakenAt: 10}} {
		require.Equal(t, text, backlog.encode())
		require.Equal(t, backlog, parseTimerBacklog(text))
	}

	for _, text := range []string{"", "74", "x,10", ",10", "-1,10", "74,x"} {
		require.Zero(t, parseTimerBacklog(text), "the malformed value %q must release no timer", text)
	}
}

func TestTheStoredFormOfATickClock(t *testing.T) {
	clock := TickClock{Time: 60, Unfinished: 2, Intervals: 77}
	require.Equal(t, "60,2,77", clock.encode())
	require.Equal(t, clock, parseTickClock("60,2,77"))

	require.Equal(t, TickClock{Time: 60}, parseTickClock("60,-1,x"))
	require.Zero(t, parseTickClock("x,2,77"))
}
