package eventtime

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests are about when results come. For the scripts, see delayedevents_test.go.

var waitAndIdle = stream.Source[string]{Wait: streamtest.DefaultWait, IdleTimeout: 10 * time.Minute}

// scriptRecords returns records for partition 0 whose times count from epoch.
func scriptRecords(t testing.TB, epoch time.Time, topic, script string) (records []*kgo.Record) {
	for _, e := range streamtest.ScriptEvents(t, script) {
		records = append(records, &kgo.Record{Topic: topic, Key: e.Key, Value: fmt.Appendf(nil, "%q", e.Value), Timestamp: epoch.Add(e.Time.Sub(streamtest.Second(0)))})
	}
	return records
}

// visit writes a script to partition 0 of the topic "visits".
func visit(s *streamtest.Cluster, script string) {
	s.Helper()
	s.ProduceAll(scriptRecords(s, s.Epoch, "visits", script)...)
}

// expectWithin is expect with a limit in virtual time.
func expectWithin(s *streamtest.Cluster, limit time.Duration, want ...string) {
	s.Helper()
	began := time.Now()
	s.Expect(want...)
	require.Less(s, time.Since(began), limit)
}

func visitsByMinute(source stream.Source[string], keyed streamtest.KeyFunc) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	writeSpans(stream.Count("count", keyed(stream.From(j, "visits", source)), streamtest.ByMinute))
	return j
}

func TestTheTestDriverEndsOnlyTheDefaultWaitWithEachCall(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		d := streamtest.DriverOf(t, visitsByMinute(streamtest.NoSettings, keyed))
		streamtest.SendScript(t, d, "visits", "a1 a60")
		require.Equal(t, []string{"a 0-60 1"}, streamtest.ValuesOf[string](t, d, "out"))

		d = streamtest.DriverOf(t, visitsByMinute(streamtest.ShortWait, keyed))
		streamtest.SendScript(t, d, "visits", "a1 a64")
		require.Empty(t, streamtest.ValuesOf[string](t, d, "out"))
		streamtest.SendScript(t, d, "visits", "a2 a65")
		require.Equal(t, []string{"a 0-60 2"}, streamtest.ValuesOf[string](t, d, "out"))
	})
}

func TestSettleIncludesTheDefaultWait(t *testing.T) {
	tier.Long(t)
	for name, source := range map[string]stream.Source[string]{"default": streamtest.NoSettings, "Wait": streamtest.ShortWait, "IdleTimeout": waitAndIdle} {
		for kind, addStep := range minuteSteps {
			t.Run(name+"/"+kind, func(t *testing.T) {
				streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
					j := stream.NewJob("j", stream.Config{})
					addStep(keyed(stream.From(j, "visits", source)))
					persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
						c.CreateTopic("visits")
						c.CreateTopic("out")
						c.Produce(scriptRecords(t, time.Now().Add(-time.Hour), "visits", "a1 b70 c121")...)
						c.Settle(c.Start(j.Run))
						require.Len(t, c.Read("out"), map[string]int{"default": 2, "Wait": 1, "IdleTimeout": 1}[name])
					})
				})
			})
		}
	}
}

func TestTheDefaultWaitEndsOnTheWallClock(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.StartJob(visitsByMinute(streamtest.NoSettings, keyed)).AwaitReady()
			visit(s, "a1 a60")
			time.Sleep(streamtest.DefaultWait - time.Second) // the next event arrives just before the wait ends
			visit(s, "a59")
			expectWithin(s, 4*time.Second, "a 0-60 2")
		})
	})
}

func TestATakeoverNeitherForgetsNorRepeatsTheDefaultWait(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := visitsByMinute(streamtest.NoSettings, keyed)
			m := s.StartJob(j).AwaitReady()
			visit(s, "a1 a60")
			time.Sleep(2 * time.Second) // the wait begins, but does not end
			m.Stop()
			require.Empty(s, s.Outputs())

			m = s.StartJob(j).AwaitReady()
			expectWithin(s, streamtest.DefaultWait+3*time.Second, "a 0-60 1")
			m.Stop()

			visit(s, "a59 a130")
			s.StartJob(j)
			s.Expect("a 0-60 1", "a 60-120 1")
			require.Equal(s, []string{"count a59"}, streamtest.MissedBy(s.Read("j.late", 0)))
		})
	})
}

