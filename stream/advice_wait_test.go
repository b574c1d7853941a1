package stream_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests provoke the messages for sources without Grace, and follow their remedies.

func TestAdviceToSetOrRaiseWait(t *testing.T) {
	tier.Long(t)
	for verb, wait := range map[string]time.Duration{"set": 0, "raise": time.Second} {
		atSite(t, 1, func(s *site) {
			m := s.start(twoCounts(stream.Config{}, stream.Source[string]{Wait: wait})).ready()
			s.send("visits", 0, 2, "a")
			s.send("visits", 0, 0, "late")
			s.awaitAdvice(verb + " Source.Wait of visits to 2m0s")
			m.stop()

			s.send("visits", 0, 12, "b")
			s.send("visits", 0, 10, "c")
			require.NoError(s, s.start(twoCounts(stream.Config{Bounded: true}, stream.Source[string]{Wait: 2 * time.Minute})).wait())
			s.expect("a 1", "b 1", "c 1")
			require.NotRegexp(s, "Grace|grace period", s.logged())
		})
	}
}

func TestAdviceAfterTheDefaultWaitHasEnded(t *testing.T) {
	atSite(t, 1, func(s *site) {
		sendAt := func(offset time.Duration, key string) {
			s.epoch = s.epoch.Add(offset)
			s.send("visits", 0, 0, key)
			s.epoch = s.epoch.Add(-offset)
		}
		sendAroundBoundary := func(boundary time.Duration, first, delayed string) {
			sendAt(boundary+time.Second, first)
			time.Sleep(10 * time.Second) // the default wait ends on the wall clock
			sendAt(boundary-time.Second, delayed)
		}

		m := s.start(twoCounts(stream.Config{}, stream.Source[string]{IdleTimeout: time.Hour})).ready()
		sendAroundBoundary(time.Minute, "a", "late")
		s.awaitAdvice("the default wait had ended on the wall clock; set Source.Wait of visits to 5s")
		m.stop()

		s.start(twoCounts(stream.Config{}, stream.Source[string]{Wait: 5 * time.Second, IdleTimeout: time.Hour})).ready()
		sendAroundBoundary(2*time.Minute, "b", "c")
		s.send("visits", 0, 10, "end")
		s.expect("a 1", "b 1", "c 1")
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
		atSite(t, 1, func(s *site) {
			sendDisorder := func(minute int) {
				s.send("visits", 0, minute+1, "a")
				s.send("visits", 0, minute+3, "b")
				s.send("visits", 0, minute, "a")
				s.send("visits", 0, minute+10, "c")
			}
			sendDisorder(0)
			m := s.start(job(2 * time.Minute)).ready()
			s.awaitAdvice("raise Source.Wait of visits to 3m0s")
			s.expect("a", "b")
			m.stop()

			sendDisorder(20)
			s.start(job(3 * time.Minute))
			s.expect("a", "b", "c", "a", "a", "b")
		})
	}
}

func TestAdviceForARecordFromTheFuture(t *testing.T) {
	run := func(s *site, wait time.Duration) {
		s.start(twoCounts(stream.Config{}, stream.Source[string]{Wait: wait})).ready()
		s.send("visits", 0, 120, "fast")
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 2, "b")
		s.awaitAdvice("accepted an event from the future")
	}
	atSite(t, 1, func(s *site) {
		run(s, 0)
		require.Regexp(s, "from the future.*reset-time.*set Source.Wait of visits", s.logged())
	})
	atSite(t, 1, func(s *site) {
		run(s, time.Second)
		s.expect("a 1")
		require.NotRegexp(s, "reset-time|events late|set Source.Wait", s.logged())
	})
}

