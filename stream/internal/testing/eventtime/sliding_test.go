package eventtime

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

var lastMinute = window.Sliding(time.Minute, 0)

func writeWords(words stream.Stream[stream.Windowed[string, string]]) {
	stream.Map(words, func(w stream.Windowed[string, string]) string { return w.Value }).To("out", nil, nil)
}

// slidingJob has three steps that each write the same counts to "out".
func slidingJob(config stream.Config, source stream.Source[string], keyed streamtest.KeyFunc, windows window.Windows) *stream.Job {
	j := stream.NewJob("j", config)
	in := keyed(stream.From(j, "visits", source))
	writeSpans(stream.Count("count", in, windows))
	writeSpans(stream.Aggregate("aggregate", in, windows, streamtest.CountWord))
	writeSpans(stream.Aggregate("unordered", in, windows, streamtest.CountWord, stream.AnyOrder()))
	return j
}

// partlyLate returns "VALUE FIRST-LAST" for each late record of an event that has counted, with the ends of the missed windows
// relative to base. It checks that nobody gets a replay of such a record.
func partlyLate(t testing.TB, late []*kgo.Record, base time.Time) (all []string) {
	for _, r := range late {
		var first, last int64
		if _, err := fmt.Sscanf(streamtest.HeaderOf(r, format.StreamMissedWindows), "%d,%d", &first, &last); err != nil {
			continue
		}
		require.Equal(t, format.NoReplayOfCounted, streamtest.HeaderOf(r, format.StreamNoReplay))
		require.Empty(t, streamtest.ReplaysOf("j", []*kgo.Record{r}))
		all = append(all, fmt.Sprintf("%s %v-%v", strings.Trim(string(r.Value), "\x01\""), time.UnixMilli(first).Sub(base), time.UnixMilli(last).Sub(base)))
	}
	return all
}

func TestADelayedEventCountsInItsOpenSlidingWindows(t *testing.T) {
	// A window that starts 1 ms after an event is shown with that event's second.
	withoutDelayed := []string{"a 40-100 1", "a 95-155 2", "a 100-160 4", "a 100-160 3", "a 155-215 2"}
	withDelayed := []string{"a 40-100 1", "a 95-155 3", "a 100-160 5", "a 100-160 4", "a 154-214 3", "a 155-215 2"}
	for name, c := range map[string]struct {
		source       stream.Source[string]
		delayed      string
		want, missed []string
	}{
		"default":              {streamtest.NoSettings, "a154", withDelayed, []string{"a154 2m34s-2m34.999s"}},
		"Wait":                 {streamtest.ShortWait, "a154", withDelayed, []string{"a154 2m34s-2m34.999s"}},
		"Grace":                {stream.Source[string]{Grace: 5 * time.Second}, "a154", withoutDelayed, nil},
		"all windows closed":   {streamtest.ShortWait, "a94", withoutDelayed, nil},
		"only the last window": {streamtest.ShortWait, "a95", append([]string{"a 95-155 3"}, withoutDelayed...), []string{"a95 1m35s-2m34.999s"}},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				d := streamtest.DriverOf(t, slidingJob(stream.Config{}, c.source, keyed, lastMinute))
				streamtest.SendScript(t, d, "visits", "a100 a160 a160 a155 "+c.delayed)
				require.NoError(t, d.AdvanceTo(streamtest.Second(3600)))
				require.ElementsMatch(t, slices.Repeat(c.want, 3), streamtest.ValuesOf[string](t, d, "out"))
				require.Zero(t, streamtest.StoredRecords(d))

				late := d.Late()
				require.ElementsMatch(t, slices.Repeat(c.missed, 3), partlyLate(t, late, streamtest.Second(0)))
				if c.missed == nil {
					require.Len(t, streamtest.MissedBy(late), 3)
				} else {
					require.Len(t, late, 3)
				}
			})
		})
	}
}

