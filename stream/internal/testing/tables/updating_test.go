package tables

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// windowUpdates returns the new records of the topic "out" as KEY:START:END=VALUE, with times in seconds.
func windowUpdates[V any](t *testing.T, d *stream.TestDriver) string {
	t.Helper()
	changes, err := stream.ResultRows[streamtest.WordWindow, V](d, "out")
	require.NoError(t, err)

	var all []string
	for _, r := range changes {
		value := "deleted"
		if r.Value != nil {
			value = fmt.Sprint(*r.Value)
		}
		zero := streamtest.Second(0).Unix()
		all = append(all, fmt.Sprintf("%s:%d:%d=%s", r.Key.Key, r.Key.Start.Unix()-zero, r.Key.End.Unix()-zero, value))
	}
	return strings.Join(all, " ")
}

func TestUpdatingWindowsOfEachKind(t *testing.T) {
	paris, err := time.LoadLocation("Europe/Paris")
	require.NoError(t, err)
	const period = 10 * time.Second

	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		for _, c := range []struct {
			windows            window.Windows
			events, want, late string
		}{
			{streamtest.ByMinute, "a1 b86459 a2 b86460 a3", "a:0:60=1 b:86400:86460=1 a:0:60=2 b:86460:86520=1", "a3"},
			{window.Hopping(2*period, period, period), "a15 b30 a9 a20", "a:0:20=1 a:10:30=1 b:20:40=1 b:30:50=1 a:10:30=2 a:20:40=1", "a9"},
			{window.Sessions(period, 0), "a0 a20 a10 a5 a25", "a:0:0=1 a:20:20=1 a:0:0=deleted a:20:20=deleted a:0:20=3 a:0:20=4 a:0:20=deleted a:0:25=5", ""},
			{window.Sessions(period, time.Minute), "a0 b71 a10 a11", "a:0:0=1 b:71:71=1 a:11:11=1", "a10"},
			{window.Days(paris, time.Hour), "a0 a82800 a1 a86400 a2", "a:-3600:82800=1 a:82800:169200=1 a:-3600:82800=2 a:82800:169200=2", "a2"},
			{window.Weeks(time.UTC, time.Saturday, 0), "a9 a1", "a:0:604800=1 a:0:604800=2", ""},
			{window.Months(time.UTC, 0), "a9 a1", "a:-691200:1987200=1 a:-691200:1987200=2", ""},
		} {
			for _, aggregates := range []bool{false, true} {
				j := stream.NewJob("j", stream.Config{})
				in := keyed(stream.From(j, "visits", streamtest.NoSettings))
				if aggregates {
					stream.UpdatingAggregate("n", in, c.windows, streamtest.CountWord, func(a, b int64) int64 { return a + b }).To("out", nil)
				} else {
					stream.UpdatingCount("n", in, c.windows).To("out", nil)
				}
				d := streamtest.DriverOf(t, j)
				for event := range strings.FieldsSeq(c.events) {
					streamtest.SendScript(t, d, "visits", event)
				}
				require.Equal(t, c.want, windowUpdates[int64](t, d), c.windows)
				require.Equal(t, c.late, strings.TrimPrefix(strings.Join(streamtest.MissedBy(d.Late()), " "), "n "), c.windows)

				require.NoError(t, d.AdvanceTo(streamtest.Second(0).AddDate(0, 2, 0)))
				require.Empty(t, windowUpdates[int64](t, d), "a dropped window keeps its row")
				require.Zero(t, streamtest.StoredRecords(d), c.windows)
			}
		}
	})
}

func TestAnUpdatingWindowFollowsTheSettingsOfItsSource(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		for late, source := range map[string]stream.Source[string]{"n a3": {Wait: time.Minute}, "n a2,n a3": {Grace: time.Minute}} {
			j := stream.NewJob("j", stream.Config{})
			stream.UpdatingCount("n", keyed(stream.From(j, "visits", source)), window.Tumbling(time.Minute, time.Minute)).To("out", nil)
			d := streamtest.DriverOf(t, j)
			streamtest.SendScript(t, d, "visits", "a1")
			require.Equal(t, "a:0:60=1", windowUpdates[int64](t, d))
			streamtest.SendScript(t, d, "visits", "b179 a2 b180 a3")
			require.Equal(t, late, strings.Join(streamtest.MissedBy(d.Late()), ","))
		}
	})
}

