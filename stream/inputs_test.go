package stream_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file tests steps that gain and lose inputs. The added topic "clicks" precedes "visits" by name, as a primary input would.

const addedLink = "j.n.in.source-clicks"

// mergedJob returns a job and the words of the topics, grouped by keyOfWord.
func mergedJob(config stream.Config, topics ...string) (*stream.Job, stream.Keyed[string, string]) {
	if len(topics) == 1 {
		config.Removed = []string{map[string]string{"visits": "source-clicks", "clicks": "source-visits"}[topics[0]]}
	}
	j := stream.NewJob("j", config)

	words := wordsOf(j, topics[0], 0)
	for _, topic := range topics[1:] {
		words = stream.Merge(words, wordsOf(j, topic, 0))
	}
	return j, stream.By(words, keyOfWord)
}

func mergedTotal(config stream.Config, topics ...string) *stream.Job {
	j, words := mergedJob(config, topics...)
	all := func(string, int64) (string, bool) { return "all", true }
	stream.Regroup("sum", stream.Total("n", words, countWord), all, addCount).ToTopic("out")
	return j
}

// runUntilSum runs a mergedTotal until it has counted so many words.
func (s *site) runUntilSum(j *stream.Job, sum int) {
	s.Helper()
	m := s.start(j).ready()
	s.expectRows(map[string]string{"all": fmt.Sprint(sum)})
	m.stop()
}

func inBothFormats(t *testing.T, test func(*site, stream.Config)) {
	for format := 1; format <= 2; format++ {
		t.Run(fmt.Sprint("format ", format), func(t *testing.T) {
			atSite(t, 1, func(s *site) { test(s, withLocalStores(stream.Config{Format: format}, format == 2)) })
		})
	}
}

func TestATotalGainsLosesAndRegainsAnInput(t *testing.T) {
	tier.Long(t)
	inBothFormats(t, func(s *site, config stream.Config) {
		one, two := mergedTotal(config, "visits"), mergedTotal(config, "clicks", "visits")
		s.send("visits", 0, 30, "a", "a", "b")
		s.runUntilSum(one, 3)

		s.send("clicks", 0, 0, "a") // older than the step's watermark
		s.runUntilSum(two, 4)
		require.Contains(s, s.storedFormats(), 4, "release 0.8 must refuse the definition")
		require.ErrorContains(s, s.start(mergedTotal(config, "clicks")).wait(), "must keep the inputs that it began with")

		s.send("clicks", 0, 1, "a", "a")
		s.send("visits", 0, 31, "a")
		s.runUntilSum(one, 5)
		require.Contains(s, s.logged(), "a step loses an input")
		s.runUntilSum(two, 7)

		s.expireOffsets("j.n")
		s.send("clicks", 0, 2, "b")
		s.runUntilSum(two, 8)
	})
}

func TestAnInputReturnsOnlyIfNoEventCanRepeatOrBeSkipped(t *testing.T) {
	tier.Long(t)
	inBothFormats(t, func(s *site, config stream.Config) {
		one, two := mergedTotal(config, "visits"), mergedTotal(config, "visits", "clicks")
		s.send("visits", 0, 0, "a")
		s.send("clicks", 0, 0, "a")
		s.runUntilSum(one, 1)
		s.runUntilSum(two, 2)
		s.runUntilSum(one, 2)

		_, err := s.admin.DeleteOffsets(s.Ctx, "j.n", kadm.TopicsSet{addedLink: {0: {}}})
		require.NoError(s, err)
		require.ErrorContains(s, s.start(two).wait(), "delete the records of that topic")
		s.DeleteRecords(addedLink, 0, s.End(addedLink, 0))
		s.send("clicks", 0, 0, "a")
		s.runUntilSum(two, 3)

		s.runUntilSum(one, 3)
		s.deleteTopics(addedLink)
		require.ErrorContains(s, s.start(two).wait(), "with another name")
		s.runUntilSum(one, 3)
	})
}