func TestAPartlyCountedEventHasOneLateRecordInTheFormOfItsSource(t *testing.T) {
	byOtherKey := func(words stream.Stream[string]) stream.Keyed[string, string] {
		return stream.By(words.Filter(func(word string) bool { return word != "a153" }), func(string) string { return "all" })
	}
	for name, keyed := range map[string]streamtest.KeyFunc{"ByRecordKey": stream.ByRecordKey[string], "By": byOtherKey} {
		t.Run(name, func(t *testing.T) {
			d := streamtest.DriverOf(t, slidingJob(stream.Config{}, streamtest.ShortWait, keyed, lastMinute))
			streamtest.SendScript(t, d, "visits", "a160 a154")
			if name == "By" {
				streamtest.SendScript(t, d, "visits", "a153")
			}
			require.NoError(t, d.AdvanceTo(streamtest.Second(3600)))

			late := d.Late()
			var steps []string
			for _, r := range late {
				require.Equal(t, []string{"a", `"a154"`, "visits"}, []string{string(r.Key), string(r.Value), streamtest.HeaderOf(r, "kafka_dlt-original-topic")})
				steps = append(steps, streamtest.HeaderOf(r, format.StreamStep))
			}
			require.ElementsMatch(t, []string{"j.count", "j.aggregate", "j.unordered"}, steps)
			require.Len(t, partlyLate(t, late, streamtest.Second(0)), 3)
		})
	}
}

func TestTheFirstOpenSlidingWindowOfADelayedEventHasAResult(t *testing.T) {
	for script, want := range map[string][]string{
		"x120 a100":           {"x 60-120 1", "a 55-115 1"},
		"x120 a100 a101 a102": {"x 60-120 1", "a 55-115 3", "a 100-160 2", "a 101-161 1"},
		"x120 a100 x130 a101": {"x 60-120 1", "x 70-130 2", "x 120-180 1", "a 55-115 1", "a 65-125 2", "a 100-160 1"},
		"x120 a100 a54":       {"x 60-120 1", "a 55-115 1"},
	} {
		t.Run(script, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				d := streamtest.DriverOf(t, slidingJob(stream.Config{}, streamtest.NoSettings, keyed, lastMinute))
				streamtest.SendScript(t, d, "visits", script)
				require.NoError(t, d.AdvanceTo(streamtest.Second(3600)))
				require.ElementsMatch(t, slices.Repeat(want, 3), streamtest.ValuesOf[string](t, d, "out"))
				require.Zero(t, streamtest.StoredRecords(d))
			})
		})
	}
}

// sendBehindTheFuture sends an event that is ahead of the wall clock, and then a punctual event. The time of a source can follow the
// first event only with streamtest.FollowsFuture.
func sendBehindTheFuture(s *streamtest.Cluster, ahead time.Duration) {
	s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("x"), Value: []byte(`"x"`), Timestamp: time.Now().Add(ahead)},
		&kgo.Record{Topic: "visits", Key: []byte("a"), Value: []byte(`"a"`), Timestamp: time.Now()})
}

func TestAnEventCountsInSlidingWindowsBehindATimeThatCannotBeReset(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		config stream.Config
		ahead  time.Duration
	}{
		"a slightly fast clock": {stream.Config{}, 50 * time.Second},
		"a bounded run":         {stream.Config{Bounded: true}, 5 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					sendBehindTheFuture(s, c.ahead)
					s.StartJob(slidingJob(c.config, streamtest.NoSettings, keyed, lastTenMinutes), streamtest.FollowsFuture)
					s.Await("the late topic", func() bool { return s.PartitionCounts()["j.late"] > 0 })

					late := s.AwaitRecords("j.late", 3)
					require.Len(s, partlyLate(s, late, s.Epoch), 3)
					require.Empty(s, streamtest.ReplaysOf("j", late))
				})
			})
		})
	}
}

// The steps behind one link share a late record. It is written immediately, although an Aggregate stores its events until their time.
func TestAnEventBehindATimeThatCanBeResetStaysReplayable(t *testing.T) {
	tier.Long(t)
	const ahead = 5 * time.Minute
	for name, c := range map[string]struct {
		keyed       streamtest.KeyFunc
		lateRecords int
	}{"direct": {stream.ByRecordKey[string], 2}, "linked": {streamtest.ThroughLink, 1}} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				began := time.Now()
				sendBehindTheFuture(s, ahead)
				s.StartJob(slidingJob(stream.Config{}, streamtest.NoSettings, c.keyed, lastTenMinutes), streamtest.FollowsFuture)
				s.Await("the late topic", func() bool { return s.PartitionCounts()["j.late"] > 0 })
				s.AwaitQuietTopic("j.late")
				require.Less(s, time.Since(began), ahead-time.Minute)

				late := s.Read("j.late", 0)
				require.Len(s, late, c.lateRecords)
				require.Empty(s, partlyLate(s, late, s.Epoch))
				require.Len(s, streamtest.ReplaysOf("j", late), c.lateRecords)
			})
		})
	}
}

