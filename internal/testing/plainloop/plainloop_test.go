package plainloop

import (
	"flag"
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

const defaultSeeds = 30

var (
	firstSeed = flag.Uint64("seed", 61, "the first seed; the default range reaches each situation several times")
	seeds     = flag.Uint64("seeds", defaultSeeds, "the number of seeds")
)

// A seed does not fix the scheduling of goroutines, so use -count to repeat a failure.
func TestBothLoopsEqualAPlainLoop(t *testing.T) {
	wanted := []situation{repeatedCall, mixedGroup, expiredOffsets, lostCommits, silentTick, simultaneousTicks, resumedSweep, ticklessOwner, largeCount}
	for _, s := range []situation{unknownOutcome, resetBelowStates, hiddenVersion} {
		wanted = append(wanted, s.under(sequential), s.under(atomically))
	}
	checkHistories(t, New, wanted)
}

func TestNamedStatesEqualAPlainLoopForEachKey(t *testing.T) {
	wanted := []situation{mixedGroup, expiredOffsets, lostCommits, expiryAtRecord, recordInTime, renewedValue, earlierDeadline}
	for _, s := range []situation{unknownOutcome, resetBelowStates} {
		wanted = append(wanted, s.under(sequential), s.under(atomically))
	}
	checkHistories(t, NewWithValues, wanted)
}

// checkHistories runs the seeds. Unless they are only a few, they must reach the wanted situations.
func checkHistories(t *testing.T, newHistory func(seed uint64) History, wanted []situation) {
	finished := 0
	counts := make(map[situation]int)
	for i := range faketest.Seeds(*seeds) {
		seed := *firstSeed + i
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			reached, difference := newHistory(seed).run(t)
			require.NoError(t, difference)

			finished++
			for _, s := range reached {
				counts[s]++
			}
		})
	}

	if finished < defaultSeeds {
		return
	}

	for _, s := range wanted {
		t.Logf("%d histories with %s", counts[s], s)
		assert.Positive(t, counts[s], "histories with %s", s)
	}
}