func TestExpiredOffsetsDoNotRepeatTheDefaultWait(t *testing.T) {
	tier.Long(t)
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			visit(s, "a1 a60")
			m := s.StartJob(visitsByMinute(streamtest.ShortWait, keyed)).AwaitReady() // the snapshots record this wait
			time.Sleep(time.Second)                                                   // the events are committed
			m.Stop()

			m = s.StartJob(visitsByMinute(streamtest.NoSettings, keyed))
			s.Expect("a 0-60 1")
			m.Stop()
			s.ExpireOffsets(m.Description().Groups()...)

			visit(s, "a59 a130")
			s.StartJob(visitsByMinute(streamtest.NoSettings, keyed))
			s.Expect("a 0-60 1", "a 60-120 1")
			require.Equal(s, []string{"count a59"}, streamtest.MissedBy(s.Read("j.late", 0)))
		})
	})
}

func TestTheDefaultWaitGoesOnWhileRecordsAreUnread(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.StartJob(visitsByMinute(streamtest.NoSettings, keyed)).AwaitReady()
			visit(s, "a1 a60")
			time.Sleep(time.Second) // the events are processed, and the wait begins

			repaired := time.Now().Add(2 * streamtest.DefaultWait)
			s.Fake.ControlKey(kmsg.Fetch.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
				if time.Now().Before(repaired) {
					s.Fake.SleepControl(func() { time.Sleep(time.Until(repaired)) }) // holds back the fetch
				}
				return nil, nil, false
			})
			time.Sleep(3 * time.Second) // the pending fetch returns
			visit(s, "a59")
			time.Sleep(time.Until(repaired)) // the wait would end meanwhile, if a59 were not unread
			s.Expect("a 0-60 2")
		})
	})
}

func TestTheDefaultWaitGoesOnWhileAnEventIsProcessed(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		slowly := func(visits stream.Stream[string]) stream.Keyed[string, string] {
			return keyed(visits.Filter(func(visit string) bool {
				if visit == "b59" {
					time.Sleep(2 * streamtest.DefaultWait) // the call outlasts the wait
				}
				return true
			}))
		}
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			visit(s, "a1 a60 b59")
			s.StartJob(visitsByMinute(streamtest.NoSettings, slowly))
			s.Expect("a 0-60 1", "b 0-60 1")
		})
	})
}

func TestAQuietPartitionIsWaitedForBeyondTheDefaultWait(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		s.Send("visits", 1, 0, "a")
		s.Send("visits", 0, 9, "z")
		s.StartJob(streamtest.VisitJob(stream.Config{}, "minutes")).AwaitReady()
		time.Sleep(4 * streamtest.DefaultWait) // gives the window time to close wrongly
		require.Empty(s, s.Outputs())

		s.Send("visits", 1, 0, "a")
		s.Send("visits", 1, 1, "z")
		s.Expect("minutes a 2")
	})
}

func TestAFoldOfOneSourceDoesNotShareTheWaitOfAWindow(t *testing.T) {
	tier.Long(t)
	type words = stream.Stream[string]
	total := func(in stream.Keyed[string, string], options ...stream.StepOption) words {
		totals := stream.Fold("total", in, streamtest.Concatenate, nil, options...)
		totals.To("out", nil, nil)
		return totals
	}

	// Each function returns the input of the window.
	for name, define := range map[string]func(visits words) words{
		"beside": func(visits words) words {
			total(stream.ByRecordKey(visits))
			return visits
		},
		"beside, with a link": func(visits words) words {
			total(stream.By(visits, streamtest.FirstLetter), stream.AnyOrder())
			return visits
		},
		"before":              func(visits words) words { return total(stream.ByRecordKey(visits)) },
		"before, with a link": func(visits words) words { return total(stream.By(visits, streamtest.FirstLetter), stream.AnyOrder()) },
		"before, CoPartitioned": func(visits words) words {
			return total(stream.CoPartitioned(stream.By(visits, streamtest.FirstLetter), nil))
		},
	} {
		t.Run(name, func(t *testing.T) {
			j := stream.NewJob("j", stream.Config{})
			writeSpans(stream.Count("count", stream.By(define(streamtest.WordsOf(j, "visits", 0)), streamtest.FirstLetter), streamtest.ByMinute))
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.StartJob(j).AwaitReady()
				visit(s, "a61 a59")
				expectWithin(s, 2*time.Second, "a61", "a61a59")
				s.Expect("a61", "a61a59", "a 0-60 1")
			})
		})
	}
}

