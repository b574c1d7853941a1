package stream_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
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
)

type wordWindow = stream.WindowKey[string]

const minutesPerDay = 24 * 60

// windowUpdates returns the new records of the topic "out" as KEY:START:END=VALUE, with times in seconds.
func windowUpdates[V any](t *testing.T, d *stream.TestDriver) string {
	t.Helper()
	changes, err := stream.ResultRows[wordWindow, V](d, "out")
	require.NoError(t, err)

	var all []string
	for _, r := range changes {
		value := "deleted"
		if r.Value != nil {
			value = fmt.Sprint(*r.Value)
		}
		zero := second(0).Unix()
		all = append(all, fmt.Sprintf("%s:%d:%d=%s", r.Key.Key, r.Key.Start.Unix()-zero, r.Key.End.Unix()-zero, value))
	}
	return strings.Join(all, " ")
}

func TestUpdatingWindowsOfEachKind(t *testing.T) {
	paris, err := time.LoadLocation("Europe/Paris")
	require.NoError(t, err)
	const period = 10 * time.Second

	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		for _, c := range []struct {
			windows            window.Windows
			events, want, late string
		}{
			{byMinute, "a1 b86459 a2 b86460 a3", "a:0:60=1 b:86400:86460=1 a:0:60=2 b:86460:86520=1", "a3"},
			{window.Hopping(2*period, period, period), "a15 b30 a9 a20", "a:0:20=1 a:10:30=1 b:20:40=1 b:30:50=1 a:10:30=2 a:20:40=1", "a9"},
			{window.Sessions(period, 0), "a0 a20 a10 a5 a25", "a:0:0=1 a:20:20=1 a:0:0=deleted a:20:20=deleted a:0:20=3 a:0:20=4 a:0:20=deleted a:0:25=5", ""},
			{window.Sessions(period, time.Minute), "a0 b71 a10 a11", "a:0:0=1 b:71:71=1 a:11:11=1", "a10"},
			{window.Days(paris, time.Hour), "a0 a82800 a1 a86400 a2", "a:-3600:82800=1 a:82800:169200=1 a:-3600:82800=2 a:82800:169200=2", "a2"},
			{window.Weeks(time.UTC, time.Saturday, 0), "a9 a1", "a:0:604800=1 a:0:604800=2", ""},
			{window.Months(time.UTC, 0), "a9 a1", "a:-691200:1987200=1 a:-691200:1987200=2", ""},
		} {
			for _, aggregates := range []bool{false, true} {
				j := stream.NewJob("j", stream.Config{})
				in := keyed(stream.From(j, "visits", noSettings))
				if aggregates {
					stream.UpdatingAggregate("n", in, c.windows, countWord, func(a, b int64) int64 { return a + b }).To("out", nil)
				} else {
					stream.UpdatingCount("n", in, c.windows).To("out", nil)
				}
				d := driverOf(t, j)
				for event := range strings.FieldsSeq(c.events) {
					sendScript(t, d, "visits", event)
				}
				require.Equal(t, c.want, windowUpdates[int64](t, d), c.windows)
				require.Equal(t, c.late, strings.TrimPrefix(strings.Join(missedBy(d.Late()), " "), "n "), c.windows)

				require.NoError(t, d.AdvanceTo(second(0).AddDate(0, 2, 0)))
				require.Empty(t, windowUpdates[int64](t, d), "a dropped window keeps its row")
				require.Zero(t, stream.StoredRecords(d), c.windows)
			}
		}
	})
}