func TestAnUpdatingAggregateRepeatsNoValueAndUndoesAFailedEvent(t *testing.T) {
	codec := flow.NewCodec("words", 1, func(words []string) ([]byte, error) { return []byte(strings.Join(words, ",")), nil },
		func(data []byte) ([]string, error) { return strings.Split(string(data), ","), nil })
	addDistinct := func(words []string, e stream.Event[string]) ([]string, error) {
		if e.Value == "a9" {
			clear(words)
			return words, errors.New("a bad word")
		}
		return slices.Compact(append(words, e.Value)), nil
	}

	for windows, want := range map[window.Windows]string{
		streamtest.ByMinute:                "a:0:60=[a0] a:0:60=[a0 a18] a:0:60=[a0 a18 a10]",
		window.Sessions(10*time.Second, 0): "a:0:0=[a0] a:18:18=[a18] a:0:0=deleted a:18:18=deleted a:0:18=[a0 a18 a10]",
	} {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		in := stream.By(stream.From(j, "visits", streamtest.NoSettings), streamtest.FirstLetter)
		stream.UpdatingAggregate("words", in, windows, addDistinct, func(a, b []string) []string { return append(a, b...) }, stream.StateCodec(codec)).To("out", nil)
		d := streamtest.DriverOf(t, j)
		streamtest.SendScript(t, d, "visits", "a0 a0 a18 a9 a10 a10")
		require.Equal(t, want, windowUpdates[[]string](t, d))
		require.Len(t, d.DeadLetters(), 1)
	}
}

func TestAnUpdatingAggregateRepeatsNoValueThatItsCodecWritesInAnotherOrder(t *testing.T) {
	codec := flow.NewCodec("shuffled", 1, func(set []byte) ([]byte, error) {
		set = slices.Clone(set)
		rand.Shuffle(len(set), func(i, j int) { set[i], set[j] = set[j], set[i] })
		return set, nil
	}, func(data []byte) ([]byte, error) { return slices.Sorted(slices.Values(data)), nil })

	j := stream.NewJob("j", stream.Config{})
	stream.UpdatingAggregate("set", stream.ByRecordKey(stream.From(j, "visits", streamtest.NoSettings)), streamtest.ByMinute,
		func([]byte, stream.Event[string]) ([]byte, error) { return []byte{1, 2, 3, 4}, nil }, nil, stream.StateCodec(codec)).To("out", nil)
	d := streamtest.DriverOf(t, j)
	streamtest.SendScript(t, d, "visits", "a0 a1 a2 a3")
	require.Equal(t, "a:0:60=[1 2 3 4]", windowUpdates[[]byte](t, d))
}

func TestMistakesInUpdatingWindows(t *testing.T) {
	for want, windows := range map[string]window.Windows{
		"merge is nil":     window.Sessions(time.Second, 0),
		"grace period -1s": window.Tumbling(time.Second, -time.Second),
		"size 0s":          window.Tumbling(0, 0),
	} {
		j := stream.NewJob("j", stream.Config{})
		stream.UpdatingAggregate("n", stream.ByRecordKey(stream.From(j, "visits", streamtest.NoSettings)), windows, streamtest.CountWord, nil).To("out", nil)
		_, err := stream.NewTestDriver(j)
		require.ErrorContains(t, err, want)
	}
}

// rollUpIntoDays writes the sum of each key's windows by day to the topic "out".
func rollUpIntoDays(counts stream.Table[streamtest.WordWindow, int64]) {
	stream.Regroup("days", counts, func(w streamtest.WordWindow, _ int64) (streamtest.WordWindow, bool) {
		start := w.Start.Truncate(24 * time.Hour)
		return streamtest.WordWindow{Key: w.Key, Start: start, End: start.Add(24 * time.Hour)}, true
	}, func(sum, n int64, sign int) int64 { return sum + int64(sign)*n }).To("out", nil)
}

func TestARollUpOfUpdatingWindowsCountsNothingTwice(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	rollUpIntoDays(stream.UpdatingCount("hours", stream.By(stream.From(j, "visits", streamtest.NoSettings), streamtest.FirstLetter), window.Tumbling(time.Hour, 0)))
	d := streamtest.DriverOf(t, j)
	streamtest.SendScript(t, d, "visits", "a1 a3600 a2 a90000")
	streamtest.SendScript(t, d, "visits", "a3 a3601") // the first hour is dropped
	require.NoError(t, d.AdvanceTo(streamtest.Second(0).AddDate(0, 0, 3)))

	require.Equal(t, "a:0:86400=1 a:0:86400=2 a:0:86400=3 a:86400:172800=1 a:0:86400=4", windowUpdates[int64](t, d))
	require.Equal(t, []string{"hours a3"}, streamtest.MissedBy(d.Late()))
	require.Equal(t, 2, streamtest.StoredRecords(d), "only the days remain")
}

// minuteCounts returns a job whose step "n" counts visits by minute.
func minuteCounts(config stream.Config, keyed streamtest.KeyFunc, grace time.Duration) *stream.Job {
	j := stream.NewJob("j", config)
	stream.UpdatingCount("n", keyed(stream.From(j, "visits", streamtest.NoSettings)), window.Tumbling(time.Minute, grace)).To("out", nil)
	return j
}

