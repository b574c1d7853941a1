package window_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
)

// Equal orders would leave the decision to the offsets in a later link, which differ between replays.
func TestUnmatchedEventsOfOneTimeHaveRisingOrders(t *testing.T) {
	for _, inOrder := range []bool{false, true} {
		spec, err := window.LeftJoin(window.JoinSpec{Left: "l", Right: "r", After: time.Second, Output: func(left, _ *kgo.Record) (*kgo.Record, error) {
			if string(left.Value) == "5" { // is rejected, which rolls the key back
				left.Value = make([]byte, 2<<20)
			}
			return &kgo.Record{Topic: "link", Value: left.Value}, nil
		}})
		require.NoError(t, err)
		spec.Links, spec.InOrder, spec.TimerPoison = []string{"link"}, inOrder, flow.DeadLetters("dead")
		d, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: []string{"l", "r"}})
		require.NoError(t, err)
		for i := range 12 {
			require.NoError(t, d.Send(&kgo.Record{Topic: "l", Key: []byte(strings.Repeat("k", 100)), Value: fmt.Append(nil, i)}))
		}
		require.NoError(t, d.EndInput())
		var orders []string
		for _, r := range d.Outputs("link") {
			if order := format.LastHeader(r.Headers, format.FlowOrder); order != nil {
				orders = append(orders, string(order))
			}
		}
		require.Len(t, orders, 11)
		require.IsIncreasing(t, orders)
	}
}
