package flow_test

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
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
		spec.Clock = flow.WatermarkClock
		spec.Timer = func(context.Context, *flow.Key[int], string) error { return nil }
		m := startWatched(c, must(flow.New(spec)))
		c.Produce(keyed("stuck", ""), keyed("stuck", ""), keyed("other", ""))
		time.Sleep(time.Minute) // virtual time, beyond the progress timeout
		require.NotNil(t, m.stall())
		require.NotContains(t, fmt.Sprintf("%+v", *m.stall()), "due timers")
	})
}

// Run cannot return the error until the other call has returned.
func TestAFailureBesideAHungCallIsLogged(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		unblock := make(chan struct{})
		spec := counter(func(_ *flow.Key[int], e *kgo.Record) error {
			if string(e.Key) == "hung" {
				<-unblock
			}
			return fmt.Errorf("no account %s", e.Key)
		})
		spec.Workers = 2
		logs := new(faketest.Log)
		m := c.Start(service(spec, persistence.Logger(slog.New(slog.NewTextHandler(logs, nil)))))
		c.Produce(keyed("hung", ""), keyed("other", ""))
		time.Sleep(10 * time.Second) // virtual time; the call hangs for longer than the warning takes
		close(unblock)
		require.ErrorContains(t, m.Wait(), "no account other")
		require.True(t, logs.Has("ignores its context", "no account other", `key \"hung\"`))
	})
}
