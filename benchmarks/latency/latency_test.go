package latency

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestTheCaseWritesItsResults(t *testing.T) {
	require.Equal(t, map[string][]string{caseName + "-p50": {ours}, caseName + "-p99": {ours}}, benchtest.Run(t, Cases(), 1, 0.001))
}

func TestWrongOutputsFail(t *testing.T) {
	check := func(numbers ...int) error {
		var outputs []*kgo.Record
		for _, i := range numbers {
			outputs = append(outputs, kgo.StringRecord(value(i)))
		}
		brokers, topic := benchtest.TopicWith(t, outputs...)
		return checkOutputs(t.Context(), brokers, topic, 2)
	}
	require.NoError(t, check(0, 1))
	require.ErrorContains(t, check(0), "1 outputs instead of 2")
	require.ErrorContains(t, check(0, 0), "output 1 is that of")
}
