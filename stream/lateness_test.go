package stream_test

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
)

type keyFunc = func(stream.Stream[string]) stream.Keyed[string, string]

// directAndLinked runs a test for steps that read their source, and for steps that read a link.
func directAndLinked(t *testing.T, test func(t *testing.T, keyed keyFunc)) {
	t.Run("direct", func(t *testing.T) { test(t, stream.ByRecordKey[string]) })
	t.Run("linked", func(t *testing.T) {
		test(t, func(s stream.Stream[string]) stream.Keyed[string, string] { return stream.ByRecordKey(stream.Merge(s)) })
	})
}

func recordTime(e stream.Event[string]) (time.Time, error) { return e.Time, nil }

func headerOf(r *kgo.Record, name string) string { return string(format.LastHeader(r.Headers, name)) }

// missedBy returns "STEP VALUE" for each step that a record names.
func missedBy(records []*kgo.Record) (all []string) {
	for _, r := range records {
		names := headerOf(r, format.StreamConsumers) + "," + headerOf(r, format.StreamReaders)
		for name := range strings.SplitSeq(strings.Trim(names, ","), ",") {
			all = append(all, strings.Split(name, ".")[1]+" "+strings.Trim(string(r.Value), "\x01\""))
		}
	}
	return all
}

func TestWhichStepsTakeAnEventThatIsBehind(t *testing.T) {
	for name, c := range map[string]struct {
		source stream.Source[string]
		late   map[string]string // by step
	}{
		"default": {stream.Source[string]{}, map[string]string{"timers": "d", "hours": "d", "sums": "d"}},
		"Time":    {stream.Source[string]{Time: recordTime}, map[string]string{"timers": "d", "hours": "d", "sums": "d"}},
		"Wait":    {stream.Source[string]{Wait: time.Minute}, map[string]string{"hours": "d", "sums": "d"}},
		"Grace": {stream.Source[string]{Grace: time.Minute},
			map[string]string{"ordered": "cd", "unordered": "cd", "timers": "cd", "hours": "cd", "sums": "cd", "sessions": "cd"}},
	} {
		t.Run(name, func(t *testing.T) {
			directAndLinked(t, func(t *testing.T, keyed keyFunc) {
				j := stream.NewJob("j", stream.Config{})
				in, hours := keyed(stream.From(j, "words", c.source)), window.Tumbling(time.Hour, 0)
				stream.Fold("ordered", in, concatenate, nil).To("ordered", nil, nil)
				stream.Fold("unordered", in, concatenate, nil, stream.AnyOrder()).To("unordered", nil, nil)
				stream.Fold("timers", in, concatenate, func(*wordKey, string) error { return nil }).To("timers", nil, nil)
				stream.Count("hours", in, hours).To("hours", nil, nil)
				stream.Aggregate("sums", in, hours, func(n int64, _ stream.Event[string]) (int64, error) { return n + 1, nil }).To("sums", nil, nil)
				stream.Count("sessions", in, window.Sessions(time.Hour, 0)).To("sessions", nil, nil)
				d := driverOf(t, j)
				require.NoError(t, stream.SendEvents(d, "words", word("k", "a", 100), word("k", "b", 40), word("k", "c", 39), word("k", "d", -1)))
				require.NoError(t, d.EndInput())

				var want []string
				for step, values := range c.late {
					for _, value := range values {
						want = append(want, step+" "+string(value))
					}
				}
				require.ElementsMatch(t, want, missedBy(d.Late()))
				for _, step := range []string{"ordered", "unordered", "timers"} {
					require.Len(t, valuesOf[string](t, d, step), 4-len(c.late[step]), step)
				}
				for _, step := range []string{"hours", "sums", "sessions"} {
					results := valuesOf[wordCount](t, d, step)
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
	stream.Fold("total", stream.ByRecordKey(wordsOf(j, "words", 0)), func(k *wordKey, e stream.Event[string]) error {
		require.Equal(t, []time.Time{second(100), second(times[len(k.State)])}, []time.Time{k.Time(), e.Time})
		return concatenate(k, e)
	}, nil).To("out", nil, nil)
	d := driverOf(t, j)
	for i, at := range times {
		require.NoError(t, stream.SendEvents(d, "words", word("k", "x", at)))
		require.Equal(t, []string{strings.Repeat("x", i+1)}, valuesOf[string](t, d, "out"))
	}
}

func TestTheResultOfAnOldEventEntersNoOtherWindow(t *testing.T) {
	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		j := stream.NewJob("j", stream.Config{})
		totals := stream.ByRecordKey(stream.Fold("total", keyed(wordsOf(j, "words", 0)), concatenate, nil))
		stream.Count("hours", stream.ByRecordKey(stream.Fold("again", totals, concatenate, nil)), window.Tumbling(time.Hour, 0)).To("out", nil, nil)
		d := driverOf(t, j)
		require.NoError(t, errors.Join(stream.SendEvents(d, "words", word("k", "a", 100), word("k", "b", 0), word("k", "c", -1)), d.EndInput()))
		require.Equal(t, []wordCount{{Key: "k", Start: second(0), End: second(3600), Value: 2}}, valuesOf[wordCount](t, d, "out"))
		require.Equal(t, []string{"hours bbc"}, missedBy(d.Late())) // "a" was still waiting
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
			pairs := stream.AsOf("lookup", stream.ByRecordKey(wordsOf(j, "events", 0)), stream.ByRecordKey(stream.From(j, "rows", c.source)), func(row string) bool { return row == "" })
			stream.Map(pairs, pairText).To("out", nil, nil)
			d := driverOf(t, j)
			require.NoError(t, stream.SendEvents(d, "rows", word("a", "a1", 900), word("b", "b1", 100), word("b", "b2", 200), word("b", "b0", 150), word("c", "", 300), word("c", "c0", 250)))
			require.NoError(t, stream.SendEvents(d, "events", word("a", "a", 2000), word("b", "b", 1000), word("c", "c", 2000), word("a", "old", 800)))
			require.NoError(t, d.EndInput())
			require.ElementsMatch(t, c.want, valuesOf[string](t, d, "out"))
			require.ElementsMatch(t, c.late, missedBy(d.Late()))
		})
	}
}

func TestAnEventIsLateIfItsRowWasDeletedMeanwhile(t *testing.T) {
	for _, grace := range []time.Duration{0, time.Second} {
		j := stream.NewJob("j", stream.Config{})
		rows := stream.ByRecordKey(stream.From(j, "rows", stream.Source[string]{Grace: grace}))
		pairs := stream.AsOf("lookup", stream.ByRecordKey(wordsOf(j, "events", 0)), rows, func(row string) bool { return row == "" })
		stream.Map(pairs, pairText).To("out", nil, nil)
		d := driverOf(t, j)
		require.NoError(t, stream.SendEvents(d, "rows", word("a", "a1", 100), word("a", "", 300)))
		require.NoError(t, stream.SendEvents(d, "events", word("a", "new", 400), word("a", "old", 200)))
		require.NoError(t, d.EndInput())
		require.Equal(t, []string{`["new",null]`}, valuesOf[string](t, d, "out"))
		require.Equal(t, []string{"lookup old"}, missedBy(d.Late()))
	}
}

func TestARecordWithoutATimestampHasTheTimeOfItsValue(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "numbers", stream.Source[int]{Time: func(e stream.Event[int]) (time.Time, error) { return second(e.Value), nil }}).To("out", nil, nil)
	d := driverOf(t, j)
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "numbers", Value: []byte("7"), Timestamp: time.UnixMilli(-1)}))
	require.Equal(t, []stream.Event[int]{{Value: 7, Time: second(7)}}, resultsOf[int](t, d, "out"))
}

