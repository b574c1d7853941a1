package eventtime

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// sharingSums has parts that an aggregate can make share memory.
type sharingSums struct {
	Left, Right []int
	Next        *sharingSums `json:",omitempty"`
}

// An aggregate in the key's state must behave as if each event had decoded its own copy.
func TestAnAggregateInTheStateSharesNoMemory(t *testing.T) {
	tier.Long(t)
	template := sharingSums{Left: []int{0}, Right: []int{0}, Next: &sharingSums{Left: []int{0}}}
	for name, c := range map[string]struct {
		add  func(sharingSums, stream.Event[int]) (sharingSums, error)
		want string
	}{
		"among its parts": {func(a sharingSums, e stream.Event[int]) (sharingSums, error) {
			if e.Value < 2 {
				a.Left = []int{0}
				a.Right = a.Left
			} else {
				a.Left[0]++
			}
			return a, nil
		}, `{"Left":[3],"Right":[0]}`},

		"with a template": {func(a sharingSums, _ stream.Event[int]) (sharingSums, error) {
			if a.Left == nil {
				return template, nil
			}
			a.Left[0]++
			a.Next.Left[0]++
			return a, nil
		}, `{"Left":[4],"Right":[0],"Next":{"Left":[4],"Right":null}}`},

		"with the state before a failure": {func(a sharingSums, e stream.Event[int]) (sharingSums, error) {
			if a.Left == nil {
				a.Left = []int{0}
			}
			a.Left[0]++
			if e.Value == 2 {
				return a, errors.New("fails after a change in place")
			}
			return a, nil
		}, `{"Left":[4],"Right":null}`},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				config := stream.Config{DeadLetters: name == "with the state before a failure"}
				require.NoError(s, aggregateSeries(s, config, 5, func(n int) int { return n }, window.Tumbling(time.Hour, 0), c.add))
				require.Equal(s, []string{c.want}, s.Outputs())
				require.Equal(s, []int{0, 0}, []int{template.Left[0], template.Next.Left[0]}, "the template")
			})
		})
	}
}
