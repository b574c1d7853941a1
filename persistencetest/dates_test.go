package persistencetest

import (
	"context"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

var (
	clockStart = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)
	mayDay     = time.Date(2031, time.May, 1, 0, 0, 0, 0, time.UTC)
)

// datedEvents returns n events of one key, an hour apart. Each also has its time as its value.
func datedEvents(start time.Time, n int) (all []*kgo.Record) {
	for i := range n {
		at := start.Add(time.Duration(i) * time.Hour)
		all = append(all, &kgo.Record{Topic: "visits", Key: []byte("a"), Value: fmt.Appendf(nil, "%q", at.Format(time.RFC3339)), Timestamp: at})
	}
	return all
}

// hourlyJob holds back an event that is ahead of the member's clock, and closes the last hour by its idle timeout.
func hourlyJob(config stream.Config) Run {
	job := stream.NewJob("hours", config)
	visits := stream.From(job, "visits", stream.Source[string]{
		Time:        func(e stream.Event[string]) (time.Time, error) { return time.Parse(time.RFC3339, e.Value) },
		Wait:        time.Minute,
		IdleTimeout: time.Minute,
	})
	stream.Count("counts", stream.By(visits, func(string) string { return "all" }), window.Tumbling(time.Hour, 0)).To("out", nil, nil)
	return job.Run
}

// checkingTimes is a flow that rejects an event which is ahead of the member's clock.
func checkingTimes() Run {
	return counting(func(s *flow.Spec[int]) {
		s.Clock = flow.WatermarkClock
		s.Poison = flow.Stop()
	})
}

func TestCheckStartsTheClockAtTheLatestOfTodaysDates(t *testing.T) {
	year2100 := clockStart.AddDate(100, 0, 0)
	for name, c := range map[string]struct {
		dates []time.Time
		want  time.Time
	}{
		"no dates":             {[]time.Time{{}}, clockStart},
		"around 2000":          {[]time.Time{clockStart.Add(-time.Hour), clockStart.Add(time.Hour)}, clockStart},
		"2000 and its future":  {[]time.Time{clockStart, mayDay}, clockStart},
		"only the far future":  {[]time.Time{year2100}, clockStart},
		"no date, then 2099":   {[]time.Time{{}, year2100.AddDate(-1, 0, 0)}, clockStart},
		"today, out of order":  {[]time.Time{mayDay, mayDay.Add(time.Hour), mayDay}, mayDay.Add(time.Hour)},
		"today, after a row":   {[]time.Time{{}, mayDay}, mayDay},
		"today, with outliers": {[]time.Time{mayDay, time.Unix(1, 0), year2100}, mayDay},
	} {
		t.Run(name, func(t *testing.T) {
			var s Service
			for _, date := range c.dates {
				s.Events = append(s.Events, &kgo.Record{Timestamp: date})
			}

			bubble(t, func(t *testing.T) {
				r := newScenarioRun(t, s, "")
				r.produce(len(s.Events))
				require.WithinDuration(t, c.want, time.Now(), time.Second)
			})
		})
	}
}

func TestCheckAcceptsEventsThatAreDatedNow(t *testing.T) {
	tier.Long(t)
	Check(t, Service{Run: checkingTimes(), Events: datedEvents(time.Now(), 6), Outputs: []string{"out"}})
}

func TestABubbleAcceptsTodaysDates(t *testing.T) {
	tier.Long(t)
	now := time.Now()
	for name, start := range map[string]func() time.Time{
		"1999":              func() time.Time { return clockStart.AddDate(-1, 0, 0) },
		"a literal date":    func() time.Time { return mayDay },
		"the real time":     func() time.Time { return now },
		"the bubble's time": func() time.Time { return time.Now().Add(-4 * time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, 1, func(c *Cluster) {
				c.SetInputs("visits")
				c.CreateTopic("out")
				member := c.Start(hourlyJob(stream.Config{}))

				for _, e := range datedEvents(start().Truncate(time.Hour).Add(30*time.Minute), 3) {
					c.Produce(e)
					c.Settle(member)
				}
				require.Len(c.env, c.Read("out"), 2)
			})
		})
	}
}

func TestABubblesClockStopsAtItsFirstEvents(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("out")
		member := c.Start(counting(func(s *flow.Spec[int]) { s.Poison = flow.Stop() }))
		c.Produce(datedEvents(mayDay.Add(-time.Hour), 2)...)
		require.WithinDuration(c.env, mayDay, time.Now(), time.Second)

		c.Produce(datedEvents(mayDay.AddDate(0, 1, 0), 1)...)
		c.Settle(member)
		require.WithinDuration(c.env, mayDay, time.Now(), time.Minute, "later events do not move the clock")
		require.Equal(c.env, map[string]string{"a": "3"}, c.State())
	})
}

