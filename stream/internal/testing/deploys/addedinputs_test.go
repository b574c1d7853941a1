package deploys

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file tests steps that gain and lose inputs. The added topic "clicks" precedes "visits" by name, as a primary input would.

func TestATotalGainsLosesAndRegainsAnInput(t *testing.T) {
	tier.Long(t)
	streamtest.InMemoryAndWithStores(t, func(s *streamtest.Cluster, config stream.Config) {
		one, two := streamtest.MergedTotal(config, "visits"), streamtest.MergedTotal(config, "clicks", "visits")
		s.Send("visits", 0, 30, "a", "a", "b")
		s.RunUntilSum(one, 3)

		s.Send("clicks", 0, 0, "a") // older than the step's watermark
		s.RunUntilSum(two, 4)
		require.Contains(s, storedFormats(s), 4, "a definition with added inputs has its own format")
		require.ErrorContains(s, s.StartJob(streamtest.MergedTotal(config, "clicks")).Wait(), "must keep the inputs that it began with")

		s.Send("clicks", 0, 1, "a", "a")
		s.Send("visits", 0, 31, "a")
		s.RunUntilSum(one, 5)
		require.Contains(s, s.Logged(), "a step loses an input")
		s.RunUntilSum(two, 7)

		s.ExpireOffsets("j.n")
		s.Send("clicks", 0, 2, "b")
		s.RunUntilSum(two, 8)
	})
}

func TestAnInputReturnsOnlyIfNoEventCanRepeatOrBeSkipped(t *testing.T) {
	tier.Long(t)
	streamtest.InMemoryAndWithStores(t, func(s *streamtest.Cluster, config stream.Config) {
		one, two := streamtest.MergedTotal(config, "visits"), streamtest.MergedTotal(config, "visits", "clicks")
		s.Send("visits", 0, 0, "a")
		s.Send("clicks", 0, 0, "a")
		s.RunUntilSum(one, 1)
		s.RunUntilSum(two, 2)
		s.RunUntilSum(one, 2)

		_, err := s.Kadm.DeleteOffsets(s.Ctx, "j.n", kadm.TopicsSet{streamtest.AddedLink: {0: {}}})
		require.NoError(s, err)
		require.ErrorContains(s, s.StartJob(two).Wait(), "delete the records of that topic")
		s.DeleteRecords(streamtest.AddedLink, 0, s.End(streamtest.AddedLink, 0))
		s.Send("clicks", 0, 0, "a")
		s.RunUntilSum(two, 3)

		s.RunUntilSum(one, 3)
		s.DeleteTopics(streamtest.AddedLink)
		require.ErrorContains(s, s.StartJob(two).Wait(), "with another name")
		s.RunUntilSum(one, 3)
	})
}

func TestAnAddedInputReopensNoWindow(t *testing.T) {
	tier.Long(t)
	streamtest.InMemoryAndWithStores(t, func(s *streamtest.Cluster, config stream.Config) {
		minutes := func(topics ...string) *stream.Job {
			j, words := streamtest.MergedJob(config, topics...)
			counts := stream.Count("n", words, window.Tumbling(time.Minute, 0))
			stream.Map(counts, func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Key, w.Value) }).To("out", nil, nil)
			return j
		}

		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 5, "b")
		m := s.StartJob(minutes("visits"))
		s.Expect("a1")
		m.Stop()

		s.Send("clicks", 0, 0, "a")
		s.Send("clicks", 0, 5, "b")
		s.Send("clicks", 0, 9, "c")
		s.Send("visits", 0, 9, "c")
		s.StartJob(minutes("visits", "clicks"))
		s.Expect("a1", "b2")
		require.Len(s, s.Read("j.late", 0), 1)
	})
}

