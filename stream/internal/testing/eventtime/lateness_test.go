package eventtime

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func TestWhichStepsTakeAnEventThatIsBehind(t *testing.T) {
	for name, c := range map[string]struct {
		source stream.Source[string]
		late   map[string]string // by step
	}{
		"default": {stream.Source[string]{}, map[string]string{"timers": "d", "hours": "d", "sums": "d"}},
		"Time":    {stream.Source[string]{Time: streamtest.RecordTime}, map[string]string{"timers": "d", "hours": "d", "sums": "d"}},
		"Wait":    {stream.Source[string]{Wait: time.Minute}, map[string]string{"hours": "d", "sums": "d"}},
		"Grace": {stream.Source[string]{Grace: time.Minute},
			map[string]string{"ordered": "cd", "unordered": "cd", "timers": "cd", "hours": "cd", "sums": "cd", "sessions": "cd"}},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				j := stream.NewJob("j", stream.Config{})
				in, hours := keyed(stream.From(j, "words", c.source)), window.Tumbling(time.Hour, 0)
				stream.Fold("ordered", in, streamtest.Concatenate, nil).To("ordered", nil, nil)
				stream.Fold("unordered", in, streamtest.Concatenate, nil, stream.AnyOrder()).To("unordered", nil, nil)
				stream.Fold("timers", in, streamtest.Concatenate, func(*streamtest.WordKey, string) error { return nil }).To("timers", nil, nil)
				stream.Count("hours", in, hours).To("hours", nil, nil)
				stream.Aggregate("sums", in, hours, func(n int64, _ stream.Event[string]) (int64, error) { return n + 1, nil }).To("sums", nil, nil)
				stream.Count("sessions", in, window.Sessions(time.Hour, 0)).To("sessions", nil, nil)
				d := streamtest.DriverOf(t, j)
				require.NoError(t, stream.SendEvents(d, "words", streamtest.Word("k", "a", 100), streamtest.Word("k", "b", 40), streamtest.Word("k", "c", 39), streamtest.Word("k", "d", -1)))
				require.NoError(t, d.EndInput())

				var want []string
				for step, values := range c.late {
					for _, value := range values {
						want = append(want, step+" "+string(value))
					}
				}
				require.ElementsMatch(t, want, streamtest.MissedBy(d.Late()))
				for _, step := range []string{"ordered", "unordered", "timers"} {
					require.Len(t, streamtest.ValuesOf[string](t, d, step), 4-len(c.late[step]), step)
				}
				for _, step := range []string{"hours", "sums", "sessions"} {
					results := streamtest.ValuesOf[streamtest.WordCount](t, d, step)
					require.Len(t, results, 1, step)
					require.EqualValues(t, 4-len(c.late[step]), results[0].Value, step)
				}
			})
		})
	}
}

func TestARunningTotalShowsEachEventAtOnceAndItsTimeNeverGoesBack(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	times := []int{100, 100, 99, -5000}
	stream.Fold("total", stream.ByRecordKey(streamtest.WordsOf(j, "words", 0)), func(k *streamtest.WordKey, e stream.Event[string]) error {
		require.Equal(t, []time.Time{streamtest.Second(100), streamtest.Second(times[len(k.State)])}, []time.Time{k.Time(), e.Time})
		return streamtest.Concatenate(k, e)
	}, nil).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	for i, at := range times {
		require.NoError(t, stream.SendEvents(d, "words", streamtest.Word("k", "x", at)))
		require.Equal(t, []string{strings.Repeat("x", i+1)}, streamtest.ValuesOf[string](t, d, "out"))
	}
}