func TestAdviceForAFoldThatTakesAnEventOutOfOrder(t *testing.T) {
	run := func(wait time.Duration, options ...stream.StepOption) (order []string, log string) {
		atSite(t, 1, func(s *site) {
			s.send("visits", 0, 1, "Ab")
			s.send("visits", 0, 2, "AB")
			s.send("visits", 0, 0, "ab", "aB")
			require.NoError(s, s.start(echoJob(stream.Config{Bounded: true}, stream.Source[string]{Wait: wait}, neverFail, options...)).wait())
			order, log = s.outputs(), s.logged()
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
	run := func(s *site, wait time.Duration, firstRow string) {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		clicks := stream.From(j, "clicks", stream.Source[string]{Grace: time.Second})
		table := stream.From(j, "visits", stream.Source[string]{Wait: wait})
		pairs := stream.AsOf("lookup", stream.ByRecordKey(clicks), stream.ByRecordKey(table), nil)
		stream.Map(pairs, func(p stream.Pair[string, string]) bool { return p.Right != nil }).To("out", nil, nil)
		s.send("visits", 0, 9, firstRow)
		s.send("visits", 0, 10, "other")
		s.send("visits", 0, 0, "a")
		s.send("clicks", 0, 5, "a")
		require.NoError(s, s.start(j).wait())
	}
	atSite(t, 1, func(s *site) {
		run(s, 0, "b")
		require.Regexp(s, `a table's row is behind.* loses the history .* remedy="set Source.Wait of visits to 20m0s"`, s.logged())
	})
	atSite(t, 1, func(s *site) {
		run(s, 0, "a")
		require.Regexp(s, `too late.*such events, set Source.Wait of visits to 10m0s"`, s.logged())
		require.NotContains(s, s.logged(), "a table's row is behind", "a late row does not apply")
	})
	atSite(t, 1, func(s *site) {
		run(s, 10*time.Minute, "a")
		s.expect("true")
	})
}

func TestAdviceNamesIdleTimeoutOnlyForASourceWithoutIt(t *testing.T) {
	tier.Long(t)
	for quiet, busy := range map[string]string{"visits": "clicks", "clicks": "visits"} {
		atSite(t, 1, func(s *site) {
			j := stream.NewJob("j", stream.Config{})
			visits := stream.From(j, "visits", stream.Source[string]{IdleTimeout: time.Hour})
			clicks := stream.From(j, "clicks", stream.Source[string]{})
			stream.Count("c", stream.By(stream.Merge(visits, clicks), strings.ToLower), window.Tumbling(time.Minute, 0)).To("out", nil, nil)
			s.send(quiet, 0, 0, "a")
			s.send(busy, 0, 5, "a")
			m := s.start(j).ready()
			s.awaitAdvice(fmt.Sprintf("partition 0 of %s does not advance", quiet))

			remedy := m.Health().Steps[2].Health.Partitions[0].EventTime.Remedy
			for _, text := range []string{remedy, s.logged()} {
				require.Equal(s, quiet == "clicks", strings.Contains(text, "set Source.IdleTimeout"), text)
			}
		})
	}
}

func TestAdviceOfAnIdleStepOmitsWhatIsSet(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		m := s.start(twoCounts(stream.Config{}, stream.Source[string]{IdleTimeout: time.Hour})).ready()
		s.awaitAdvice("wait for a later event", "lower")
		require.NotRegexp(s, "set Source.IdleTimeout|AnyOrder", s.logged())
		m.stop()

		s.start(twoCounts(stream.Config{}, stream.Source[string]{IdleTimeout: time.Second}))
		s.expect("a 1")
	})
}

func TestNoAdviceForAnIdleInnerJoin(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{}))
		clicks := stream.ByRecordKey(stream.From(j, "clicks", stream.Source[string]{}))
		stream.Join("pairs", visits, clicks, stream.Within{After: time.Minute}).To("out", nil, nil)
		s.send("visits", 0, 0, "a")
		s.send("clicks", 0, 0, "a")
		s.start(j).ready()

		time.Sleep(90 * time.Second) // long enough for the advice to appear, if there were any
		require.Len(s, s.outputs(), 1)
		require.NotContains(s, s.logged(), "wait for a later event")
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
	atSite(t, 1, func(s *site) {
		m := s.start(job(stream.AnyOrder())).ready()
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 2, "a")
		s.awaitAdvice("remove the option AnyOrder")
		m.stop()

		s.start(job()).ready()
		s.send("visits", 0, 10, "b")
		s.send("visits", 0, 12, "b")
		s.send("visits", 0, 30, "c")
		s.expect("a", "b", "b")
		require.NotRegexp(s, "from a link|grace period", s.logged())
	})
}