// writeWindowCounts writes "KEY COUNT" to the topic "out".
func writeWindowCounts(counts stream.Stream[wordCount]) {
	stream.Map(counts, func(w wordCount) string { return fmt.Sprint(w.Key, " ", w.Value) }).To("out", nil, nil)
}

func TestMaxClockSkewProtectsAgainstAFastClock(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		visits := stream.From(j, "visits", stream.Source[string]{MaxClockSkew: time.Minute})
		writeWindowCounts(stream.Count("count", stream.By(visits, firstLetter), window.Tumbling(time.Minute, 0)))
		s.send("visits", 0, 115, "fast")
		s.send("visits", 0, 1, "a")
		s.send("visits", 0, 2, "b")
		s.start(j)
		s.expect("a 1")
		require.Equal(s, []string{"count fast"}, missedBy(s.Read("j.dead-letters", 0)))
	})
}

func TestASourceWithTimeNeedsNoGrace(t *testing.T) {
	atSite(t, 1, func(s *site) {
		for _, grace := range []time.Duration{time.Second, 0} {
			j := stream.NewJob("j", stream.Config{})
			stream.Fold("fold", stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{Time: recordTime, Grace: grace})), concatenate, nil).To("out", nil, nil)
			s.start(j).ready().stop()
			require.NotContains(s, s.logged(), "has Source.Time but no")
		}
	})
}