func TestALinkToAFoldInTimeOrderDoesNotWaitBesideOneToAWindow(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	visits := stream.By(streamtest.WordsOf(j, "visits", 0), streamtest.FirstLetter)
	stream.Fold("total", visits, streamtest.Concatenate, nil).To("out", nil, nil)
	writeSpans(stream.Count("count", visits, streamtest.ByMinute))
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(j).AwaitReady()
		visit(s, "a1 a2")
		expectWithin(s, 2*time.Second, "a1")
	})
}

func TestACoPartitionedFoldOfOneSourceHoldsNoEvent(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.Fold("total", stream.CoPartitioned(stream.By(streamtest.WordsOf(j, "visits", 0), streamtest.FirstLetter), nil), streamtest.Concatenate, nil).To("out", nil, nil)

	d := streamtest.DriverOf(t, j)
	streamtest.SendScript(t, d, "visits", "a1 a2 a2")
	require.Equal(t, []string{"a1", "a1a2", "a1a2a2"}, streamtest.ValuesOf[string](t, d, "out"))
}

func TestAWindowDoesNotWaitForTheRangeOfAnInnerJoin(t *testing.T) {
	for _, source := range []stream.Source[string]{streamtest.NoSettings, streamtest.ShortWait, {Grace: 5 * time.Second}} {
		j := stream.NewJob("j", stream.Config{})
		pairs := joinWords(j, "inner", source, stream.Within{Before: time.Hour, After: 24 * time.Hour})
		writeSpans(stream.Count("count", stream.ByRecordKey(pairs), streamtest.ByMinute))

		d := streamtest.DriverOf(t, j)
		streamtest.SendScript(t, d, "visits", "a1 y66")
		streamtest.SendScript(t, d, "clicks", "a2 z66")
		require.Equal(t, []string{"a 0-60 1"}, streamtest.ValuesOf[string](t, d, "out"))
	}
}

func TestATimestampInTheFutureClosesNoWindow(t *testing.T) {
	settings := map[string]stream.Source[string]{"default": streamtest.NoSettings, "Wait": streamtest.ShortWait, "Grace": {Grace: time.Second}}
	for name, source := range settings {
		t.Run(name, func(t *testing.T) {
			if name != "default" {
				tier.Long(t)
			}
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					visit(s, "a1 f7000 a2 a70") // the wall clock is at 3600
					m := s.StartJob(visitsByMinute(source, keyed))
					s.Expect("a 0-60 2")
					m.Stop()

					time.Sleep(2 * time.Hour) // the wall clock passes the timestamp of f7000
					visit(s, "a71 z7100")
					s.StartJob(visitsByMinute(source, keyed))
					s.Expect("a 0-60 2", "a 60-120 2", "f 3360-3420 1")
					require.Empty(s, s.Read("j.late", 0))
				})
			})
		})
	}
}

// visitAhead writes a visit of the key "k" from a clock that is fast by the given duration.
func visitAhead(s *streamtest.Cluster, value string, lead time.Duration) {
	s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte(`"` + value + `"`), Timestamp: time.Now().Add(lead)})
}

// concatenations emits the values of each record key so far.
func concatenations(timer func(*stream.Key[string, string, string], string) error) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	stream.Fold("fold", stream.ByRecordKey(stream.From(j, "visits", streamtest.NoSettings)), func(k *stream.Key[string, string, string], e stream.Event[string]) error {
		k.State += e.Value
		k.Emit(k.State)
		return nil
	}, timer).To("out", nil, nil)
	return j
}

func TestAFoldInLogOrderTakesAnEventFromTheFutureImmediately(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		visitAhead(s, "a", 0)
		visitAhead(s, "b", 30*time.Minute)
		visitAhead(s, "c", 0)
		visitAhead(s, "d", 30*time.Minute)
		s.StartJob(concatenations(nil))
		s.Expect("a", "ab", "abc", "abcd")
	})
}