func TestAnUpdatingWindowFollowsTheSettingsOfItsSource(t *testing.T) {
	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		for late, source := range map[string]stream.Source[string]{"n a3": {Wait: time.Minute}, "n a2,n a3": {Grace: time.Minute}} {
			j := stream.NewJob("j", stream.Config{})
			stream.UpdatingCount("n", keyed(stream.From(j, "visits", source)), window.Tumbling(time.Minute, time.Minute)).To("out", nil)
			d := driverOf(t, j)
			sendScript(t, d, "visits", "a1")
			require.Equal(t, "a:0:60=1", windowUpdates[int64](t, d))
			sendScript(t, d, "visits", "b179 a2 b180 a3")
			require.Equal(t, late, strings.Join(missedBy(d.Late()), ","))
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
		byMinute:                           "a:0:60=[a0] a:0:60=[a0 a18] a:0:60=[a0 a18 a10]",
		window.Sessions(10*time.Second, 0): "a:0:0=[a0] a:18:18=[a18] a:0:0=deleted a:18:18=deleted a:0:18=[a0 a18 a10]",
	} {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		in := stream.By(stream.From(j, "visits", noSettings), firstLetter)
		stream.UpdatingAggregate("words", in, windows, addDistinct, func(a, b []string) []string { return append(a, b...) }, stream.StateCodec(codec)).To("out", nil)
		d := driverOf(t, j)
		sendScript(t, d, "visits", "a0 a0 a18 a9 a10 a10")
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
	stream.UpdatingAggregate("set", stream.ByRecordKey(stream.From(j, "visits", noSettings)), byMinute,
		func([]byte, stream.Event[string]) ([]byte, error) { return []byte{1, 2, 3, 4}, nil }, nil, stream.StateCodec(codec)).To("out", nil)
	d := driverOf(t, j)
	sendScript(t, d, "visits", "a0 a1 a2 a3")
	require.Equal(t, "a:0:60=[1 2 3 4]", windowUpdates[[]byte](t, d))
}

func TestMistakesInUpdatingWindows(t *testing.T) {
	for want, windows := range map[string]window.Windows{
		"merge is nil":     window.Sessions(time.Second, 0),
		"grace period -1s": window.Tumbling(time.Second, -time.Second),
		"size 0s":          window.Tumbling(0, 0),
	} {
		j := stream.NewJob("j", stream.Config{})
		stream.UpdatingAggregate("n", stream.ByRecordKey(stream.From(j, "visits", noSettings)), windows, countWord, nil).To("out", nil)
		_, err := stream.NewTestDriver(j)
		require.ErrorContains(t, err, want)
	}
}

// rollUpIntoDays writes the sum of each key's windows by day to the topic "out".
func rollUpIntoDays(counts stream.Table[wordWindow, int64]) {
	stream.Regroup("days", counts, func(w wordWindow, _ int64) (wordWindow, bool) {
		start := w.Start.Truncate(24 * time.Hour)
		return wordWindow{Key: w.Key, Start: start, End: start.Add(24 * time.Hour)}, true
	}, func(sum, n int64, sign int) int64 { return sum + int64(sign)*n }).To("out", nil)
}

func TestARollUpOfUpdatingWindowsCountsNothingTwice(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	rollUpIntoDays(stream.UpdatingCount("hours", stream.By(stream.From(j, "visits", noSettings), firstLetter), window.Tumbling(time.Hour, 0)))
	d := driverOf(t, j)
	sendScript(t, d, "visits", "a1 a3600 a2 a90000")
	sendScript(t, d, "visits", "a3 a3601") // the first hour is dropped
	require.NoError(t, d.AdvanceTo(second(0).AddDate(0, 0, 3)))

	require.Equal(t, "a:0:86400=1 a:0:86400=2 a:0:86400=3 a:86400:172800=1 a:0:86400=4", windowUpdates[int64](t, d))
	require.Equal(t, []string{"hours a3"}, missedBy(d.Late()))
	require.Equal(t, 2, stream.StoredRecords(d), "only the days remain")
}

// minuteCounts returns a job whose step "n" counts visits by minute.
func minuteCounts(config stream.Config, keyed keyFunc, grace time.Duration) *stream.Job {
	j := stream.NewJob("j", config)
	stream.UpdatingCount("n", keyed(stream.From(j, "visits", noSettings)), window.Tumbling(time.Minute, grace)).To("out", nil)
	return j
}

func throughLink(words stream.Stream[string]) stream.Keyed[string, string] {
	return stream.By(words, firstLetter)
}

// windowRows returns the table in the topic "out" as sorted items KEY:MINUTE=VALUE, and checks that no value is repeated.
func (s *site) windowRows() string {
	table := make(map[string]string)
	for p := range s.Partitions {
		for _, r := range s.Read("out", p) {
			var w wordWindow
			require.NoError(s, json.Unmarshal(r.Key, &w))
			item := fmt.Sprintf("%s:%d=%s", w.Key, w.Start.Sub(s.epoch.Truncate(time.Minute))/time.Minute, r.Value)
			require.NotEqual(s, table[string(r.Key)], item)
			table[string(r.Key)] = item
		}
	}
	return strings.Join(slices.Sorted(maps.Values(table)), " ")
}

func (s *site) awaitWindowRows(want string) {
	s.Helper()
	for began := time.Now(); s.windowRows() != want && time.Since(began) < time.Minute; {
		time.Sleep(time.Second) // the polling interval
	}
	require.Equal(s, want, s.windowRows())
}

// keysWithState returns the sorted keys that have a state in a step.
func (s *site) keysWithState(step string) string {
	keys := make(map[string]bool)
	for p := range s.Partitions {
		for _, r := range s.Read("j."+step+".state", p) {
			delete(keys, string(r.Key))
			if r.Value != nil && !format.HasKeyPrefix(r.Key) {
				keys[string(r.Key)] = true
			}
		}
	}
	return strings.Join(slices.Sorted(maps.Keys(keys)), " ")
}

func (s *site) awaitKeysWithState(step, want string) {
	s.Helper()
	s.await("only the state of "+want, func() bool { return s.keysWithState(step) == want })
}

func TestADroppedWindowNeverStartsAgain(t *testing.T) {
	tier.Long(t)
	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		atSiteWithEachFormat(t, 1, func(s *site, jobFormat int) {
			config := withLocalStores(stream.Config{Format: jobFormat}, jobFormat == 2)
			s.send("visits", 0, 0, "a", "a")
			s.send("visits", 0, 10, "b")
			m := s.start(minuteCounts(config, keyed, time.Minute))
			s.awaitWindowRows("a:0=2 b:10=1")
			s.awaitKeysWithState("n", "b")
			m.stop()

			s.expireOffsets("j.n")
			s.start(minuteCounts(config, keyed, time.Hour))
			s.send("visits", 0, 0, "a")
			s.redrive(s.awaitRecords("j.late", 1))
			s.awaitRecords("j.late", 2)
			require.Regexp(s, `behind=10m0s .* before that was raised`, s.logged())

			s.send("visits", 0, 30, "c")
			s.send("visits", 0, 10, "b") // the longer grace period applies to the windows that were open
			s.awaitWindowRows("a:0=2 b:10=2 c:30=1")
		})
	})
}