func TestADroppedWindowNeverStartsAgain(t *testing.T) {
	tier.Long(t)
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.InMemoryAndWithStores(t, func(s *streamtest.Cluster, config stream.Config) {
			s.Send("visits", 0, 0, "a", "a")
			s.Send("visits", 0, 10, "b")
			m := s.StartJob(minuteCounts(config, keyed, time.Minute))
			s.AwaitWindowRows("a:0=2 b:10=1")
			s.AwaitKeysWithState("n", "b")
			m.Stop()

			s.ExpireOffsets("j.n")
			s.StartJob(minuteCounts(config, keyed, time.Hour))
			s.Send("visits", 0, 0, "a")
			s.Redrive(s.AwaitRecords("j.late", 1))
			s.AwaitRecords("j.late", 2)
			require.Regexp(s, `behind=10m0s .* before that was raised`, s.Logged())

			s.Send("visits", 0, 30, "c")
			s.Send("visits", 0, 10, "b") // the longer grace period applies to the windows that were open
			s.AwaitWindowRows("a:0=2 b:10=2 c:30=1")
		})
	})
}

func TestAnEventCountsOnceInItsOpenHoppingWindows(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := stream.NewJob("j", stream.Config{DeadLetters: true})
			stream.UpdatingCount("n", keyed(stream.From(j, "visits", streamtest.NoSettings)), window.Hopping(2*time.Minute, time.Minute, time.Minute)).To("out", nil)
			s.Send("visits", 0, 10, "b")
			s.StartJob(j)
			s.AwaitWindowRows("b:10=1 b:9=1")

			s.Send("visits", 0, 8, "a")
			s.AwaitWindowRows("a:8=1 b:10=1 b:9=1")
			late := s.AwaitRecords("j.late", 1)[0]
			require.Equal(s, format.NoReplayOfCounted, streamtest.HeaderOf(late, format.StreamNoReplay))
			require.Empty(s, streamtest.HeaderOf(late, format.StreamReaders)+streamtest.HeaderOf(late, format.StreamConsumers), "nobody gets a replay")
			require.Contains(s, s.Logged(), "give its windows a grace period above 2m0s")

			s.Send("visits", 0, 20, "c")
			s.AwaitKeysWithState("n", "c")
		})
	})
}

func TestUpdatingWindowsExpireBesideAnEmptyPartition(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		newJob := func() *stream.Job {
			j := stream.NewJob("j", stream.Config{})
			visits := streamtest.ThroughLink(stream.From(j, "visits", streamtest.NoSettings))
			stream.UpdatingCount("n", visits, streamtest.ByMinute).To("out", nil)
			stream.Count("final", visits, streamtest.ByMinute).To("clicks", nil, nil)
			return j
		}
		s.Epoch = s.Epoch.AddDate(0, 0, -5)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 5*streamtest.MinutesPerDay, "b")
		m := s.StartJob(newJob())
		s.AwaitWindowRows("a:0=1 b:7200=1")
		time.Sleep(3 * time.Minute) // long enough for a warning about the quiet partition
		m.Stop()
		require.NotRegexp(s, `WARN.*step=n .*`, s.Logged())

		// The wall clock's wait ends while the job is stopped, but the events that came meanwhile still count.
		s.Send("visits", 0, 0, "a")
		time.Sleep(25 * time.Hour)
		s.StartJob(newJob())
		s.AwaitWindowRows("a:0=2 b:7200=1")
		s.AwaitKeysWithState("n", "b")
		require.Zero(s, s.OffsetsIn("clicks"), "final windows still wait for the empty partition")

		s.Send("visits", 1, 0, "anew") // its sender cannot know that it is late
		require.Equal(s, []string{"final a", "n anew"}, streamtest.MissedBy(s.AwaitRecords("j.late", 2)))
	})
}

func TestUpdatingWindowsWaitForASenderThatIsBehind(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		released := make(chan struct{})
		release := sync.OnceFunc(func() { close(released) })
		defer release()
		stuckAtSlow := func(words stream.Stream[string]) stream.Keyed[string, string] {
			return stream.By(words, func(word string) string {
				if word == "slow" {
					<-released
				}
				return word
			})
		}

		s.Epoch = s.Epoch.AddDate(0, 0, -6)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 5*streamtest.MinutesPerDay, "b")
		s.Send("visits", 1, 0, "slow", "a")
		s.StartJob(minuteCounts(stream.Config{}, stuckAtSlow, time.Minute), persistence.HandlerTimeout(time.Hour, persistence.Report))
		s.AwaitWindowRows("a:0=1 b:7200=1")
		time.Sleep(11 * time.Minute) // the window would expire by now if the step did not wait for its sender

		release()
		s.AwaitWindowRows("a:0=2 b:7200=1 slow:0=1")
		s.AwaitKeysWithState("n", "b")
	})
}

