package persistencetest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
)

var viewsPerMinute = flow.NewMap[int64, int]("minutes", flow.JSON[int](1))

// countViews rekeys views by their page, and emits each page's count per minute. Its timers are slow, so they
// commit well after the offsets.
func countViews(change func(*flow.Spec[struct{}])) Run {
	setTimer := func(k *flow.Key[struct{}]) {
		for minute := range viewsPerMinute.Of(k).All() {
			k.SetTimer("close", time.Unix(60*(minute+1), 0))
			break
		}
	}
	return func(ctx context.Context, opts ...persistence.Option) error {
		spec := flow.Spec[struct{}]{
			Codec: flow.JSON[struct{}](1), Clock: flow.WatermarkClock, Collections: []flow.Collection{viewsPerMinute},
			Rekey: []flow.Rekey{{From: "views", To: "by-page", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}},
			Fold: func(_ context.Context, k *flow.Key[struct{}], _ *kgo.Record) error {
				minute := k.EventTime().Unix() / 60
				n, _ := viewsPerMinute.Of(k).Get(minute)
				viewsPerMinute.Of(k).Put(minute, n+1)
				setTimer(k)
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[struct{}], _ string) error {
				time.Sleep(300 * time.Millisecond)
				for minute, n := range viewsPerMinute.Of(k).Range(0, k.Now().Unix()/60) {
					k.Emit(&kgo.Record{Topic: "counts", Key: k.Key(), Value: fmt.Appendf(nil, "minute %d: %d", minute, n)})
					viewsPerMinute.Of(k).Delete(minute)
				}
				setTimer(k)
				return nil
			},
		}
		if change != nil {
			change(&spec)
		}
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		m, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())
		return f.Run(ctx, m)
	}
}

// pageViews returns 12 views of 3 pages in each of the minutes 1 to 3, by users in all partitions.
func pageViews() (all []*kgo.Record) {
	for i := range 36 {
		all = append(all, &kgo.Record{Topic: "views", Key: fmt.Append(nil, "user-", i%12), Value: fmt.Append(nil, "page-", i%3), Timestamp: time.Unix(int64(60+5*i), 0)})
	}
	return all
}

func TestCheckPassesARekeyedWindow(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs all scenarios")
	}
	t.Parallel()
	var events []*kgo.Record
	for i, e := range pageViews() {
		if i%12 < 4 {
			events = append(events, e)
		}
	}
	var cluster *Cluster
	Check(t, Service{Run: countViews(nil), Events: events, Inputs: []string{"views", "by-page"}, Outputs: []string{"counts"},
		Setup: func(c *Cluster) { cluster = c },
		External: func() map[string]string {
			require.Len(cluster.env, cluster.Read("counts"), 6, "two closed minutes of each page")
			return nil
		}})
}

func TestSettleWaitsForWatermarksAndTimers(t *testing.T) {
	t.Parallel()
	Bubble(t, 3, func(c *Cluster) {
		c.SetInputs("views", "by-page")
		c.CreateTopic("counts")
		m := c.Start(countViews(nil))
		c.Produce(pageViews()...)
		c.Settle(m)
		require.Len(t, c.Read("counts"), 6, "two closed minutes of each page")
		require.Len(t, c.Read("by-page"), 36)
		require.Equal(t, map[string]string{"page-0": "{}", "page-1": "{}", "page-2": "{}"}, c.State())
		require.Equal(t, map[string]string{"3": "4"}, c.Entries("page-1", "minutes"))
		require.Empty(t, c.Entries("page-1", "hours"))
	})
}

func TestSettleEndsWhileAnIdleTimeoutAdvancesTime(t *testing.T) {
	t.Parallel()
	Bubble(t, 2, func(c *Cluster) {
		c.SetInputs("views", "by-page")
		c.CreateTopic("counts")
		c.Produce(pageViews()...)
		m := c.Start(countViews(func(s *flow.Spec[struct{}]) { s.IdleTimeout = time.Second }))
		c.Settle(m)
		time.Sleep(3 * time.Second)
		c.Settle(m)
		require.Len(t, c.Read("counts"), 9)
	})
}

func TestSettleWaitsForTheWatermarksOfAnotherService(t *testing.T) {
	t.Parallel()
	Bubble(t, 2, func(c *Cluster) {
		c.SetInputs("views")
		c.CreateTopic("by-page")
		m := c.Start(countViews(nil))
		events := pageViews()
		c.Produce(events...)
		c.Settle(m)
		latest := int64(0)
		for _, r := range c.env.Read("by-page", 1) {
			if w, err := format.WatermarkOf(r); err == nil {
				latest = max(latest, w.Time)
			}
		}
		require.Equal(t, events[len(events)-1].Timestamp.UnixMilli(), latest)
	})
}

func TestOutcomesDifferInTheirEntries(t *testing.T) {
	with := func(subkey, value string) outcome {
		return outcome{entries: entriesByName(map[string][]format.Entry{"ann": {{Collection: "items", Subkey: subkey, Tag: format.EntryTag{KeyType: "string"}, Value: []byte(value)}}})}
	}
	differences := func(got outcome) []string { return Service{}.compare(with("pen", "1"), got, hints{lostEvent: "hint"}) }
	require.Empty(t, differences(with("pen", "1")))
	require.Equal(t, []string{`key "ann" has entry items["pen"] "2", want "1": hint`}, differences(with("pen", "2")))
	require.Len(t, differences(with("ink", "1")), 2)
}
