package status

import (
	"context"
	"net/http"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

var ratePattern = regexp.MustCompile(`([\d.]+) events/s`)

// ratesOn returns the rates that a page shows, in the order of the steps.
func ratesOn(t *testing.T, page http.Handler) (rates []float64) {
	for _, match := range ratePattern.FindAllStringSubmatch(textOf(page), -1) {
		rate, err := strconv.ParseFloat(match[1], 64)
		require.NoError(t, err)
		rates = append(rates, rate)
	}
	return rates
}

// produceEvents writes events with different keys.
func produceEvents(c *persistencetest.Cluster, n int) {
	var events []*kgo.Record
	for i := range n {
		key := strconv.Itoa(i)
		events = append(events, &kgo.Record{Key: []byte(key), Value: []byte(strconv.Quote(key)), Timestamp: time.Now()})
	}
	c.Produce(events...)
}

// produceSteadily writes 20 events a second, for longer than the period of a rate.
func produceSteadily(c *persistencetest.Cluster) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for range 13 {
		produceEvents(c, 20)
		<-ticker.C
	}
}

// The link has packs and watermarks, and the count has timers. None of them is an event.
func TestTheRatesOfAJobCountItsEventsThroughARebalance(t *testing.T) {
	tier.Long(t)
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("per-page")
		start := func() (*stream.Member, *persistencetest.Member) {
			members := make(chan *stream.Member, 1)
			running := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
				job := stream.NewJob("site", stream.Config{})
				pages := stream.By(stream.From(job, "visits", stream.Source[string]{}), func(page string) string { return page[:1] })
				stream.Count("count", pages, window.Tumbling(time.Second, 0)).To("per-page", nil, nil)
				member, err := job.NewMember(append(opts, quiet)...)
				members <- member
				if err != nil {
					return err
				}
				return member.Run(ctx)
			})
			member := <-members
			c.Eventually("a partition of each step", func() bool {
				h := member.Health()
				return h.Ready() == nil && len(h.Steps[0].Health.Partitions) > 0 && len(h.Steps[1].Health.Partitions) > 0
			})
			return member, running
		}
		defer time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does

		first, _ := start()
		produceSteadily(c)
		page := Job(first)
		require.Equal(t, []float64{20, 20}, ratesOn(t, page), "the first load")
		require.Equal(t, []float64{20, 20}, ratesOn(t, page), "another viewer")

		second, running := start()
		produceSteadily(c)
		own, other := ratesOn(t, page), ratesOn(t, Job(second))
		for step := range own {
			require.Positive(t, own[step])
			require.Positive(t, other[step])
			require.InDelta(t, 20, own[step]+other[step], 0.01)
		}

		require.NoError(t, running.Stop())
		require.Empty(t, ratesOn(t, Job(second)), "a member that has stopped")
		time.Sleep(15 * time.Second)
		require.Equal(t, []float64{0, 0}, ratesOn(t, page), "an idle member")
		produceSteadily(c)
		require.Equal(t, []float64{20, 20}, ratesOn(t, page), "after the partitions have returned")
	})
}

// A backlog is polled at once, so only finished events show how fast a service is.
func TestTheRateOfASlowModuleCountsFinishedEvents(t *testing.T) {
	tier.Long(t)
	work := func(*kgo.Record) error {
		time.Sleep(250 * time.Millisecond)
		return nil
	}
	for name, run := range map[string]func(context.Context, *persistence.Module) error{
		"ProcessAtomically":   func(ctx context.Context, m *persistence.Module) error { return m.ProcessAtomically(ctx, work) },
		"ProcessSequentially": func(ctx context.Context, m *persistence.Module) error { return m.ProcessSequentially(ctx, work) },
		"transform": func(ctx context.Context, m *persistence.Module) error {
			transform, err := flow.NewTransform(flow.Transform{Workers: 1, Each: func(_ context.Context, r *kgo.Record) ([]*kgo.Record, error) {
				return nil, work(r)
			}})
			if err != nil {
				return err
			}
			return transform.Run(ctx, m)
		},
	} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				produceEvents(c, 80)
				module := startModule(c, run)
				time.Sleep(15 * time.Second)
				require.Equal(t, []float64{4}, ratesOn(t, Module(module)))
				time.Sleep(10 * time.Second) // the backlog and the page's lookups must end before the bubble does
			})
		})
	}
}

func TestTheRateOfAHandlerCountsPolledEvents(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		module := startModule(c, func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
				for {
					records, err := p.Poll(ctx)
					if err != nil {
						return err
					}
					if err := p.Advance(records[len(records)-1]); err != nil {
						return err
					}
				}
			})
		})
		produceSteadily(c)
		require.Equal(t, []float64{20}, ratesOn(t, Module(module)))
		time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
	})
}

// startModule runs a stateless module that makes one call at a time, and waits until it is ready.
func startModule(c *persistencetest.Cluster, run func(context.Context, *persistence.Module) error) *persistence.Module {
	modules := make(chan *persistence.Module, 1)
	c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(append(opts, quiet, persistence.Stateless(), persistence.MaxConcurrentCalls(1))...)
		modules <- module
		if err != nil {
			return err
		}
		defer module.Close(context.Background())
		return run(ctx, module)
	})
	module := <-modules
	c.Eventually("a ready member", func() bool { return module.Health().Ready() == nil })
	return module
}

func TestRatesAreRounded(t *testing.T) {
	for rate, want := range map[float64]string{0: "0", 0.1: "0.1", 9.9: "9.9", 10.4: "10", 12345.6: "12,346"} {
		require.Equal(t, want+" events/s", formatRate(rate))
	}
}
