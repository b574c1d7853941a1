package links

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

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// describeEvents returns the events in all partitions of a topic, without packs. It omits what depends on the transactions.
func describeEvents(s *streamtest.Cluster, topic string) (all []string) {
	add := func(r *kgo.Record) {
		headers := slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == format.FlowAnnounced })
		all = append(all, fmt.Sprintf("%s %d %.20q %.20q %q", topic, r.Partition, r.Key, r.Value, headers))
	}
	for p := range s.Partitions {
		for _, r := range s.Read(topic, p) {
			if pack.Is(r) {
				frames, err := pack.Parse(r)
				require.NoError(s, err)
				for _, f := range frames.Frames() {
					add(f.Record(r))
				}
			} else if !format.IsWatermarkRecord(r) {
				add(r)
			}
		}
	}
	require.NotEmpty(s, all, topic)
	return all
}

// sendThroughSource returns all that a source writes for events of every kind, and how often it calls a function. Only the events
// of a backlog form runs.
func sendThroughSource(t *testing.T, config stream.Config, partitions int32, asBacklog bool) (written []string) {
	streamtest.Run(t, partitions, func(s *streamtest.Cluster) {
		var calls, outages atomic.Int32
		j := stream.NewJob("j", config)
		visits := stream.From(j, "visits", stream.Source[string]{Wait: time.Minute})
		words := stream.FlatMap(visits, func(e stream.Event[string]) ([]string, error) {
			calls.Add(1)
			switch {
			case !config.DeadLetters:
			case e.Value == "bad":
				clear(e.Key) // the dead letter has the original
				return nil, errors.New("a bad event")
			case e.Value == "outage" && outages.Add(1) < 3:
				return nil, persistence.ErrTransient
			}
			return strings.Fields(e.Value), nil
		})
		stream.Count("minutes", stream.By(words, func(w string) string { return w[:1] }), window.Tumbling(time.Minute, 0)).To("clicks", nil, nil)
		words.To("out", nil, nil)

		if !asBacklog {
			s.StartJob(j).AwaitReady()
		}
		values := []string{"a", "b c", " ", "bad", "d", strings.Repeat("x", 9000), "e", "outage", "f", "late", "g", "behind", "h i", "end"}
		for i, value := range values {
			s.Send("visits", 0, i-map[string]int{"late": 9, "behind": 2}[value], value)
			if !asBacklog {
				s.Await("the event", func() bool { return int(calls.Load()) > i })
			}
		}
		if asBacklog {
			s.StartJob(j)
		}
		s.Await("the last event", func() bool { return slices.Contains(s.Outputs(), "end") })

		written = slices.Concat(describeEvents(s, minutesLink), describeEvents(s, "out"), describeEvents(s, "j.late"))
		if config.DeadLetters {
			written = append(written, describeEvents(s, "j.dead-letters")...)
		}
		written = append(written, fmt.Sprint("calls: ", calls.Load()))
	})
	return written
}

func TestRunsChangeNothingThatASourceWrites(t *testing.T) {
	tier.Long(t)
	for _, partitions := range []int32{1, 2} {
		for _, deadLetters := range []bool{false, true} {
			config := stream.Config{DeadLetters: deadLetters}
			want := sendThroughSource(t, config, partitions, false)
			require.Equal(t, want, sendThroughSource(t, config, partitions, true), "%d partitions, %+v", partitions, config)
		}
	}
}

// copyingJob copies the visits to the topic "out", and calls visit for each.
func copyingJob(visit func(string)) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	stream.Map(stream.From(j, "visits", stream.Source[string]{}), func(value string) string {
		visit(value)
		return value
	}).To("out", nil, nil)
	return j
}

func TestAStuckEventInARunIsNamed(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		release := make(chan struct{})
		defer close(release)
		s.Send("visits", 0, 0, "a", "b", "c", "stuck", "d")
		s.StartJob(copyingJob(func(value string) {
			if value == "stuck" {
				<-release
			}
		}), persistence.HandlerTimeout(10*time.Second, persistence.Report))

		s.Await("the report", func() bool { return strings.Contains(s.Logged(), "folding event") })
		require.Contains(s, s.Logged(), "folding event 3,")
	})
}

func TestASlowSourceCommitsAndStopsBetweenItsEvents(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var calls atomic.Int32
		s.Send("visits", 0, 0, slices.Repeat([]string{"a"}, 100)...)
		m := s.StartJob(copyingJob(func(string) {
			calls.Add(1)
			time.Sleep(time.Second)
		}))

		s.Await("an output", func() bool { return len(s.Outputs()) > 0 })
		m.Stop()
		require.Less(s, int(calls.Load()), 20)
		require.Len(s, s.Outputs(), int(calls.Load()))
	})
}

func TestARejectedPackCostsOnlyTheEventThatIsTooLarge(t *testing.T) {
	const link = "j.sum.in.source-visits"
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		s.StartJob(streamtest.VisitJob(stream.Config{DeadLetters: true}, "sum"), persistence.Kafka(streamtest.Uncompressed)).AwaitReady()
		s.SetMaxMessageBytes("3000", link)

		bulk := slices.Repeat([]string{"bulk"}, 200)
		large := strings.Repeat("x", 2000)
		s.Send("visits", 0, 0, slices.Concat([]string{"a"}, bulk, []string{large, "a"})...)
		s.Expect("sum a 1", "sum a 2")
		letters := slices.Concat(s.Read("j.dead-letters", 0), s.Read("j.dead-letters", 1))
		require.Len(s, letters, 1)
		require.Equal(s, large, string(letters[0].Key))
		require.Len(s, describeEvents(s, link), 202)

		records := func() int { return len(s.Read(link, 0)) + len(s.Read(link, 1)) }
		before := records()
		s.Send("visits", 0, 0, append(bulk, "a")...)
		s.Expect("sum a 1", "sum a 2", "sum a 3")
		require.Less(s, records()-before, 50, "later packs fit")
	})
}