func TestARollbackAbandonsTheWaitingEventsOfAnAddedInput(t *testing.T) {
	tier.Long(t)
	streamtest.InMemoryAndWithStores(t, func(s *streamtest.Cluster, config stream.Config) {
		echo := func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return nil
		}
		sorted := func(topics ...string) *stream.Job {
			j, words := streamtest.MergedJob(config, topics...)
			stream.Fold("next", stream.ByRecordKey(stream.Fold("n", words, echo, nil)), echo, nil, stream.AnyOrder()).To("out", nil, nil)
			return j
		}

		s.Send("visits", 0, 0, "a.0")
		s.Send("visits", 0, 2, "a.2")
		m := s.StartJob(sorted("visits")).AwaitReady()
		s.AwaitCommitted(sorted("visits"))
		m.Stop()
		require.ErrorContains(s, s.StartJob(sorted("clicks", "visits")).Wait(), "only the last arguments of its Merge")

		s.Send("clicks", 0, 3, "a.3")
		s.Send("visits", 0, 4, "a.4")
		s.Send("clicks", 0, 5, "a.5")
		m = s.StartJob(sorted("visits", "clicks")).AwaitReady()
		s.AwaitCommitted(sorted("visits", "clicks"))
		m.Stop()

		s.Send("visits", 0, 6, "a.6")
		s.Send("visits", 0, 7, "a.7")
		s.StartJob(sorted("visits")).AwaitReady()
		s.Await("the events after the rollback", func() bool { return len(s.Outputs()) >= 5 })
		require.Equal(s, []string{"a.0", "a.2", "a.3", "a.4", "a.6"}, s.Outputs()[:5])
	})
}

func TestARollbackKeepsTheStoredEventsOfAnAddedInput(t *testing.T) {
	tier.Long(t)
	steps := map[string]struct {
		add  func(words stream.Keyed[string, string], partners stream.Stream[string]) stream.Stream[string]
		want []string
	}{
		"join": {
			func(words stream.Keyed[string, string], partners stream.Stream[string]) stream.Stream[string] {
				pairs := stream.Join("n", words, stream.By(partners, streamtest.KeyOfWord), stream.Within{After: 10 * time.Minute})
				return stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left + *p.Right })
			},
			[]string{"a.clicka.1", "a.clicka.3"},
		},
		"sliding": {
			func(words stream.Keyed[string, string], partners stream.Stream[string]) stream.Stream[string] {
				partners.To("copies", nil, nil)
				lists := stream.Aggregate("n", words, window.Sliding(10*time.Minute, 0), streamtest.AppendOrRefuse)
				return stream.Map(lists, func(w stream.Windowed[string, string]) string { return w.Value })
			},
			[]string{"a.click", "a.clicka.visit"},
		},
	}

	for name, step := range steps {
		jobOf := func(topics ...string) *stream.Job {
			j, words := streamtest.MergedJob(stream.Config{}, topics...)
			results := step.add(words, streamtest.WordsOf(j, "partners", 0))
			results.Filter(func(result string) bool { return streamtest.KeyOfWord(result) == "a" }).To("out", nil, nil)
			return j
		}

		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.CreateTopic("partners", 1, nil)
				s.CreateTopic("copies", 1, nil)
				s.StartJob(jobOf("visits")).AwaitReady().Stop()

				s.Send("clicks", 0, 0, "a.click")
				s.Send("clicks", 0, 1, "b.1")
				s.Send("visits", 0, 1, "c.1")
				s.Send("partners", 0, 1, "a.1")
				m := s.StartJob(jobOf("visits", "clicks"))
				s.Expect(step.want[0])
				m.Stop()

				s.Send("partners", 0, 3, "a.3")
				s.Send("visits", 0, 4, "a.visit")
				s.Send("visits", 0, 5, "c.5")
				s.StartJob(jobOf("visits")).AwaitReady()
				s.Expect(step.want...)
			})
		})
	}
}

func TestALatestGainsNoSourceWhoseRowsItWouldLack(t *testing.T) {
	newest := func(merges bool) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		words, clicks := streamtest.WordsOf(j, "visits", 0), streamtest.WordsOf(j, "clicks", 0)
		clicks.To("out", nil, nil)
		if merges {
			words = stream.Merge(words, clicks)
		}
		stream.Latest("n", stream.By(words, streamtest.KeyOfWord), nil).Serve()
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("clicks", 0, 0, "a")
		s.StartJob(newest(false)).AwaitReady().Stop()
		require.ErrorContains(s, s.StartJob(newest(true)).Wait(), "would lack the rows")
	})
}