// minuteSteps are ways to write "KEY COUNT" for each minute.
var minuteSteps = map[string]func(in stream.Keyed[string, string], options ...stream.StepOption){
	"count": func(in stream.Keyed[string, string], _ ...stream.StepOption) {
		writeWindowCounts(stream.Count("step", in, window.Tumbling(time.Minute, 0)))
	},
	"aggregate": func(in stream.Keyed[string, string], options ...stream.StepOption) {
		writeWindowCounts(stream.Aggregate("step", in, window.Tumbling(time.Minute, 0), func(n int64, _ stream.Event[string]) (int64, error) { return n + 1, nil }, options...))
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

// dropCommittedGrace leaves the commits of a stopped job as release 0.4 writes them.
func (s *site) dropCommittedGrace(d stream.Description) {
	for _, group := range d.Groups() {
		committed, err := s.admin.FetchOffsets(s.Ctx, group)
		require.NoError(s, err)
		var offsets kadm.Offsets
		committed.Each(func(o kadm.OffsetResponse) {
			o.Metadata = regexp.MustCompile(`;grace=[0-9,]+`).ReplaceAllString(o.Metadata, "")
			offsets.Add(o.Offset)
		})
		require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, group, offsets))
	}
}

func TestChangingTheGracePeriodReopensNoWindow(t *testing.T) {
	tier.Long(t)
	for _, name := range []string{"count", "count upgraded", "aggregate", "aggregate upgraded", "aggregate upgraded stored", "fold", "fold unordered"} {
		t.Run(name, func(t *testing.T) {
			directAndLinked(t, func(t *testing.T, keyed keyFunc) {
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
					minuteSteps[strings.Fields(name)[0]](keyed(wordsOf(j, "visits", grace)), options...)
					return j
				}
				atSite(t, 1, func(s *site) {
					s.send("visits", 0, 0, "a")
					s.send("visits", 0, 5, "b")
					m := s.start(version(2 * time.Minute))
					s.expect("a 1")
					m.stop()
					if strings.Contains(name, "upgraded") {
						s.dropCommittedGrace(m.Description())
					}
					s.start(version(10 * time.Minute)).ready().stop()

					m = s.start(version(10 * time.Minute))
					s.send("visits", 0, 0, "a") // its window has closed
					s.send("visits", 0, 14, "c")
					s.send("visits", 0, 5, "b") // only the new grace period admits it
					s.send("visits", 0, 17, "d")
					s.expect("a 1", "b 2")
					m.stop()

					s.start(version(time.Second))
					s.send("visits", 0, 19, "e")
					s.expect("a 1", "b 2", "c 1", "d 1")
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
			minuteSteps[kind](stream.ByRecordKey(wordsOf(j, "visits", time.Second)), options...)
			return j
		}
		atSite(t, 1, func(s *site) {
			s.send("visits", 0, 0, "a")
			s.send("visits", 0, 5, "b")
			m := s.start(version(stream.AnyOrder()))
			s.expect("a 1")
			m.stop()
			s.send("visits", 0, 5, "b")
			s.send("visits", 0, 9, "c")
			m = s.start(version())
			if kind == "fold" {
				require.ErrorContains(s, m.wait(), "keep AnyOrder")
				s.start(version(stream.AnyOrder()))
			}
			s.expect("a 1", "b 2")
		})
	}
}

func TestAJoinKeepsItsWaitingEventsWhenTheStepBehindItIsRemoved(t *testing.T) {
	version := func(removed ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{Removed: removed})
		pairs := stream.Join("pairs", stream.ByRecordKey(wordsOf(j, "visits", 0)), stream.ByRecordKey(wordsOf(j, "clicks", 0)), stream.Within{After: 5 * time.Minute})
		keys := stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left })
		if removed == nil {
			keys = stream.Fold("all", stream.ByRecordKey(keys), concatenate, nil)
		}
		keys.To("out", nil, nil)
		return j
	}
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		m := s.start(version()).ready()
		s.await("a waiting event", func() bool { return s.hasWaitingEvent("j.pairs.state") })
		m.stop()
		s.send("clicks", 0, 1, "a")
		s.send("clicks", 0, 9, "x")
		s.send("visits", 0, 9, "y")
		s.start(version("all"))
		s.expect("a")
	})
}

