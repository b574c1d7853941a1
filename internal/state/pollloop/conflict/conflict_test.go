package conflict

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// modelCall reads and writes one state, in steps that the test interleaves.
type modelCall struct {
	handle      Handle
	isWriting   bool
	missedWrite bool // another call's write has taken effect since this call's read
}

func TestRandomCallsLoseNoUpdateAndAreRefusedOnlyForAReason(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		var d Detector
		var calls [3]*modelCall
		writers := 0

		for range 200 {
			i := random.IntN(len(calls))
			c := calls[i]
			switch {
			case c == nil:
				calls[i] = &modelCall{handle: d.Open("state", "call")}

			case c.isWriting:
				require.False(t, c.missedWrite, "seed %d: an update is lost", seed)
				failed := random.IntN(4) == 0
				d.EndWrite(c.handle, failed)
				calls[i] = nil
				writers--
				for _, other := range calls {
					if other != nil && !failed {
						other.missedWrite = true
					}
				}

			case random.IntN(3) == 0:
				d.Close(c.handle)
				calls[i] = nil

			default:
				_, c.isWriting = d.BeginWrite(c.handle)
				require.Equal(t, writers == 0 && !c.missedWrite, c.isWriting, "seed %d", seed)
				if c.isWriting {
					writers++
					d.Close(c.handle) // a deferred write outlives its call
				}
			}
		}

		for _, c := range calls {
			switch {
			case c == nil:
			case c.isWriting:
				d.EndWrite(c.handle, false)
			default:
				d.Close(c.handle)
			}
		}
		require.Empty(t, d.states, "seed %d", seed)
	}
}