func TestTheResultOfAnOldEventEntersNoOtherWindow(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		j := stream.NewJob("j", stream.Config{})
		totals := stream.ByRecordKey(stream.Fold("total", keyed(streamtest.WordsOf(j, "words", 0)), streamtest.Concatenate, nil))
		stream.Count("hours", stream.ByRecordKey(stream.Fold("again", totals, streamtest.Concatenate, nil)), window.Tumbling(time.Hour, 0)).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, errors.Join(stream.SendEvents(d, "words", streamtest.Word("k", "a", 100), streamtest.Word("k", "b", 0), streamtest.Word("k", "c", -1)), d.EndInput()))
		require.Equal(t, []streamtest.WordCount{{Key: "k", Start: streamtest.Second(0), End: streamtest.Second(3600), Value: 2}}, streamtest.ValuesOf[streamtest.WordCount](t, d, "out"))
		require.Equal(t, []string{"hours bbc"}, streamtest.MissedBy(d.Late())) // "a" was still waiting
	})
}

func TestLaterEventsMeetTheNewestRowOfATable(t *testing.T) {
	for name, c := range map[string]struct {
		source     stream.Source[string]
		want, late []string
	}{
		"by time":   {stream.Source[string]{Grace: time.Second}, []string{`["a","a1"]`, `["b","b2"]`, `["c",null]`}, []string{"lookup b0", "lookup c0", "lookup old"}},
		"with Wait": {stream.Source[string]{Wait: time.Second}, []string{`["a","a1"]`, `["b","b2"]`, `["c",null]`}, []string{"lookup b0", "lookup c0", "lookup old"}},
		"default":   {stream.Source[string]{}, []string{`["a","a1"]`, `["b","b2"]`, `["c",null]`}, []string{"lookup b0", "lookup c0", "lookup old"}},
	} {
		t.Run(name, func(t *testing.T) {
			j := stream.NewJob("j", stream.Config{})
			pairs := stream.AsOf("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "events", 0)), stream.ByRecordKey(stream.From(j, "rows", c.source)), func(row string) bool { return row == "" })
			stream.Map(pairs, streamtest.PairText).To("out", nil, nil)
			d := streamtest.DriverOf(t, j)
			require.NoError(t, stream.SendEvents(d, "rows", streamtest.Word("a", "a1", 900), streamtest.Word("b", "b1", 100), streamtest.Word("b", "b2", 200), streamtest.Word("b", "b0", 150), streamtest.Word("c", "", 300), streamtest.Word("c", "c0", 250)))
			require.NoError(t, stream.SendEvents(d, "events", streamtest.Word("a", "a", 2000), streamtest.Word("b", "b", 1000), streamtest.Word("c", "c", 2000), streamtest.Word("a", "old", 800)))
			require.NoError(t, d.EndInput())
			require.ElementsMatch(t, c.want, streamtest.ValuesOf[string](t, d, "out"))
			require.ElementsMatch(t, c.late, streamtest.MissedBy(d.Late()))
		})
	}
}

func TestAnEventIsLateIfItsRowWasDeletedMeanwhile(t *testing.T) {
	for _, grace := range []time.Duration{0, time.Second} {
		j := stream.NewJob("j", stream.Config{})
		rows := stream.ByRecordKey(stream.From(j, "rows", stream.Source[string]{Grace: grace}))
		pairs := stream.AsOf("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "events", 0)), rows, func(row string) bool { return row == "" })
		stream.Map(pairs, streamtest.PairText).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, stream.SendEvents(d, "rows", streamtest.Word("a", "a1", 100), streamtest.Word("a", "", 300)))
		require.NoError(t, stream.SendEvents(d, "events", streamtest.Word("a", "new", 400), streamtest.Word("a", "old", 200)))
		require.NoError(t, d.EndInput())
		require.Equal(t, []string{`["new",null]`}, streamtest.ValuesOf[string](t, d, "out"))
		require.Equal(t, []string{"lookup old"}, streamtest.MissedBy(d.Late()))
	}
}

func TestARecordWithoutATimestampHasTheTimeOfItsValue(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "numbers", stream.Source[int]{Time: func(e stream.Event[int]) (time.Time, error) { return streamtest.Second(e.Value), nil }}).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "numbers", Value: []byte("7"), Timestamp: time.UnixMilli(-1)}))
	require.Equal(t, []stream.Event[int]{{Value: 7, Time: streamtest.Second(7)}}, streamtest.ResultsOf[int](t, d, "out"))
}