func TestAnAddedInputReopensNoWindow(t *testing.T) {
	tier.Long(t)
	inBothFormats(t, func(s *site, config stream.Config) {
		minutes := func(topics ...string) *stream.Job {
			j, words := mergedJob(config, topics...)
			counts := stream.Count("n", words, window.Tumbling(time.Minute, 0))
			stream.Map(counts, func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Key, w.Value) }).To("out", nil, nil)
			return j
		}

		s.send("visits", 0, 0, "a")
		s.send("visits", 0, 5, "b")
		m := s.start(minutes("visits"))
		s.expect("a1")
		m.stop()

		s.send("clicks", 0, 0, "a")
		s.send("clicks", 0, 5, "b")
		s.send("clicks", 0, 9, "c")
		s.send("visits", 0, 9, "c")
		s.start(minutes("visits", "clicks"))
		s.expect("a1", "b2")
		require.Len(s, s.Read("j.late", 0), 1)
	})
}

func TestARollbackAbandonsTheWaitingEventsOfAnAddedInput(t *testing.T) {
	tier.Long(t)
	inBothFormats(t, func(s *site, config stream.Config) {
		echo := func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return nil
		}
		sorted := func(topics ...string) *stream.Job {
			j, words := mergedJob(config, topics...)
			stream.Fold("next", stream.ByRecordKey(stream.Fold("n", words, echo, nil)), echo, nil, stream.AnyOrder()).To("out", nil, nil)
			return j
		}

		s.send("visits", 0, 0, "a.0")
		s.send("visits", 0, 2, "a.2")
		m := s.start(sorted("visits")).ready()
		s.awaitCommitted(sorted("visits"))
		m.stop()
		require.ErrorContains(s, s.start(sorted("clicks", "visits")).wait(), "only the last arguments of its Merge")

		s.send("clicks", 0, 3, "a.3")
		s.send("visits", 0, 4, "a.4")
		s.send("clicks", 0, 5, "a.5")
		m = s.start(sorted("visits", "clicks")).ready()
		s.awaitCommitted(sorted("visits", "clicks"))
		m.stop()

		s.send("visits", 0, 6, "a.6")
		s.send("visits", 0, 7, "a.7")
		s.start(sorted("visits")).ready()
		s.await("the events after the rollback", func() bool { return len(s.outputs()) >= 5 })
		require.Equal(s, []string{"a.0", "a.2", "a.3", "a.4", "a.6"}, s.outputs()[:5])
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
				pairs := stream.Join("n", words, stream.By(partners, keyOfWord), stream.Within{After: 10 * time.Minute})
				return stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left + *p.Right })
			},
			[]string{"a.clicka.1", "a.clicka.3"},
		},
		"sliding": {
			func(words stream.Keyed[string, string], partners stream.Stream[string]) stream.Stream[string] {
				partners.To("copies", nil, nil)
				lists := stream.Aggregate("n", words, window.Sliding(10*time.Minute, 0), appendOrRefuse)
				return stream.Map(lists, func(w stream.Windowed[string, string]) string { return w.Value })
			},
			[]string{"a.click", "a.clicka.visit"},
		},
	}

	for name, step := range steps {
		jobOf := func(topics ...string) *stream.Job {
			j, words := mergedJob(stream.Config{}, topics...)
			results := step.add(words, wordsOf(j, "partners", 0))
			results.Filter(func(result string) bool { return keyOfWord(result) == "a" }).To("out", nil, nil)
			return j
		}

		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				s.CreateTopic("partners", 1, nil)
				s.CreateTopic("copies", 1, nil)
				s.start(jobOf("visits")).ready().stop()

				s.send("clicks", 0, 0, "a.click")
				s.send("clicks", 0, 1, "b.1")
				s.send("visits", 0, 1, "c.1")
				s.send("partners", 0, 1, "a.1")
				m := s.start(jobOf("visits", "clicks"))
				s.expect(step.want[0])
				m.stop()

				s.send("partners", 0, 3, "a.3")
				s.send("visits", 0, 4, "a.visit")
				s.send("visits", 0, 5, "c.5")
				s.start(jobOf("visits")).ready()
				s.expect(step.want...)
			})
		})
	}
}

func TestALatestGainsNoSourceWhoseRowsItWouldLack(t *testing.T) {
	newest := func(merges bool) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		words, clicks := wordsOf(j, "visits", 0), wordsOf(j, "clicks", 0)
		clicks.To("out", nil, nil)
		if merges {
			words = stream.Merge(words, clicks)
		}
		stream.Latest("n", stream.By(words, keyOfWord), nil).Serve()
		return j
	}

	atSite(t, 1, func(s *site) {
		s.send("clicks", 0, 0, "a")
		s.start(newest(false)).ready().stop()
		require.ErrorContains(s, s.start(newest(true)).wait(), "would lack the rows")
	})
}
