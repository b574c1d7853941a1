package stream_test

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

const deadlinePeriod = 10 * time.Second

// deadlineJob writes a key to "out" once it has had no visit for deadlinePeriod.
func deadlineJob(source stream.Source[string], key func(stream.Stream[string]) stream.Keyed[string, string], options ...stream.StepOption) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	stream.Fold("deadline", key(stream.From(j, "visits", source)), func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
		k.SetTimer("missed", k.Time().Add(deadlinePeriod))
		return nil
	}, func(k *stream.Key[string, int, string], _ string) error {
		k.Emit(k.Key)
		k.Delete()
		return nil
	}, options...).To("out", nil, nil)
	return j
}

func byValue(s stream.Stream[string]) stream.Keyed[string, string] {
	return stream.By(s, func(key string) string { return key })
}

// startPrompt starts a member with short fetches. A partition is first read when the fetch that began before its takeover has ended.
func (s *site) startPrompt(j *stream.Job) *siteMember {
	return s.start(j, persistence.Kafka(kgo.FetchMaxWait(200*time.Millisecond))).ready()
}

func TestTimersOfArrivalTimeFireByTheWallClock(t *testing.T) {
	tier.Long(t)
	arrival := stream.Source[string]{ArrivalTime: true}
	for name, j := range map[string]*stream.Job{
		"in time order":  deadlineJob(arrival, byValue),
		"in any order":   deadlineJob(arrival, byValue, stream.AnyOrder()),
		"without a link": deadlineJob(arrival, stream.ByRecordKey[string]),
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 3, func(s *site) {
				s.startPrompt(j)

				// The timestamps are old, in the future, and missing. Two partitions stay empty.
				for i, at := range []time.Time{s.epoch, time.Now().AddDate(50, 0, 0), time.UnixMilli(-1)} {
					time.Sleep(170 * time.Millisecond)
					s.produceAll(&kgo.Record{Topic: "visits", Key: []byte{'a' + byte(i)}, Value: []byte(strconv.Quote("k")), Timestamp: at})

					time.Sleep(deadlinePeriod - 100*time.Millisecond)
					require.Len(s, s.outputs(), i, "a timer has fired early")
					time.Sleep(2100 * time.Millisecond)
					require.Len(s, s.outputs(), i+1)
				}
				require.Empty(s, s.Read("j.late", 0))
			})
		})
	}
}

func TestADeadlineOfArrivalTimeSurvivesARestart(t *testing.T) {
	tier.Long(t)
	atSite(t, 2, func(s *site) {
		j := deadlineJob(stream.Source[string]{ArrivalTime: true}, byValue)
		m := s.startPrompt(j)
		s.send("visits", 0, 0, "a", "b")
		time.Sleep(deadlinePeriod / 2)
		m.stop()

		s.send("visits", 1, -600, "b")
		s.startPrompt(j)
		time.Sleep(deadlinePeriod/2 + 2*time.Second)
		require.Equal(s, []string{"a"}, s.outputs())
		s.expect("a", "b")
	})
}

func TestAnOutageOfTheJobMissesNoDeadlineThatWasMet(t *testing.T) {
	tier.Long(t)
	for _, key := range []func(stream.Stream[string]) stream.Keyed[string, string]{byValue, stream.ByRecordKey[string]} {
		atSite(t, 2, func(s *site) {
			j := deadlineJob(stream.Source[string]{ArrivalTime: true}, key)
			m := s.startPrompt(j)
			s.visitNow("busy", "silent")
			time.Sleep(time.Second)
			m.stop()

			for range 10 {
				time.Sleep(deadlinePeriod / 2)
				s.visitNow("busy")
				s.send("visits", 0, 0, "sloppy") // an hour old
			}
			time.Sleep(time.Second)
			s.startPrompt(j)
			time.Sleep(5 * time.Second)
			require.Contains(s, s.outputs(), "silent")
			require.NotContains(s, s.outputs(), "busy")

			// The partition has caught up, so its clock no longer lags by the outage.
			s.send("visits", 0, 0, "later")
			time.Sleep(deadlinePeriod - time.Second)
			require.NotContains(s, s.outputs(), "later")
		})
	}
}

