package timing

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAModeThatDoesNotSuitItsStepIsRefused(t *testing.T) {
	for name, test := range map[string]struct {
		in        Input
		mode      Mode
		linkDelay time.Duration
	}{
		"holding one log":            {Sources(1, Wait{Period: time.Second}), StoresDelayed{}, 0},
		"expiring at once":           {Links(), Expiring{}, 0},
		"expiring with a link delay": {Links(), Expiring{Keep: time.Hour}, time.Second},
	} {
		_, err := Step(test.in, test.mode, test.linkDelay, nil)
		require.Error(t, err, name)
	}
}

func TestALongExpiryDoesNotOverflow(t *testing.T) {
	p, err := Step(Sources(1, Grace(time.Hour)), Expiring{Keep: math.MaxInt64 - 1}, 0, nil)
	require.NoError(t, err)
	require.EqualValues(t, math.MaxInt64, p.Expiry())
}

func TestAFractionOfAFlowsGraceIsRoundedUpForItsLinks(t *testing.T) {
	p := Flow(WatermarkClock, true, 1500*time.Microsecond, 0)
	require.EqualValues(t, 2, p.TimerDelay())
	require.EqualValues(t, 3, p.LinkLag())
}