func TestTheDefaultWaitEndsForAnEventFromASlightlyFastClock(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(concatenations(func(*stream.Key[string, string, string], string) error { return nil })).AwaitReady()
		visitAhead(s, "c", 30*time.Minute)
		visitAhead(s, "b", 20*time.Second)
		visitAhead(s, "a", 0)
		s.Expect("a", "ab")
	})
}

func TestChangingBetweenWaitGraceAndTheDefaultReopensNoWindow(t *testing.T) {
	tier.Long(t)
	settings := map[string]stream.Source[string]{"default": streamtest.NoSettings, "Wait": {Wait: 20 * time.Second}, "Grace": {Grace: 10 * time.Second}}
	// The first setting determines the stored layout. Together, the series have each change.
	for _, series := range []string{"default Wait Grace default", "Grace Wait default Grace"} {
		t.Run(series, func(t *testing.T) {
			streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					var want, late []string
					visit(s, "a0")
					for i, name := range strings.Fields(series) {
						source, start := settings[name], 60*i
						j := stream.NewJob("j", stream.Config{})
						in := keyed(stream.From(j, "visits", source))
						writeSpans(stream.Count("count", in, streamtest.ByMinute))
						writeSpans(stream.Aggregate("aggregate", in, streamtest.ByMinute, streamtest.CountWord))

						if i > 0 {
							closed := fmt.Sprint("a", start-1)
							visit(s, closed)
							late = append(late, "count "+closed, "aggregate "+closed)
						}
						justEnough := start + 61 + int((source.Wait + source.Grace).Seconds())
						visit(s, fmt.Sprintf("a%d a%d a%d", start+59, start+57, justEnough))

						m := s.StartJob(j)
						result := fmt.Sprintf("a %d-%d 3", start, start+60)
						want = append(want, result, result)
						s.Expect(want...)
						m.Stop()
					}
					require.ElementsMatch(s, late, streamtest.MissedBy(s.Read("j.late", 0)))
				})
			})
		})
	}
}

// The first version refuses a52, which the second would take at 56. The first version stops at a61. If it had committed the
// fold of a58 or the end of the window by then, but not the refusal, a52 would follow those.
func TestAnEventThatOnlyTheNextVersionAcceptsDoesNotFollowLaterCalls(t *testing.T) {
	tier.Long(t)
	failsForA52 := func(e stream.Event[string]) (time.Time, error) {
		if e.Value == "a52" {
			return time.Time{}, errors.New("a bad time")
		}
		return streamtest.RecordTime(e)
	}
	refusals := map[string]stream.Source[string]{
		"late":         {Time: streamtest.RecordTime, Grace: 5 * time.Second},
		"dead-letters": {Time: failsForA52, Wait: 5 * time.Second},
	}
	results := map[string][]string{"fold": {"a58", "a61"}, "window": {"a 0-60 1", "a 60-120 1"}}

	newJob := func(step string, source stream.Source[string], check func(value string) error) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		in := stream.ByRecordKey(stream.From(j, "visits", source))
		if step == "window" {
			writeSpans(stream.Aggregate(step, in, streamtest.ByMinute, func(n int64, e stream.Event[string]) (int64, error) { return n + 1, check(e.Value) }))
			return j
		}
		stream.Fold(step, in, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return check(e.Value)
		}, nil).To("out", nil, nil)
		return j
	}

	for topic, refusing := range refusals {
		for step, want := range results {
			t.Run(topic+" "+step, func(t *testing.T) {
				streamtest.Run(t, 1, func(s *streamtest.Cluster) {
					visit(s, "a58 a61 a52 y200")
					var isRetrying atomic.Bool
					first := s.StartJob(newJob(step, refusing, func(value string) error {
						if value == "a61" {
							isRetrying.Store(true)
							return persistence.ErrTransient
						}
						return nil
					}))
					s.Await("the call of a61", isRetrying.Load)
					first.Stop()

					s.StartJob(newJob(step, stream.Source[string]{Time: streamtest.RecordTime, Wait: 5 * time.Second}, func(string) error { return nil }))
					s.Await("the result of a61", func() bool { return slices.Contains(s.Outputs(), want[1]) })
					require.Equal(t, want, s.Outputs())
					require.Len(t, s.Read("j."+topic, 0), 1)
				})
			})
		}
	}
}