func TestNoTimeIsInTheFutureForTheSlidingWindowsOfATestDriver(t *testing.T) {
	nextYear := time.Now().AddDate(1, 0, 0)
	d := streamtest.DriverOf(t, slidingJob(stream.Config{}, streamtest.NoSettings, streamtest.ThroughLink, lastMinute))
	require.NoError(t, stream.SendEvents(d, "visits", stream.Event[string]{Key: []byte("x"), Value: "x", Time: nextYear.Add(20 * time.Second)},
		stream.Event[string]{Key: []byte("a"), Value: "a", Time: nextYear}))
	require.NoError(t, d.EndInput())
	require.Len(t, partlyLate(t, d.Late(), nextYear), 3)
}

func TestADelayedEventThatASlidingAggregateRefusesIsADeadLetter(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	writeWords(stream.Aggregate("words", stream.ByRecordKey(stream.From(j, "visits", streamtest.ShortWait)), lastMinute, streamtest.AppendOrRefuse))

	d := streamtest.DriverOf(t, j)
	require.NoError(t, stream.SendEvents(d, "visits", streamtest.Word("k", "a", 120), streamtest.Word("k", "x!", 100)))
	require.NoError(t, d.AdvanceTo(streamtest.Second(3600)))
	require.Equal(t, []string{"a"}, streamtest.ValuesOf[string](t, d, "out"))
	require.Len(t, d.DeadLetters(), 1)
	require.Len(t, partlyLate(t, d.Late(), streamtest.Second(0)), 1, "the sender has reported the closed windows, and that record is never replayed")
}

var lastTenMinutes = window.Sliding(10*time.Minute, 0)

// spansOfA returns the sorted results for the key "a", once "z" has closed their windows in all partitions.
func spansOfA(s *streamtest.Cluster) []string {
	for p := range s.Partitions {
		s.Send("visits", p, 50, "z")
	}
	s.AwaitKeysWithState("count", "z")
	s.AwaitQuietTopic("out")
	return slices.DeleteFunc(slices.Sorted(slices.Values(s.Outputs())), func(result string) bool { return result[0] != 'a' })
}

func TestItsOwnPartitionDecidesWhichSlidingWindowsAnEventMisses(t *testing.T) {
	tier.Long(t)
	for _, other := range []string{"ahead", "behind", "in the backlog"} {
		t.Run(other, func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) {
				j := slidingJob(stream.Config{}, stream.Source[string]{Wait: time.Minute}, streamtest.ThroughLink, lastTenMinutes)
				s.Send("visits", 0, 6, "b")
				sendOther := func() {
					s.Send("visits", 1, 3, "a")
					s.Send("visits", 1, 7, "a")
					s.Send("visits", 1, 30, "c")
				}
				if other != "behind" {
					sendOther()
				}
				if other != "in the backlog" {
					s.StartJob(j).AwaitReady()
					s.AwaitCommitted(j)
				}

				s.Send("visits", 0, 1, "a")
				if other == "behind" {
					time.Sleep(time.Minute) // the steps get the event, which no output shows
					sendOther()
				}
				if other == "in the backlog" {
					s.StartJob(j)
				}

				want := []string{"a 180-780 1", "a 3180-180 1", "a 3300-300 2", "a 3420-420 3", "a 60-660 2"}
				require.Equal(s, slices.Sorted(slices.Values(slices.Repeat(want, 3))), spansOfA(s))
				late := slices.Concat(s.Read("j.late", 0), s.Read("j.late", 1))
				require.Equal(s, slices.Repeat([]string{"a 1m0s-4m59.999s"}, 3), partlyLate(s, late, s.Epoch))
			})
		})
	}
}