// A replay arrives last, so its time says nothing about its age.
func TestAReplayWithArrivalTimeReplacesNoRow(t *testing.T) {
	atSite(t, 1, func(s *site) {
		var fixed atomic.Bool
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		checked := stream.TryMap(stream.From(j, "visits", stream.Source[string]{ArrivalTime: true}), func(e stream.Event[string]) (string, error) {
			if strings.HasSuffix(e.Value, "old") && !fixed.Load() {
				return "", errors.New("a bad value")
			}
			return e.Value, nil
		})
		byInitial := stream.By(checked, func(value string) string { return value[:1] })
		stream.Map(stream.Latest("latest", byInitial, nil).Rows(), func(r stream.Row[string, string]) string { return *r.Value }).To("out", nil, nil)

		s.startPrompt(j)
		s.send("visits", 0, 0, "a old", "b old", "a new")
		letters := s.awaitRecords("j.dead-letters", 2)
		s.expect("a new")

		time.Sleep(time.Minute)
		fixed.Store(true)
		s.redrive(letters)
		s.expect("a new", "b old")
		require.Equal(s, []string{"latest a old"}, missedBy(s.awaitRecords("j.late", 1)))
	})
}

// In the test driver, an older timestamp stands for a member whose clock is behind.
func TestNoEventOfArrivalTimeIsLate(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	visits := stream.From(j, "in", stream.Source[string]{ArrivalTime: true})
	stream.Map(stream.Count("count", byValue(visits), window.Tumbling(time.Minute, 0)), func(w stream.Windowed[string, int64]) string {
		return fmt.Sprint(w.Start.Minute(), " ", w.Value)
	}).To("out", nil, nil)

	d := driverOf(t, j)
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, minute := range []time.Duration{0, 5, 0} {
		require.NoError(t, stream.SendEvents(d, "in", stream.Event[string]{Value: "a", Time: start.Add(minute * time.Minute)}))
	}
	require.NoError(t, d.EndInput())

	results, err := stream.Results[string](d, "out")
	require.NoError(t, err)
	require.Len(t, results, 2)
	require.Equal(t, []string{"0 1", "5 2"}, []string{results[0].Value, results[1].Value})
	require.Empty(t, d.Late())
}

func TestArrivalTimeReplacesTheOtherSettings(t *testing.T) {
	timeOf := func(e stream.Event[string]) (time.Time, error) { return e.Time, nil }
	for _, source := range []stream.Source[string]{{Time: timeOf}, {Wait: time.Second}, {Grace: time.Second}, {MaxClockSkew: time.Second}, {IdleTimeout: time.Second}} {
		source.ArrivalTime = true
		_, err := deadlineJob(source, byValue).Describe()
		require.ErrorContains(t, err, "From visits: ArrivalTime replaces")
	}
}

func TestTheWarningAboutAWatermarkOffersArrivalTimeForTimers(t *testing.T) {
	tier.Long(t)
	for hasTimers, j := range map[bool]*stream.Job{true: deadlineJob(stream.Source[string]{}, byValue), false: siteJob(stream.Config{}, "minutes")} {
		atSite(t, 2, func(s *site) {
			s.start(j).ready()
			s.send("visits", 0, 0, "a")
			s.send("visits", 0, 5, "a")
			time.Sleep(3 * time.Minute)

			require.Contains(s, s.logged(), "Source.IdleTimeout")
			if hasTimers {
				require.Contains(s, s.logged(), "deadlines by the wall clock, set Source.ArrivalTime")
			} else {
				require.NotContains(s, s.logged(), "ArrivalTime")
			}
		})
	}
}
