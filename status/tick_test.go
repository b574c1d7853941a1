package status

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestThePageShowsTheTickTimeAndATickThatHangs(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		began := time.Now().Truncate(time.Minute)
		hanging, release := context.WithCancel(context.Background())
		defer time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
		defer release()

		page := Module(startModule(c, func(ctx context.Context, m *persistence.Module) error {
			m.OnTick(time.Minute, func(tick *kgo.Record) error {
				if tick.Timestamp.Sub(began) == 2*time.Minute {
					<-hanging.Done()
				}
				return nil
			})
			return m.ProcessSequentially(ctx, func(*kgo.Record) error { return nil })
		}))

		time.Sleep(time.Until(began.Add(90 * time.Second)))
		text := textOf(page)
		require.Contains(t, text, "Lag Tick time (UTC) Reason for waiting")
		require.Contains(t, text, "2000-01-01 00:01:00 30 s ago The next tick or deadline is due at 2000-01-01 00:02:00.")
		require.NotContains(t, text, "with warnings")

		time.Sleep(time.Until(began.Add(160 * time.Second)))
		text = textOf(page)
		require.Contains(t, text, "Ready, with warnings")
		require.Regexp(t, `The call for a tick has been running for \d\d s`, text)
		require.Contains(t, text, "The tick or deadline for 2000-01-01 00:02:00 is 40 s late: waiting for its function to return.")

		release()
		c.Eventually("the wait to leave the page", func() bool { return !strings.Contains(textOf(page), "with warnings") })
	})
}

func TestAPageWithoutTicksShowsTheWatermark(t *testing.T) {
	require.Contains(t, textOf(fixed(shop(t))), "Lag Watermark (UTC)")
}

func TestAWaitingTickIsExplainedWithoutTheTextOfAnError(t *testing.T) {
	now := time.Date(2026, time.March, 2, 9, 30, 0, 0, time.UTC)
	const late = "The tick or deadline for 2026-03-02 09:29:00 is 60 s late: waiting for "

	for _, c := range []struct {
		reason string
		next   time.Time
		want   reason
	}{
		{"backlog", now.Add(-2 * time.Second), reason{healthy, "The tick or deadline for 2026-03-02 09:29:58 is 2 s late: waiting for earlier records."}},
		{"backlog", now.Add(-time.Minute), reason{waiting, late + "earlier records."}},
		{"open transaction", now.Add(-time.Minute), reason{waiting, late + "an open transaction in an input."}},
		{"brokers", now.Add(-time.Minute), reason{waiting, late + "the leader of an input."}},
		{"recovery", now.Add(-time.Minute), reason{waiting, late + "the partition's state."}},
		{"brokers", time.Time{}, reason{healthy, "No tick time yet: waiting for the leader of an input."}},
	} {
		tick := &persistence.TickHealth{Next: c.next, Reason: c.reason, WaitingFor: "SECRET"}
		require.Equal(t, reasons{c.want}, partitionReasons(persistence.PartitionHealth{Stage: persistence.StageServing, Tick: tick}, now))
	}
}