func TestMaxClockSkewProtectsAgainstAFastClock(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		visits := stream.From(j, "visits", stream.Source[string]{MaxClockSkew: time.Minute})
		streamtest.WriteWindowCounts(stream.Count("count", stream.By(visits, streamtest.FirstLetter), window.Tumbling(time.Minute, 0)))
		s.Send("visits", 0, 115, "fast")
		s.Send("visits", 0, 1, "a")
		s.Send("visits", 0, 2, "b")
		s.StartJob(j)
		s.Expect("a 1")
		require.Equal(s, []string{"count fast"}, streamtest.MissedBy(s.Read("j.dead-letters", 0)))
	})
}

func TestASourceWithTimeNeedsNoGrace(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		for _, grace := range []time.Duration{time.Second, 0} {
			j := stream.NewJob("j", stream.Config{})
			stream.Fold("fold", stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{Time: streamtest.RecordTime, Grace: grace})), streamtest.Concatenate, nil).To("out", nil, nil)
			s.StartJob(j).AwaitReady().Stop()
			require.NotContains(s, s.Logged(), "has Source.Time but no")
		}
	})
}

// minuteSteps are ways to write "KEY COUNT" for each minute.
var minuteSteps = map[string]func(in stream.Keyed[string, string], options ...stream.StepOption){
	"count": func(in stream.Keyed[string, string], _ ...stream.StepOption) {
		streamtest.WriteWindowCounts(stream.Count("step", in, window.Tumbling(time.Minute, 0)))
	},
	"aggregate": func(in stream.Keyed[string, string], options ...stream.StepOption) {
		streamtest.WriteWindowCounts(stream.Aggregate("step", in, window.Tumbling(time.Minute, 0), func(n int64, _ stream.Event[string]) (int64, error) { return n + 1, nil }, options...))
	},
	"fold": func(in stream.Keyed[string, string], options ...stream.StepOption) {
		type key = stream.Key[string, int, string]
		stream.Fold("step", in, func(k *key, e stream.Event[string]) error {
			k.State++
			k.SetTimer("end", e.Time.Truncate(time.Minute).Add(time.Minute))
			return nil
		}, func(k *key, _ string) error {
			k.Emit(fmt.Sprint(k.Key, " ", k.State))
			k.Delete()
			return nil
		}, options...).To("out", nil, nil)
	},
}

// dropCommittedGrace removes the field grace from the commits of a stopped job.
func dropCommittedGrace(s *streamtest.Cluster, d stream.Description) {
	for _, group := range d.Groups() {
		committed, err := s.Kadm.FetchOffsets(s.Ctx, group)
		require.NoError(s, err)
		var offsets kadm.Offsets
		committed.Each(func(o kadm.OffsetResponse) {
			o.Metadata = regexp.MustCompile(`;grace=[0-9,]+`).ReplaceAllString(o.Metadata, "")
			offsets.Add(o.Offset)
		})
		require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, group, offsets))
	}
}

