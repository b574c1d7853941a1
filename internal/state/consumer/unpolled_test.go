package consumer

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// The model keeps each broker's batches since its last fetch, and the brokers that have had a batch since the last poll.
func TestAResponseCountsInFullFromEachBatchUntilTheNextPollOrFetch(t *testing.T) {
	const brokers, expansion = 3, 7
	for seed := range uint64(20) {
		random := rand.New(rand.NewPCG(seed, 0))
		var unpolled unpolledMemory
		var wireBytes [brokers]int64
		var grewSincePoll [brokers]bool
		var forgotten int64 // the bytes that fetches have removed from the count since the last poll
		countedWireBytes := func() (sum int64) {
			for broker, grew := range grewSincePoll {
				if grew {
					sum += wireBytes[broker]
				}
			}
			return sum
		}

		for step := range 200 {
			broker := random.Int32N(brokers)
			switch random.IntN(6) {
			case 0:
				require.Equal(t, forgotten+countedWireBytes(), unpolled.pollEnded(), "seed %d, step %d", seed, step)
				forgotten = 0
				clear(grewSincePoll[:])
			case 1:
				unpolled.fetchSent(broker)
				if grewSincePoll[broker] {
					forgotten += wireBytes[broker]
				}
				wireBytes[broker] = 0
			default:
				batchBytes := 1 + random.Int64N(100)
				wireSincePoll := unpolled.add(broker, batchBytes, expansion*batchBytes)
				wireBytes[broker] += batchBytes
				grewSincePoll[broker] = true
				require.Equal(t, forgotten+countedWireBytes(), wireSincePoll, "seed %d, step %d", seed, step)
			}
			require.Equal(t, expansion*countedWireBytes(), unpolled.total.Load(), "seed %d, step %d", seed, step)
		}
	}
}