func TestInABubbleAnIdleTimeoutClosesAWindowOnlyAfterItsEnd(t *testing.T) {
	tier.Long(t)
	Bubble(t, 1, func(c *Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("out")
		member := c.Start(hourlyJob(stream.Config{}))
		c.Produce(datedEvents(mayDay.Add(-2*time.Minute), 1)...)
		c.Settle(member)

		time.Sleep(time.Until(mayDay)) // the window's end
		require.Empty(c.env, c.Read("out"))
		time.Sleep(3 * time.Minute) // the timeout and the wait
		require.Len(c.env, c.Read("out"), 1)
	})
}

func TestABubbleAcceptsTheEventsOfAYear(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.CreateTopic("out")
		member := c.Start(checkingTimes())
		for _, months := range []int{0, 1, 12} {
			c.Produce(datedEvents(mayDay.AddDate(0, months, 0), 1)...)
			c.Settle(member)
		}

		c.Produce(datedEvents(mayDay.AddDate(0, 13, 0), 1)...)
		c.Eventually("the member rejects the event", func() bool { return countRunning([]*Member{member}) == 0 })
		require.ErrorIs(c.env, member.Stop(), flow.ErrTimestamp)
	})
}

func TestInABubbleLatestOrdersEventsThatAreAheadOfTheClock(t *testing.T) {
	Bubble(t, 1, func(c *Cluster) {
		c.SetInputs("visits")
		c.CreateTable("out")
		job := stream.NewJob("j", stream.Config{})
		stream.Latest("latest", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{})), nil).To("out", nil)

		member := c.Start(job.Run)
		for _, after := range []time.Duration{0, time.Hour, 30 * time.Second} {
			c.Produce(&kgo.Record{Key: []byte("a"), Value: []byte(strconv.Quote(after.String())), Timestamp: mayDay.Add(after)})
			c.Settle(member)
		}
		rows := c.Read("out")
		require.Equal(c.env, `"1h0m0s"`, string(rows[len(rows)-1].Value))
	})
}

func TestABubbleKeepsItsTopicsAndMembersWhenItsClockMoves(t *testing.T) {
	var stopped error
	Bubble(t, 2, func(c *Cluster) {
		c.CreateTopic("out")
		c.CreateTable("rates", parseEvents("a=1 d=2")...)
		c.Produce(&kgo.Record{Topic: "visits", Key: []byte("d")})

		var member *Member
		c.env.Cleanup(func() { stopped = member.Stop() })
		member = c.Start(checkingTimes())
		c.Produce(datedEvents(mayDay, 2)...)
		c.Settle(member)

		require.Equal(c.env, "visits", c.Input())
		require.Equal(c.env, map[string]string{"a": "2", "d": "1"}, c.State())
		require.Equal(c.env, "compact", *c.brokers.TopicInfo("rates").Configs["cleanup.policy"])

		view, err := flow.NewView(flow.ViewConfig[int]{Topic: "rates", Codec: flow.JSON[int](1), Logger: slog.New(slog.DiscardHandler)})
		require.NoError(c.env, err)
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		go view.Run(ctx, c.Kafka()...)
		require.NoError(c.env, view.Ready(ctx))
		rate, _ := view.Get("d")
		require.Equal(c.env, 2, rate)
	})
	require.NoError(t, stopped, "the brokers must outlast the member")
}

func TestABubbleKeepsItsClockOnceSomethingDependsOnIt(t *testing.T) {
	for name, before := range map[string]func(*Cluster){
		"an event of 2000": func(c *Cluster) { c.Produce(datedEvents(clockStart, 1)...) },
		"another client":   func(c *Cluster) { c.Kafka() },
		"a running member": func(c *Cluster) {
			c.CreateTopic("out")
			c.Start(checkingTimes())
			time.Sleep(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, 1, func(c *Cluster) {
				before(c)
				c.Produce(datedEvents(mayDay, 1)...)
				require.WithinDuration(c.env, clockStart, time.Now(), time.Minute)
			})
		})
	}
}

func TestAStepThatOnlyDeadLettersLeaveIdleNamesTheirCause(t *testing.T) {
	s := Service{Run: hourlyJob(stream.Config{DeadLetters: true}), Events: datedEvents(mayDay, 6), Outputs: []string{"out"}, Partitions: 1}
	for _, e := range s.Events {
		e.Timestamp = time.Time{}
	}

	messages := failures(t, func(t testing.TB) { runWithoutFaults(t, s, false) })
	require.Contains(t, strings.Join(messages, "\n"), "measured from the record's timestamp 2000-01-01")
}