func TestAnEventThatAnOlderReleaseHasShiftedCountsAtItsOwnTime(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	joinWords(j, "inner", streamtest.NoSettings, stream.Within{After: time.Minute}).To("out", nil, nil)
	d := streamtest.DriverOf(t, j)

	// The visit was at 10, and got its partition's time.
	visit := streamtest.SendToLink(t, d, scriptRecords(t, streamtest.Second(0), "visits", "a30")[0])
	visit.Headers = append(visit.Headers, kgo.RecordHeader{Key: format.StreamShift, Value: []byte("20000")})

	streamtest.SendScript(t, d, "clicks", "a11 a71")
	require.Equal(t, []stream.Event[string]{streamtest.Word("a", "a30+a11", 11)}, streamtest.ResultsOf[string](t, d, "out"))
}

func TestLongWaitsAreLoggedAtTheStart(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	visits, clicks := stream.ByRecordKey(streamtest.WordsOf(j, "visits", 0)), stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0))
	long := stream.Within{Before: 2 * time.Hour, After: time.Hour}
	stream.Join("inner", visits, clicks, long).To("out", nil, nil)
	stream.OuterJoin("outer", visits, clicks, long).To("out", nil, nil)
	stream.LeftJoin("brief", visits, clicks, stream.Within{After: time.Second}).To("out", nil, nil)
	pairs := stream.LeftJoin("left", visits, clicks, long)
	sessions := stream.Count("sessions", stream.ByRecordKey(pairs), window.Sessions(30*time.Minute, 0))
	writeSpans(stream.Count("count", stream.ByRecordKey(sessions), streamtest.ByMinute))

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(j).AwaitReady()
		require.Contains(s, s.Logged(), "step=outer wait=2h0m0s")
		require.Contains(s, s.Logged(), "step=left wait=1h0m0s later_steps=[sessions]")
		require.Contains(s, s.Logged(), "step=sessions wait=30m0s later_steps=[count]")
		require.NotRegexp(s, "step=(inner|brief|count) wait=", s.Logged())
	})
}

func TestWindowsCloseOnABusyPartitionWhoseTimeStands(t *testing.T) {
	tier.Long(t)
	for last, source := range map[string]stream.Source[string]{"a60": streamtest.NoSettings, "a120": waitAndIdle} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := stream.NewJob("j", stream.Config{})
			const interval = 100 * time.Millisecond
			slowly := stream.From(j, "visits", source).Filter(func(string) bool {
				time.Sleep(interval) // processing is only as fast as the events arrive
				return true
			})
			writeSpans(stream.Count("count", stream.By(slowly, streamtest.FirstLetter), streamtest.ByMinute))
			s.StartJob(j).AwaitReady()

			// The source stays a few events behind the end of its log, and all of those have the same time.
			visit(s, "a1"+strings.Repeat(" "+last, 5))
			for range 2 * streamtest.DefaultWait / interval {
				visit(s, last)
				time.Sleep(interval) // one event arrives for each that is processed
			}
			require.Equal(s, []string{"a 0-60 1"}, s.Outputs())
		})
	}
}

func TestTheDefaultWaitKeepsTheOrderOfATotalThatIsATable(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	totals := stream.Fold("total", stream.ByRecordKey(stream.From(j, "visits", streamtest.NoSettings)), streamtest.Concatenate, nil, stream.AnyOrder())
	pairs := stream.AsOf("lookup", stream.ByRecordKey(stream.From(j, "clicks", streamtest.NoSettings)), stream.ByRecordKey(totals), nil)
	stream.Map(pairs, streamtest.PairText).To("out", nil, nil)

	d := streamtest.DriverOf(t, j)
	streamtest.SendScript(t, d, "visits", "a10 a9")
	streamtest.SendScript(t, d, "clicks", "a20")
	require.NoError(t, d.EndInput())
	require.Equal(t, []string{`["a20","a10a9"]`}, streamtest.ValuesOf[string](t, d, "out"))
}

