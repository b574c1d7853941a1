package keys

import (
	"flag"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var scale = flag.Float64("scale", 0.001, "the fraction of the full size; 1 is a million keys")

func TestMain(m *testing.M) {
	child.Main(Child)
	goleak.VerifyTestMain(m)
}

// With -v -scale 1, this test gives a quick measurement without Kafka. The fake brokers run in the test process, so
// they do not affect the heap of the children.
func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	t.Setenv("GORACE", "atexit_sleep_ms=0") // otherwise each child sleeps a second at exit under -race
	metrics := []string{"plain map", "more when folded", "more when recovered", "peak while folding", "peak while recovering"}
	for _, c := range Cases() {
		t.Run(c.Name, func(t *testing.T) {
			require.Equal(t, map[string][]string{c.Name: metrics}, benchtest.Run(t, []bench.Case{c}, 1, *scale))
		})
	}
}

func TestWrongStatesFail(t *testing.T) {
	check := func(keysAndStates ...[2]int) error {
		return baskets.check(func(yield func(flow.Answer[basket], error) bool) {
			for _, pair := range keysAndStates {
				if !yield(flow.Answer[basket]{Key: string(keyOf(pair[0])), State: newBasket(pair[1])}, nil) {
					return
				}
			}
		}, 2)
	}
	require.NoError(t, check([2]int{1, 1}, [2]int{0, 0}))
	require.ErrorContains(t, check([2]int{0, 0}), "1 keys have a state instead of 2")
	require.ErrorContains(t, check([2]int{0, 0}, [2]int{0, 0}), "repeated or unexpected")
	require.ErrorContains(t, check([2]int{0, 0}, [2]int{1, 0}), "the state of customer-0000001")
}
