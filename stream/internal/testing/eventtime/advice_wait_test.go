package eventtime

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests provoke the messages for sources without Grace, and follow their remedies.

func TestAdviceToSetOrRaiseWait(t *testing.T) {
	tier.Long(t)
	for verb, wait := range map[string]time.Duration{"set": 0, "raise": time.Second} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			m := s.StartJob(twoCounts(stream.Config{}, stream.Source[string]{Wait: wait})).AwaitReady()
			s.Send("visits", 0, 2, "a")
			s.Send("visits", 0, 0, "late")
			awaitAdvice(s, verb+" Source.Wait of visits to 2m0s")
			m.Stop()

			s.Send("visits", 0, 12, "b")
			s.Send("visits", 0, 10, "c")
			require.NoError(s, s.StartJob(twoCounts(stream.Config{Bounded: true}, stream.Source[string]{Wait: 2 * time.Minute})).Wait())
			s.Expect("a 1", "b 1", "c 1")
			require.NotRegexp(s, "Grace|grace period", s.Logged())
		})
	}
}

func TestAdviceAfterTheDefaultWaitHasEnded(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		sendAt := func(offset time.Duration, key string) {
			s.Epoch = s.Epoch.Add(offset)
			s.Send("visits", 0, 0, key)
			s.Epoch = s.Epoch.Add(-offset)
		}
		sendAroundBoundary := func(boundary time.Duration, first, delayed string) {
			sendAt(boundary+time.Second, first)
			time.Sleep(10 * time.Second) // the default wait ends on the wall clock
			sendAt(boundary-time.Second, delayed)
		}

		m := s.StartJob(twoCounts(stream.Config{}, stream.Source[string]{IdleTimeout: time.Hour})).AwaitReady()
		sendAroundBoundary(time.Minute, "a", "late")
		awaitAdvice(s, "the default wait had ended on the wall clock; set Source.Wait of visits to 5s")
		m.Stop()

		s.StartJob(twoCounts(stream.Config{}, stream.Source[string]{Wait: 5 * time.Second, IdleTimeout: time.Hour})).AwaitReady()
		sendAroundBoundary(2*time.Minute, "b", "c")
		s.Send("visits", 0, 10, "end")
		s.Expect("a 1", "b 1", "c 1")
	})
}

// A session finds an event late only by its key's state, and so after the event has been stored.
func TestAdviceForAClosedSessionCoversTheWholeDelay(t *testing.T) {
	for _, linked := range []bool{false, true} {
		job := func(wait time.Duration) *stream.Job {
			j := stream.NewJob("j", stream.Config{})
			visits := stream.From(j, "visits", stream.Source[string]{Wait: wait, IdleTimeout: time.Hour})
			var keyed stream.Keyed[string, string]
			if linked {
				keyed = stream.By(visits, strings.ToLower)
			} else {
				keyed = stream.ByRecordKey(visits)
			}
			last := func(_ string, e stream.Event[string]) (string, error) { return e.Value, nil }
			sessions := stream.Aggregate("s", keyed, window.Sessions(time.Second, 0), last)
			stream.Map(sessions, func(w stream.Windowed[string, string]) string { return w.Value }).To("out", nil, nil)
			return j
		}
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			sendDisorder := func(minute int) {
				s.Send("visits", 0, minute+1, "a")
				s.Send("visits", 0, minute+3, "b")
				s.Send("visits", 0, minute, "a")
				s.Send("visits", 0, minute+10, "c")
			}
			sendDisorder(0)
			m := s.StartJob(job(2 * time.Minute)).AwaitReady()
			awaitAdvice(s, "raise Source.Wait of visits to 3m0s")
			s.Expect("a", "b")
			m.Stop()

			sendDisorder(20)
			s.StartJob(job(3 * time.Minute))
			s.Expect("a", "b", "c", "a", "a", "b")
		})
	}
}

func TestAdviceForARecordFromTheFuture(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(twoCounts(stream.Config{}, streamtest.NoSettings)).AwaitReady()
		s.Send("visits", 0, 120, "fast")
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 2, "b")
		awaitAdvice(s, "accepted an event from the future")
		s.Expect("a 1")
		require.NotRegexp(s, "reset-time|events late|set Source.Wait", s.Logged())
	})
}

func TestAdviceForAFoldThatTakesAnEventOutOfOrder(t *testing.T) {
	run := func(wait time.Duration, options ...stream.StepOption) (order []string, log string) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 1, "Ab")
			s.Send("visits", 0, 2, "AB")
			s.Send("visits", 0, 0, "ab", "aB")
			require.NoError(s, s.StartJob(echoJob(stream.Config{Bounded: true}, stream.Source[string]{Wait: wait}, neverFail, options...)).Wait())
			order, log = s.Outputs(), s.Logged()
		})
		return order, log
	}
	const message = "out of time order; to"

	_, log := run(time.Second)
	require.Regexp(t, "WARN.*"+message+".*raise Source.Wait of visits to 2m0s", log)
	require.Equal(t, 1, strings.Count(log, message))

	order, log := run(2 * time.Minute)
	require.Equal(t, []string{"ab", "aB", "Ab", "AB"}, order)
	require.NotContains(t, log, message)

	_, log = run(time.Second, stream.AnyOrder())
	require.NotContains(t, log, message)
}