func TestAnEventCountsOnceInItsOpenHoppingWindows(t *testing.T) {
	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		atSite(t, 1, func(s *site) {
			j := stream.NewJob("j", stream.Config{DeadLetters: true})
			stream.UpdatingCount("n", keyed(stream.From(j, "visits", noSettings)), window.Hopping(2*time.Minute, time.Minute, time.Minute)).To("out", nil)
			s.send("visits", 0, 10, "b")
			s.start(j)
			s.awaitWindowRows("b:10=1 b:9=1")

			s.send("visits", 0, 8, "a")
			s.awaitWindowRows("a:8=1 b:10=1 b:9=1")
			late := s.awaitRecords("j.late", 1)[0]
			require.Equal(s, format.NoReplayOfCounted, headerOf(late, format.StreamNoReplay))
			require.Empty(s, headerOf(late, format.StreamReaders)+headerOf(late, format.StreamConsumers), "nobody gets a replay")
			require.Contains(s, s.logged(), "give its windows a grace period above 2m0s")

			s.send("visits", 0, 20, "c")
			s.awaitKeysWithState("n", "c")
		})
	})
}

func TestUpdatingWindowsExpireBesideAnEmptyPartition(t *testing.T) {
	tier.Long(t)
	atSiteWithEachFormat(t, 2, func(s *site, jobFormat int) {
		newJob := func() *stream.Job {
			j := stream.NewJob("j", stream.Config{Format: jobFormat})
			visits := throughLink(stream.From(j, "visits", noSettings))
			stream.UpdatingCount("n", visits, byMinute).To("out", nil)
			stream.Count("final", visits, byMinute).To("clicks", nil, nil)
			return j
		}
		s.epoch = s.epoch.AddDate(0, 0, -5)
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 5*minutesPerDay, "b")
		m := s.start(newJob())
		s.awaitWindowRows("a:0=1 b:7200=1")
		time.Sleep(3 * time.Minute) // long enough for a warning about the quiet partition
		m.stop()
		require.NotRegexp(s, `WARN.*step=n .*`, s.logged())

		// The wall clock's wait ends while the job is stopped, but the events that came meanwhile still count.
		s.send("visits", 0, 0, "a")
		time.Sleep(25 * time.Hour)
		s.start(newJob())
		s.awaitWindowRows("a:0=2 b:7200=1")
		s.awaitKeysWithState("n", "b")
		require.Zero(s, s.offsetsIn("clicks"), "final windows still wait for the empty partition")

		s.send("visits", 1, 0, "anew") // its sender cannot know that it is late
		require.Equal(s, []string{"final a", "n anew"}, missedBy(s.awaitRecords("j.late", 2)))
	})
}

func TestUpdatingWindowsWaitForASenderThatIsBehind(t *testing.T) {
	tier.Long(t)
	atSite(t, 2, func(s *site) {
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

		s.epoch = s.epoch.AddDate(0, 0, -6)
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 5*minutesPerDay, "b")
		s.send("visits", 1, 0, "slow", "a")
		s.start(minuteCounts(stream.Config{}, stuckAtSlow, time.Minute), persistence.HandlerTimeout(time.Hour, persistence.Report))
		s.awaitWindowRows("a:0=1 b:7200=1")
		time.Sleep(11 * time.Minute) // the window would expire by now if the step did not wait for its sender

		release()
		s.awaitWindowRows("a:0=2 b:7200=1 slow:0=1")
		s.awaitKeysWithState("n", "b")
	})
}