func TestChangingTheGracePeriodReopensNoWindow(t *testing.T) {
	tier.Long(t)
	for _, name := range []string{"count", "count upgraded", "aggregate", "aggregate upgraded", "aggregate upgraded stored", "fold", "fold unordered"} {
		t.Run(name, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				version := func(grace time.Duration) *stream.Job {
					var config stream.Config
					var options []stream.StepOption
					if strings.Contains(name, "stored") {
						config.StepOptions = func(string) []persistence.Option {
							return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
						}
					}
					if strings.Contains(name, "unordered") {
						options = append(options, stream.AnyOrder())
					}
					j := stream.NewJob("j", config)
					minuteSteps[strings.Fields(name)[0]](keyed(streamtest.WordsOf(j, "visits", grace)), options...)
					return j
				}
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					s.Send("visits", 0, 0, "a")
					s.Send("visits", 0, 5, "b")
					m := s.StartJob(version(2 * time.Minute))
					s.Expect("a 1")
					m.Stop()
					if strings.Contains(name, "upgraded") {
						dropCommittedGrace(s, m.Description())
					}
					s.StartJob(version(10 * time.Minute)).AwaitReady().Stop()

					m = s.StartJob(version(10 * time.Minute))
					s.Send("visits", 0, 0, "a") // its window has closed
					s.Send("visits", 0, 14, "c")
					s.Send("visits", 0, 5, "b") // only the new grace period admits it
					s.Send("visits", 0, 17, "d")
					s.Expect("a 1", "b 2")
					m.Stop()

					s.StartJob(version(time.Second))
					s.Send("visits", 0, 19, "e")
					s.Expect("a 1", "b 2", "c 1", "d 1")
					require.Len(s, s.Read("j.late", 0), 1)
				})
			})
		})
	}
}

func TestAnyOrderCanBeDroppedUnlessTimersDependOnIt(t *testing.T) {
	for _, kind := range []string{"aggregate", "fold"} {
		version := func(options ...stream.StepOption) *stream.Job {
			j := stream.NewJob("j", stream.Config{})
			minuteSteps[kind](stream.ByRecordKey(streamtest.WordsOf(j, "visits", time.Second)), options...)
			return j
		}
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 0, "a")
			s.Send("visits", 0, 5, "b")
			m := s.StartJob(version(stream.AnyOrder()))
			s.Expect("a 1")
			m.Stop()
			s.Send("visits", 0, 5, "b")
			s.Send("visits", 0, 9, "c")
			m = s.StartJob(version())
			if kind == "fold" {
				require.ErrorContains(s, m.Wait(), "keep AnyOrder")
				s.StartJob(version(stream.AnyOrder()))
			}
			s.Expect("a 1", "b 2")
		})
	}
}

func TestAJoinKeepsItsWaitingEventsWhenTheStepBehindItIsRemoved(t *testing.T) {
	version := func(removed ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{Removed: removed})
		pairs := stream.Join("pairs", stream.ByRecordKey(streamtest.WordsOf(j, "visits", 0)), stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), stream.Within{After: 5 * time.Minute})
		keys := stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left })
		if removed == nil {
			keys = stream.Fold("all", stream.ByRecordKey(keys), streamtest.Concatenate, nil)
		}
		keys.To("out", nil, nil)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		m := s.StartJob(version()).AwaitReady()
		s.Await("a waiting event", func() bool { return hasWaitingEvent(s, "j.pairs.state") })
		m.Stop()
		s.Send("clicks", 0, 1, "a")
		s.Send("clicks", 0, 9, "x")
		s.Send("visits", 0, 9, "y")
		s.StartJob(version("all"))
		s.Expect("a")
	})
}

func TestOnlyAFoldWithoutStateCanBeATableInAnyOrder(t *testing.T) {
	type words = stream.Stream[string]
	lookingUp := func(table func(stream.Keyed[string, string]) words) *stream.Job {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		rows := table(stream.By(streamtest.WordsOf(j, "visits", time.Hour), streamtest.FirstLetter))
		pairs := stream.AsOf("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), stream.ByRecordKey(rows), nil)
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Right }).To("out", nil, nil)
		return j
	}
	total := func(options ...stream.StepOption) func(stream.Keyed[string, string]) words {
		return func(in stream.Keyed[string, string]) words {
			return stream.Fold("rows", in, streamtest.Concatenate, nil, options...)
		}
	}
	copies := func(in stream.Keyed[string, string]) words {
		return stream.Fold("rows", in, func(k *stream.Key[string, struct{}, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return nil
		}, nil, stream.AnyOrder())
	}

	_, err := lookingUp(total(stream.AnyOrder())).Describe()
	require.ErrorContains(t, err, "remove AnyOrder")

	for want, j := range map[string]*stream.Job{"a1a2": lookingUp(total()), "a2": lookingUp(copies)} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 2, "a2")
			s.Send("visits", 0, 1, "a1")
			s.Send("clicks", 0, 3, "a")
			require.NoError(s, s.StartJob(j).Wait())
			s.Expect(want)
		})
	}
}

