package flow_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// The last step was a timer, and the only queued event waits for its own key.
func TestAStallBehindAStuckKeyIsNotBlamedOnTimers(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		unblock := make(chan struct{})
		defer close(unblock)
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Key) == "stuck" {
				<-unblock
			}
			k.SetTimer("now", k.Now())
			return nil
		})
		spec.Workers = 2
		spec.Clock = flow.StreamClock
		spec.Timer = func(context.Context, *flow.Key[int], string) error { return nil }
		m := startWatched(c, must(flow.New(spec)))
		c.Produce(keyed("stuck", ""), keyed("stuck", ""), keyed("other", ""))
		time.Sleep(time.Minute)
		require.NotNil(t, m.stall())
		require.NotContains(t, fmt.Sprintf("%+v", *m.stall()), "due timers")
	})
}