// With Grace, an event counts in no window, and has a late record that can be replayed.
func TestARedrivenEventCountsOnceInItsOpenSlidingWindows(t *testing.T) {
	tier.Long(t)
	for name, later := range map[string]stream.Source[string]{
		"the same Grace": {Grace: time.Minute}, "a longer Grace": {Grace: 5 * time.Minute}, "Wait": {Wait: time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					s.Send("visits", 0, 3, "a")
					s.Send("visits", 0, 7, "a")
					s.Send("visits", 0, 1, "a")
					runUntilOutputs(s, slidingJob(stream.Config{}, stream.Source[string]{Grace: time.Minute}, keyed, lastTenMinutes),
						slices.Repeat([]string{"a 3180-180 1"}, 3)...)
					late := s.Read("j.late", 0)
					require.Len(s, streamtest.MissedBy(late), 3)

					s.StartJob(slidingJob(stream.Config{}, later, keyed, lastTenMinutes)).AwaitReady()
					s.Redrive(late)
					s.AwaitQuietTopic("j.late")

					want := []string{"a 180-780 1", "a 3180-180 1", "a 3360-360 2", "a 3420-420 3", "a 60-660 2"}
					require.Equal(s, slices.Sorted(slices.Values(slices.Repeat(want, 3))), spansOfA(s))
					again := s.AwaitRecords("j.late", len(late)+3)[len(late):]
					require.Equal(s, slices.Repeat([]string{"a 1m0s-5m59.999s"}, 3), partlyLate(s, again, s.Epoch))
				})
			})
		})
	}
}

func TestASlidingResultHasTheTimeOfItsEnd(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	counts := stream.Count("count", stream.ByRecordKey(streamtest.WordsOf(j, "visits", 0)), lastMinute)
	writeSpans(stream.Count("results", stream.By(counts, func(w streamtest.WordCount) string { return w.Key }), streamtest.ByMinute))
	counts.To("counts", nil, nil)

	d := streamtest.DriverOf(t, j)
	streamtest.SendScript(t, d, "visits", "a119 a120")
	requireOutcome(t, d, []string{"a 60-120 1", "a 120-180 2"}, "")
	for _, e := range streamtest.ResultsOf[streamtest.WordCount](t, d, "counts") {
		require.WithinDuration(t, e.Value.End, e.Time, 0)
	}
}

func TestASlidingAggregateGetsItsEventsInOrderAndMapsEachOnce(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	mapped := 0
	words := stream.Map(stream.From(j, "visits", streamtest.ShortWait), func(word string) string {
		mapped++
		return strings.ToUpper(word)
	})
	writeWords(stream.Aggregate("words", stream.ByRecordKey(words), lastMinute, streamtest.AppendOrRefuse))

	d := streamtest.DriverOf(t, j)
	events := []stream.Event[string]{streamtest.Word("k", "b", 102), streamtest.Word("k", "c", 102), streamtest.Word("k", "x!", 101), streamtest.Word("k", "d", 102),
		streamtest.Word("k", "a", 100), streamtest.Word("k", "e", 102), streamtest.Word("k", "f", 102)}
	require.NoError(t, stream.SendEvents(d, "visits", events...))
	requireOutcome(t, d, []string{"A", "ABCDEF", "BCDEF"}, "")
	require.Len(t, d.DeadLetters(), 1)
	require.Equal(t, len(events), mapped)
}

func TestOperationsThatRefuseSlidingWindows(t *testing.T) {
	const noUpdates = "sliding windows have only final results; use stream.Count or stream.Aggregate"
	for _, c := range []struct {
		want   string
		define func(stream.Keyed[string, string])
	}{
		{noUpdates, func(in stream.Keyed[string, string]) {
			stream.UpdatingCount("n", in, lastMinute).Rows().To("out", nil, nil)
		}},
		{noUpdates, func(in stream.Keyed[string, string]) {
			stream.UpdatingAggregate("n", in, lastMinute, streamtest.CountWord, nil).Rows().To("out", nil, nil)
		}},
		{"the grace period must be 0", func(in stream.Keyed[string, string]) {
			writeSpans(stream.Count("n", in, window.Sliding(time.Minute, time.Second)))
		}},
		{"an Aggregate with sliding windows needs an internal topic; remove CoPartitioned", func(in stream.Keyed[string, string]) {
			writeSpans(stream.Aggregate("n", stream.CoPartitioned(in, nil), lastMinute, streamtest.CountWord))
		}},
	} {
		j := stream.NewJob("j", stream.Config{})
		c.define(stream.ByRecordKey(streamtest.WordsOf(j, "visits", 0)))
		_, err := j.Describe()
		require.ErrorContains(t, err, c.want)
	}
}