func TestAFastClockInABacklogMakesNoEventLate(t *testing.T) {
	tier.Long(t)
	source := stream.Source[string]{Wait: time.Minute, IdleTimeout: time.Minute}
	for _, script := range []string{"a1 f400 a20 f420 a50 f450 a70", "f400 f420 a1 a20 f450 a50 a70"} {
		streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				visit(s, script)
				s.StartJob(visitsByMinute(source, keyed)).AwaitReady()

				// A jump at the end of the log does not wait for the idle timeout.
				visit(s, "z900")
				expectWithin(s, 5*time.Second, "a 0-60 3", "a 60-120 1", "f 360-420 1", "f 420-480 2")
			})
		})
	}
}

func TestAJumpAtTheEndOfALogSurvivesATakeover(t *testing.T) {
	streamtest.DirectAndLinked(t, func(t *testing.T, keyed streamtest.KeyFunc) {
		j := visitsByMinute(waitAndIdle, keyed)
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.CreateTopic("visits")
			c.CreateTopic("out")
			m := c.Start(j.Run)
			c.Settle(m)

			c.Produce(scriptRecords(t, time.Now().Add(-time.Hour), "visits", "a1 z900")...)
			time.Sleep(20 * time.Millisecond) // the records are processed, but the jump has not been checked
			require.NoError(t, m.Stop())
			require.Empty(t, c.Read("out"))

			c.Settle(c.Start(j.Run))
			require.Len(t, c.Read("out"), 1)
		})
	})
}

// slowWordsJob writes the last word of each key and minute. The word "slow" takes the given time, and so keeps later offsets from committing.
func slowWordsJob(source stream.Source[string], slowness time.Duration) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	writeWords(stream.Aggregate("words", stream.ByRecordKey(stream.From(j, "visits", source)), streamtest.ByMinute,
		func(_ string, e stream.Event[string]) (string, error) {
			if e.Value == "slow" {
				time.Sleep(slowness)
			}
			return e.Value, nil
		}, stream.AnyOrder()))
	return j
}

// An event of b closes the window of a, and is replayed by an owner that would not follow its time. A delayed event of a comes next.
func TestAReplayReopensNoWindow(t *testing.T) {
	tier.Long(t)
	wait := stream.Source[string]{Wait: time.Second}
	filtersJumps := stream.Source[string]{Wait: time.Second, IdleTimeout: 10 * time.Minute}
	for name, c := range map[string]struct {
		before, after          stream.Source[string]
		pause, ahead, downtime time.Duration
	}{
		"an event from the future, and a deploy of Wait": {before: streamtest.NoSettings, after: wait, ahead: 58 * time.Second},
		"the same after a long downtime":                 {before: streamtest.NoSettings, after: filtersJumps, ahead: 58 * time.Second, downtime: 3 * time.Minute},
		"a jump that a pause has explained":              {before: filtersJumps, after: filtersJumps, pause: 48 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				visit := func(key string, at time.Time) {
					s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte(key), Value: []byte(`"` + key + `"`), Timestamp: at})
				}
				var firstOwner persistence.Option
				if c.ahead > 0 {
					firstOwner = streamtest.FollowsFuture
				}
				m := s.StartJob(slowWordsJob(c.before, time.Second), firstOwner).AwaitReady()
				time.Sleep(time.Until(time.Now().Add(time.Minute).Truncate(time.Minute).Add(15 * time.Second)))
				inWindow := time.Now()
				visit("a", inWindow)
				for range 90 {
					visit("slow", inWindow)
				}
				time.Sleep(c.pause)
				visit("b", time.Now().Add(c.ahead))
				s.Await("the first result", func() bool { return slices.Contains(s.Outputs(), "a") })
				m.Stop()

				visit("a", inWindow)
				time.Sleep(c.downtime)
				s.StartJob(slowWordsJob(c.after, 0)).AwaitReady()
				time.Sleep(2 * time.Minute) // the window of b has ended
				visit("c", time.Now())
				s.Await("the result of the next window", func() bool { return slices.Contains(s.Outputs(), "b") })
				require.Len(s, slices.DeleteFunc(s.Outputs(), func(word string) bool { return word != "a" }), 1)
			})
		})
	}
}
