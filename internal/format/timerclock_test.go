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
		require.Equal(t, text, string(clock.appendTo(nil)))
		require.Equal(t, clock, parseTimerClock(text))
	}

	for _, text := range []string{"10,3,20,30", "10,3,20,x,40", "10,3,20,40,30"} {
		require.Equal(t, TimerClock{At: 10, Lag: 3, StoppedAt: 20}, parseTimerClock(text), "a malformed gap must release no timer")
	}
}