func TestAnEventFromTheFutureDropsNoUpdatingWindow(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 0, "a")
			s.Send("visits", 0, 2_000_000, "f")
			s.Send("visits", 0, 0, "a")
			s.Send("visits", 0, 30, "b")
			m := s.StartJob(minuteCounts(stream.Config{}, keyed, time.Minute))
			s.AwaitWindowRows("a:0=2 b:30=1 f:2000000=1")
			time.Sleep(time.Second) // a commit stores the time that was reached
			m.Stop()

			time.Sleep(10 * time.Minute) // the wall clock's wait ends while the job is stopped
			s.StartJob(minuteCounts(stream.Config{}, keyed, time.Minute))
			s.AwaitKeysWithState("n", "b f")
			s.Send("visits", 0, 30, "b")
			s.AwaitWindowRows("a:0=2 b:30=2 f:2000000=1")
		})
	})
}

// The lookup announces only the time of the slower partition, so the count could not see that the other one is in the future.
func TestAnEventFromTheFutureDropsNoUpdatingWindowBehindALookup(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		found := stream.Lookup("lookup", streamtest.VisitsByValue(j), streamtest.ClickTable(j))
		stream.UpdatingCount("n", stream.ByRecordKey(found), streamtest.ByMinute).To("out", nil)
		s.Epoch = s.Epoch.AddDate(0, 0, -5)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 2_000_000, "f")
		s.Send("visits", 1, 5*streamtest.MinutesPerDay, "b")
		s.StartJob(j)
		s.AwaitWindowRows("a:0=1 b:7200=1 f:2000000=1")
		time.Sleep(10 * time.Second) // the announcements arrive

		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 5*streamtest.MinutesPerDay, "b")
		s.AwaitWindowRows("a:0=2 b:7200=2 f:2000000=1")
		s.AwaitKeysWithState("n", "b f")
	})
}

func TestABoundedRollUpCombinesUpdatesAndKeepsNoWindow(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", streamtest.WithLocalStores(stream.Config{Bounded: true}, true))
		hours := stream.UpdatingCount("hours", streamtest.ThroughLink(stream.From(j, "visits", streamtest.NoSettings)), window.Tumbling(time.Hour, 0))
		hours.To("clicks", nil)
		rollUpIntoDays(hours)

		s.Epoch = s.Epoch.AddDate(0, 0, -6).Truncate(24 * time.Hour)
		for _, minute := range []int{0, 60, 5 * streamtest.MinutesPerDay} {
			s.Send("visits", 0, minute, slices.Repeat([]string{"a"}, 1000)...)
		}
		s.Send("visits", 1, 0, "a")
		require.NoError(s, s.StartJob(j).Wait())

		require.Equal(s, "a:0=2001 a:7200=1000", s.WindowRows())
		require.Empty(s, s.KeysWithState("hours")+s.KeysWithState("days-rows"))
		require.Less(s, s.OffsetsIn("clicks"), int64(1000))
		require.Less(s, s.OffsetsIn("j.days-rows.in.hours"), int64(1000))
	})
}

func TestARejectedUpdateCostsOnlyItsEvent(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		weights := stream.UpdatingAggregate("n", streamtest.ThroughLink(stream.From(j, "visits", streamtest.NoSettings)), streamtest.ByMinute,
			func(sum int, e stream.Event[string]) (int, error) { return sum + len(e.Value), nil }, nil)
		weights.To("out", nil)
		weights.To("clicks", flow.NewCodec("large", 1, func(sum int) ([]byte, error) { return make([]byte, 1+sum/10*2_000_000), nil },
			func([]byte) (int, error) { return 0, nil }))

		s.Send("visits", 0, 0, "a", "a", "a", "a-long-word", "a", "a")
		s.StartJob(j)
		s.AwaitWindowRows("a:0=5")
		require.Equal(s, []string{"n a-long-word"}, streamtest.MissedBy(s.AwaitRecords("j.dead-letters", 1)))
	})
}

func TestAFunctionAfterRowsCannotChangeAnUpdatingAggregate(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		lists := stream.UpdatingAggregate("n", streamtest.ThroughLink(stream.From(j, "visits", streamtest.NoSettings)), streamtest.ByMinute,
			func(list []string, e stream.Event[string]) ([]string, error) { return append(list, e.Value), nil }, nil)
		lists.To("out", nil)
		stream.Map(lists.Rows(), func(r stream.Row[streamtest.WordWindow, []string]) int {
			clear(*r.Value)
			return 0
		}).To("clicks", nil, nil)

		s.Send("visits", 0, 0, "a", "a", "a", "a", "a")
		s.StartJob(j)
		s.AwaitWindowRows(`a:0=["a","a","a","a","a"]`)
	})
}
