package flow_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

var errLookupDown = fmt.Errorf("%w: the lookup is down", persistence.ErrTransient)

func TestATransientErrorStallsItsPartitionUntilItPasses(t *testing.T) {
	for name, policy := range map[string]flow.ErrorPolicy{"Stop": flow.Stop(), "DeadLetters": flow.Retry(1, time.Millisecond, flow.DeadLetters("dead"))} {
		for _, kind := range []string{"flow", "transform"} {
			t.Run(name+" in a "+kind, func(t *testing.T) {
				bubble(t, func(c *persistencetest.Cluster) {
					var up atomic.Bool
					var seen atomic.Value
					lookUp := func(e *kgo.Record) error {
						e.Value[0]++ // a retry must not see this
						if !up.Load() {
							return errLookupDown
						}
						seen.Store(string(e.Value))
						return nil
					}
					r, opts := transformOf(flow.Transform{Poison: policy}, lookUp)
					if kind == "flow" {
						spec := counter(func(_ *flow.Key[int], e *kgo.Record) error { return lookUp(e) })
						spec.Poison = policy
						r, opts = must(flow.New(spec)), nil
					}
					m := startWatched(c, r, opts...)
					c.Produce(keyed("a", "1"))
					c.Eventually("the stall is reported", func() bool { return m.stall() != nil })
					up.Store(true)
					c.Eventually("the stall has ended", func() bool { return m.stall() == nil && seen.Load() != nil })
					require.NoError(t, m.Stop())
					require.Equal(t, "2", seen.Load())
					require.Empty(t, c.Read("dead"))
				})
			})
		}
	}
}

func TestATickWithATransientErrorRunsAgain(t *testing.T) {
	for _, policy := range []flow.ErrorPolicy{flow.Stop(), flow.DeadLetters("dead")} {
		bubble(t, func(c *persistencetest.Cluster) {
			var calls atomic.Int64
			spec := counter(nil)
			spec.TimerPoison, spec.TickEvery = policy, time.Second
			spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
				n := calls.Add(1)
				tick.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, n)})
				if n < 3 {
					return errLookupDown
				}
				return nil
			}
			c.Start(service(spec))
			c.Eventually("a tick has committed", func() bool { return len(c.Read("out")) > 0 })
			require.Equal(t, "3", values(c.Read("out"))[0])
			require.Empty(t, c.Read("dead"))
		})
	}
}
