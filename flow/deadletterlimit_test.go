package flow_test

import (
	"context"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// failingIn returns a service in which the events with the value "bad" fail at the named place.
func failingIn(place string) (runner, []persistence.Option) {
	policy, large := flow.DeadLetters("dead"), make([]byte, 2<<20)
	check := func(value []byte) error {
		if string(value) == "bad" {
			return assert.AnError
		}
		return nil
	}
	output := func(e *kgo.Record) *kgo.Record {
		if check(e.Value) != nil {
			return &kgo.Record{Topic: "out", Value: large}
		}
		return &kgo.Record{Topic: "out"}
	}
	switch r, opts := transformOf(flow.Transform{Poison: policy}, func(e *kgo.Record) error { return check(e.Value) }); place {
	case "transform":
		return r, opts
	case "output of a transform":
		return must(flow.NewTransform(flow.Transform{Poison: policy, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{output(e)}, nil
		}})), opts
	}
	spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
		switch place {
		case "part":
			return call.KeyOf(k).Try(func() error { return check(e.Value) }, func() *kgo.Record { return e })
		case "timer":
			k.SetTimer(string(e.Value), time.Now())
		case "output":
			k.Emit(output(e))
		default:
			return check(e.Value)
		}
		return nil
	})
	spec.Poison, spec.TimerPoison = policy, policy
	spec.Timer = func(_ context.Context, _ *flow.Key[int], name string) error { return check([]byte(name)) }
	return must(flow.New(spec)), nil
}

func TestARunOfDeadLettersIsLimitedAndReported(t *testing.T) {
	tier.Long(t)
	for _, place := range []string{"fold", "key", "part", "timer", "output", "transform", "output of a transform"} {
		t.Run(place, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				sent := 0
				produce := func(n int, value string) {
					for range n {
						sent++
						e := keyed(strconv.Itoa(sent), value)
						if place == "key" && value == "bad" {
							e.Key = nil
						}
						c.Produce(e)
					}
				}
				start := func(limit int) *watchedMember {
					r, opts := failingIn(place)
					return startWatched(c, r, append(opts, persistence.DeadLetterLimit(limit))...)
				}
				produce(15, "bad")
				require.ErrorContains(t, start(10).Wait(), "DeadLetterLimit of 10")
				if place != "output" && place != "output of a transform" {
					require.LessOrEqual(t, len(c.Read("dead")), 10)
				}

				m := start(0)
				produce(20, "bad")
				c.Eventually("all are dead letters", func() bool { return len(c.Read("dead")) == 35 })
				isFailing := func() bool { return m.module.Load().Health().Partitions[0].Failing != nil }
				c.Eventually("the run is reported", isFailing)
				require.NoError(t, m.module.Load().Health().Ready())
				produce(12, "good")
				c.Eventually("the run has ended", func() bool { return !isFailing() })
			})
		})
	}
}

func TestOneBadKeyAmongOthersDoesNotReachTheDeadLetterLimit(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.Produce(slices.Repeat([]*kgo.Record{keyed("a", "bad"), keyed("b", "good")}, 50)...)
		r, _ := failingIn("fold")
		c.Settle(startWatched(c, r, persistence.DeadLetterLimit(10)).Member)
		require.Len(t, c.Read("dead"), 50)
	})
}

func TestANegativeDeadLetterLimitIsRefused(t *testing.T) {
	_, err := persistence.New(persistence.DeadLetterLimit(-1))
	require.ErrorContains(t, err, "DeadLetterLimit -1")
}