func TestAdviceForADelayedRow(t *testing.T) {
	tier.Long(t)
	run := func(s *streamtest.Cluster, wait time.Duration, firstRow string) {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		clicks := stream.From(j, "clicks", stream.Source[string]{Grace: time.Second})
		table := stream.From(j, "visits", stream.Source[string]{Wait: wait})
		pairs := stream.AsOf("lookup", stream.ByRecordKey(clicks), stream.ByRecordKey(table), nil)
		stream.Map(pairs, func(p stream.Pair[string, string]) bool { return p.Right != nil }).To("out", nil, nil)
		s.Send("visits", 0, 9, firstRow)
		s.Send("visits", 0, 10, "other")
		s.Send("visits", 0, 0, "a")
		s.Send("clicks", 0, 5, "a")
		require.NoError(s, s.StartJob(j).Wait())
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		run(s, 0, "b")
		require.Regexp(s, `a table's row is behind.* loses the history .* remedy="set Source.Wait of visits to 20m0s"`, s.Logged())
	})
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		run(s, 0, "a")
		require.Regexp(s, `too late.*such events, set Source.Wait of visits to 10m0s"`, s.Logged())
		require.NotContains(s, s.Logged(), "a table's row is behind", "a late row does not apply")
	})
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		run(s, 10*time.Minute, "a")
		s.Expect("true")
	})
}

func TestAdviceNamesIdleTimeoutOnlyForASourceWithoutIt(t *testing.T) {
	tier.Long(t)
	for quiet, busy := range map[string]string{"visits": "clicks", "clicks": "visits"} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := stream.NewJob("j", stream.Config{})
			visits := stream.From(j, "visits", stream.Source[string]{IdleTimeout: time.Hour})
			clicks := stream.From(j, "clicks", stream.Source[string]{})
			stream.Count("c", stream.By(stream.Merge(visits, clicks), strings.ToLower), window.Tumbling(time.Minute, 0)).To("out", nil, nil)
			s.Send(quiet, 0, 0, "a")
			s.Send(busy, 0, 5, "a")
			m := s.StartJob(j).AwaitReady()
			awaitAdvice(s, fmt.Sprintf("partition 0 of %s does not advance", quiet))

			remedy := m.Health().Steps[2].Health.Partitions[0].EventTime.Remedy
			for _, text := range []string{remedy, s.Logged()} {
				require.Equal(s, quiet == "clicks", strings.Contains(text, "set Source.IdleTimeout"), text)
			}
		})
	}
}

func TestAdviceOfAnIdleStepOmitsWhatIsSet(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		m := s.StartJob(twoCounts(stream.Config{}, stream.Source[string]{IdleTimeout: time.Hour})).AwaitReady()
		awaitAdvice(s, "wait for a later event", "lower")
		require.NotRegexp(s, "set Source.IdleTimeout|AnyOrder", s.Logged())
		m.Stop()

		s.StartJob(twoCounts(stream.Config{}, stream.Source[string]{IdleTimeout: time.Second}))
		s.Expect("a 1")
	})
}

func TestNoAdviceForAnIdleInnerJoin(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{}))
		clicks := stream.ByRecordKey(stream.From(j, "clicks", stream.Source[string]{}))
		stream.Join("pairs", visits, clicks, stream.Within{After: time.Minute}).To("out", nil, nil)
		s.Send("visits", 0, 0, "a")
		s.Send("clicks", 0, 0, "a")
		s.StartJob(j).AwaitReady()

		time.Sleep(90 * time.Second) // long enough for the advice to appear, if there were any
		require.Len(s, s.Outputs(), 1)
		require.NotContains(s, s.Logged(), "wait for a later event")
	})
}

func TestAdviceForAnOvertakenTimerWithoutALink(t *testing.T) {
	job := func(options ...stream.StepOption) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{Wait: 5 * time.Minute}))
		stream.Fold("silence", visits, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.SetTimer("silent", e.Time.Add(time.Minute))
			return nil
		}, func(k *stream.Key[string, int, string], _ string) error {
			k.Emit(k.Key)
			return nil
		}, options...).To("out", nil, nil)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(job(stream.AnyOrder())).AwaitReady()
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 2, "a")
		awaitAdvice(s, "remove the option AnyOrder")
		m.Stop()

		s.StartJob(job()).AwaitReady()
		s.Send("visits", 0, 10, "b")
		s.Send("visits", 0, 12, "b")
		s.Send("visits", 0, 30, "c")
		s.Expect("a", "b", "b")
		require.NotRegexp(s, "from a link|grace period", s.Logged())
	})
}
