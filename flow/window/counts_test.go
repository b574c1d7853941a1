package window_test

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// Count stores its windows differently from Aggregate, which the model and Kafka Streams check.
func TestCountEqualsTheSameAggregation(t *testing.T) {
	for seed := range faketest.Seeds(60) {
		random := rand.New(rand.NewPCG(seed, 0))
		size, emit := 1+random.IntN(10), window.Emit(random.IntN(2))
		windows := window.Hopping(time.Duration(size)*ms, time.Duration(1+random.IntN(size))*ms, time.Duration(random.IntN(15))*ms)
		inputs := []string{"a", "b"}[:1+random.IntN(2)]
		var events []*kgo.Record
		for i := range 60 {
			at := max(2*i-random.IntN(25), 0)
			events = append(events, &kgo.Record{Topic: inputs[random.IntN(len(inputs))], Key: []byte{'k', byte(random.IntN(3))}, Timestamp: time.UnixMilli(int64(at))})
		}
		for _, input := range inputs {
			events = append(events, &kgo.Record{Topic: input, Key: []byte("last"), Timestamp: time.UnixMilli(1000)})
		}
		run := func(spec flow.Spec[window.State]) map[string][]string {
			d, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: inputs})
			require.NoError(t, err)
			require.NoError(t, d.Send(events...))
			require.Len(t, d.States(), 1, "closed windows leave no state")
			byKey := map[string][]string{}
			for _, r := range d.Outputs("results") {
				byKey[string(r.Key)] = append(byKey[string(r.Key)], string(r.Value))
			}
			require.NotEmpty(t, byKey)
			return byKey
		}
		sum := window.Aggregation[int64]{Windows: windows, Emit: emit, Codec: flow.JSON[int64](1), Output: countOutput,
			Add: func(n int64, _ *kgo.Record) (int64, error) { return n + 1, nil }}
		require.Equal(t, run(must(window.Aggregate(sum))), run(must(window.Count(windows, emit, countOutput))), "seed %d", seed)
	}
}