func TestAJoinPairsEventsByTheirOwnTimes(t *testing.T) {
	for _, throughFold := range []bool{false, true} {
		j := stream.NewJob("j", stream.Config{})
		orders := streamtest.WordsOf(j, "orders", 0)
		if throughFold {
			orders = stream.Fold("copy", stream.ByRecordKey(stream.Merge(orders)), streamtest.Concatenate, nil)
		}
		stream.Map(stream.LeftJoin("paid", stream.ByRecordKey(orders), stream.ByRecordKey(streamtest.WordsOf(j, "payments", 0)), stream.Within{After: time.Hour}), streamtest.PairText).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, stream.SendEvents(d, "orders", streamtest.Word("a", "fast", 5), streamtest.Word("b", "punctual", 0), streamtest.Word("x", "retried", -100)))
		require.NoError(t, stream.SendEvents(d, "payments", streamtest.Word("b", "prompt", 1), streamtest.Word("x", "other", 50), streamtest.Word("a", "slow", 10), streamtest.Word("y", "unpaired", -100), streamtest.Word("y", "old", -4000)))
		require.NoError(t, d.EndInput())
		require.ElementsMatch(t, []stream.Event[string]{streamtest.Word("b", `["punctual","prompt"]`, 1), streamtest.Word("a", `["fast","slow"]`, 10), streamtest.Word("x", `["retried","other"]`, 50)}, streamtest.ResultsOf[string](t, d, "out"))
		require.Equal(t, []string{"paid old"}, streamtest.MissedBy(d.Late()))
	}
}

func TestAnyOrderCanBeAddedWhileEventsWait(t *testing.T) {
	version := func(options ...stream.StepOption) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		stream.Fold("total", stream.By(streamtest.WordsOf(j, "visits", 0), streamtest.FirstLetter), streamtest.Concatenate, nil, options...).To("out", nil, nil)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		m := s.StartJob(version()).AwaitReady()
		s.Await("a waiting event", func() bool { return hasWaitingEvent(s, "j.total.state") })
		m.Stop()
		s.Send("visits", 0, 1, "a")
		s.StartJob(version(stream.AnyOrder()))
		s.Expect("a", "aa")
	})
}

// hasWaitingEvent reports whether a state topic with one partition has had an event that waits for its time.
func hasWaitingEvent(s *streamtest.Cluster, topic string) bool {
	return slices.ContainsFunc(s.Read(topic, 0), func(r *kgo.Record) bool {
		return strings.HasSuffix(streamtest.HeaderOf(r, format.FlowCodec), format.WaitingSuffix)
	})
}

func TestARowThatMissesEarlierEventsIsReported(t *testing.T) {
	for _, grace := range []time.Duration{0, 10 * time.Minute} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := stream.NewJob("j", stream.Config{Bounded: true})
			pairs := stream.AsOf("lookup", stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), stream.ByRecordKey(streamtest.WordsOf(j, "visits", grace)), nil)
			stream.Map(pairs, func(p stream.Pair[string, string]) bool { return p.Right != nil }).To("out", nil, nil)
			s.Send("visits", 0, 10, "b")
			s.Send("visits", 0, 0, "a")
			s.Send("clicks", 0, 5, "a")
			require.NoError(s, s.StartJob(j).Wait())
			s.Expect(fmt.Sprint(grace > 0))
			require.Equal(s, grace == 0, strings.Contains(s.Logged(), "raise the table's Source.Grace"))
		})
	}
}
