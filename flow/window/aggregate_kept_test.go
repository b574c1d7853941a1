package window_test

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
)

// Keeping what a call receives is a mistake, but must never expose another key's data.
func TestKeptWindowResultsDoNotChange(t *testing.T) {
	var results []window.Result[[]byte]
	var want []string
	spec, err := window.Aggregate(window.Aggregation[[]byte]{
		Windows: window.Tumbling(10*time.Millisecond, 0), Codec: flow.Bytes(),
		Add: func(all []byte, e *kgo.Record) ([]byte, error) { return append(all, e.Value...), nil },
		Output: func(r window.Result[[]byte]) (*kgo.Record, error) {
			results = append(results, r)
			return &kgo.Record{Topic: "out", Value: r.Value}, nil
		},
	})
	require.NoError(t, err)
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	for i := range 40 {
		number := strconv.Itoa(i)
		require.NoError(t, d.Send(&kgo.Record{Key: []byte(number), Value: []byte(number), Timestamp: time.UnixMilli(int64(1000 + i))}))
		want = append(want, number+"="+number)
	}
	require.NoError(t, d.EndInput())
	var got []string
	for _, r := range results {
		got = append(got, fmt.Sprintf("%s=%s", r.Key, r.Value))
	}
	require.ElementsMatch(t, want, got)
}