func TestARunningTotalInAnyOrderIsReportedAsATable(t *testing.T) {
	for _, options := range [][]stream.StepOption{{stream.AnyOrder()}, nil} {
		atSite(t, 1, func(s *site) {
			j := stream.NewJob("j", stream.Config{Bounded: true})
			totals := stream.Fold("totals", stream.By(wordsOf(j, "visits", time.Hour), firstLetter), concatenate, nil, options...)
			pairs := stream.AsOf("lookup", stream.ByRecordKey(wordsOf(j, "clicks", 0)), stream.ByRecordKey(totals), nil)
			stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Right }).To("out", nil, nil)
			s.send("visits", 0, 2, "a2")
			s.send("visits", 0, 1, "a1")
			s.send("clicks", 0, 3, "a")
			require.NoError(s, s.start(j).wait())
			require.Equal(s, options != nil, strings.Contains(s.logged(), "remove AnyOrder"))
			if options == nil {
				s.expect("a1a2")
			}
		})
	}
}

func TestAJoinPairsEventsByTheirOwnTimes(t *testing.T) {
	for _, throughFold := range []bool{false, true} {
		j := stream.NewJob("j", stream.Config{})
		orders := wordsOf(j, "orders", 0)
		if throughFold {
			orders = stream.Fold("copy", stream.ByRecordKey(stream.Merge(orders)), concatenate, nil)
		}
		stream.Map(stream.LeftJoin("paid", stream.ByRecordKey(orders), stream.ByRecordKey(wordsOf(j, "payments", 0)), stream.Within{After: time.Hour}), pairText).To("out", nil, nil)
		d := driverOf(t, j)
		require.NoError(t, stream.SendEvents(d, "orders", word("a", "fast", 5), word("b", "punctual", 0), word("x", "retried", -100)))
		require.NoError(t, stream.SendEvents(d, "payments", word("b", "prompt", 1), word("x", "other", 50), word("a", "slow", 10), word("y", "unpaired", -100), word("y", "old", -4000)))
		require.NoError(t, d.EndInput())
		require.ElementsMatch(t, []stream.Event[string]{word("b", `["punctual","prompt"]`, 1), word("a", `["fast","slow"]`, 10), word("x", `["retried","other"]`, 50)}, resultsOf[string](t, d, "out"))
		require.Equal(t, []string{"paid old"}, missedBy(d.Late()))
	}
}

func TestAnyOrderCanBeAddedWhileEventsWait(t *testing.T) {
	version := func(options ...stream.StepOption) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		stream.Fold("total", stream.By(wordsOf(j, "visits", 0), firstLetter), concatenate, nil, options...).To("out", nil, nil)
		return j
	}
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a")
		m := s.start(version()).ready()
		s.await("a waiting event", func() bool { return s.hasWaitingEvent("j.total.state") })
		m.stop()
		s.send("visits", 0, 1, "a")
		s.start(version(stream.AnyOrder()))
		s.expect("a", "aa")
	})
}

// hasWaitingEvent reports whether a state topic with one partition has had an event that waits for its time.
func (s *site) hasWaitingEvent(topic string) bool {
	return slices.ContainsFunc(s.Read(topic, 0), func(r *kgo.Record) bool {
		return strings.HasSuffix(headerOf(r, format.FlowCodec), format.WaitingSuffix)
	})
}

func TestARowThatMissesEarlierEventsIsReported(t *testing.T) {
	for _, grace := range []time.Duration{0, 10 * time.Minute} {
		atSite(t, 1, func(s *site) {
			j := stream.NewJob("j", stream.Config{Bounded: true})
			pairs := stream.AsOf("lookup", stream.ByRecordKey(wordsOf(j, "clicks", 0)), stream.ByRecordKey(wordsOf(j, "visits", grace)), nil)
			stream.Map(pairs, func(p stream.Pair[string, string]) bool { return p.Right != nil }).To("out", nil, nil)
			s.send("visits", 0, 10, "b")
			s.send("visits", 0, 0, "a")
			s.send("clicks", 0, 5, "a")
			require.NoError(s, s.start(j).wait())
			s.expect(fmt.Sprint(grace > 0))
			require.Equal(s, grace == 0, strings.Contains(s.logged(), "raise the table's Source.Grace"))
		})
	}
}