func TestAnEventFromTheFutureDropsNoUpdatingWindow(t *testing.T) {
	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		atSite(t, 1, func(s *site) {
			s.send("visits", 0, 0, "a")
			s.send("visits", 0, 2_000_000, "f")
			s.send("visits", 0, 0, "a")
			s.send("visits", 0, 30, "b")
			m := s.start(minuteCounts(stream.Config{}, keyed, time.Minute))
			s.awaitWindowRows("a:0=2 b:30=1 f:2000000=1")
			time.Sleep(time.Second) // a commit stores the time that was reached
			m.stop()

			time.Sleep(10 * time.Minute) // the wall clock's wait ends while the job is stopped
			s.start(minuteCounts(stream.Config{}, keyed, time.Minute))
			s.awaitKeysWithState("n", "b f")
			s.send("visits", 0, 30, "b")
			s.awaitWindowRows("a:0=2 b:30=2 f:2000000=1")
		})
	})
}

// The lookup announces only the time of the slower partition, so the count cannot see that the other one is in the future.
func TestAnEventFromTheFutureDropsNoUpdatingWindowBehindALookup(t *testing.T) {
	tier.Long(t)
	inEachJobFormat(t, 2, func(s *site, config stream.Config) {
		j := stream.NewJob("j", config)
		found := stream.Lookup("lookup", visitsByValue(j), clickTable(j))
		stream.UpdatingCount("n", stream.ByRecordKey(found), byMinute).To("out", nil)
		s.epoch = s.epoch.AddDate(0, 0, -5)
		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 2_000_000, "f")
		s.send("visits", 1, 5*minutesPerDay, "b")
		s.start(j)
		s.awaitWindowRows("a:0=1 b:7200=1 f:2000000=1")
		time.Sleep(10 * time.Second) // the announcements arrive

		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 5*minutesPerDay, "b")
		s.awaitWindowRows("a:0=2 b:7200=2 f:2000000=1")
		s.awaitKeysWithState("n", "b f")
	})
}

func TestABoundedRollUpCombinesUpdatesAndKeepsNoWindow(t *testing.T) {
	tier.Long(t)
	atSiteWithEachFormat(t, 2, func(s *site, jobFormat int) {
		j := stream.NewJob("j", withLocalStores(stream.Config{Format: jobFormat, Bounded: true}, jobFormat == 1))
		hours := stream.UpdatingCount("hours", throughLink(stream.From(j, "visits", noSettings)), window.Tumbling(time.Hour, 0))
		hours.To("clicks", nil)
		rollUpIntoDays(hours)

		s.epoch = s.epoch.AddDate(0, 0, -6).Truncate(24 * time.Hour)
		for _, minute := range []int{0, 60, 5 * minutesPerDay} {
			s.send("visits", 0, minute, slices.Repeat([]string{"a"}, 1000)...)
		}
		s.send("visits", 1, 0, "a")
		require.NoError(s, s.start(j).wait())

		require.Equal(s, "a:0=2001 a:7200=1000", s.windowRows())
		require.Empty(s, s.keysWithState("hours")+s.keysWithState("days-rows"))
		require.Less(s, s.offsetsIn("clicks"), int64(1000))
		require.Less(s, s.offsetsIn("j.days-rows.in.hours"), int64(1000))
	})
}

func TestARejectedUpdateCostsOnlyItsEvent(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		weights := stream.UpdatingAggregate("n", throughLink(stream.From(j, "visits", noSettings)), byMinute,
			func(sum int, e stream.Event[string]) (int, error) { return sum + len(e.Value), nil }, nil)
		weights.To("out", nil)
		weights.To("clicks", flow.NewCodec("large", 1, func(sum int) ([]byte, error) { return make([]byte, 1+sum/10*2_000_000), nil },
			func([]byte) (int, error) { return 0, nil }))

		s.send("visits", 0, 0, "a", "a", "a", "a-long-word", "a", "a")
		s.start(j)
		s.awaitWindowRows("a:0=5")
		require.Equal(s, []string{"n a-long-word"}, missedBy(s.awaitRecords("j.dead-letters", 1)))
	})
}

func TestAFunctionAfterRowsCannotChangeAnUpdatingAggregate(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{})
		lists := stream.UpdatingAggregate("n", throughLink(stream.From(j, "visits", noSettings)), byMinute,
			func(list []string, e stream.Event[string]) ([]string, error) { return append(list, e.Value), nil }, nil)
		lists.To("out", nil)
		stream.Map(lists.Rows(), func(r stream.Row[wordWindow, []string]) int {
			clear(*r.Value)
			return 0
		}).To("clicks", nil, nil)

		s.send("visits", 0, 0, "a", "a", "a", "a", "a")
		s.start(j)
		s.awaitWindowRows(`a:0=["a","a","a","a","a"]`)
	})
}
