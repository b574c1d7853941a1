package stream_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func valueAsTopic(e stream.Event[string]) string { return e.Value }

// toOwnTopic writes each word to the topic of that name.
func toOwnTopic(s stream.Stream[string], topics ...string) {
	s.ToTopics("own", topics, valueAsTopic, stream.Output[string]{})
}

func hundredTopics() (topics []string) {
	for i := range 100 {
		topics = append(topics, fmt.Sprintf("t%02d", i))
	}
	return topics
}

func TestToTopicsCallsItsFunctionOnceAndDeclaresEveryTopic(t *testing.T) {
	calls := 0
	topics := hundredTopics()
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	stream.Merge(streamtest.WordsOf(j, "in", 0), streamtest.WordsOf(j, "other", 0)).ToTopics("own", topics, func(e stream.Event[string]) string {
		calls++
		return e.Value
	}, stream.Output[string]{})
	clear(topics)

	d := streamtest.DriverOf(t, j)
	require.NoError(t, stream.Send(d, "in", "t00", "t99"))
	require.NoError(t, stream.Send(d, "other", "t99"))
	require.Equal(t, 3, calls)
	require.Equal(t, []string{"t00"}, streamtest.ValuesOf[string](t, d, "t00"))
	require.Equal(t, []string{"t99", "t99"}, streamtest.ValuesOf[string](t, d, "t99"))
	require.Empty(t, streamtest.ValuesOf[string](t, d, "t50"))

	description, err := streamtest.Describe(j)
	require.NoError(t, err)
	for _, step := range description.Steps {
		require.Equal(t, hundredTopics(), step.Outputs)
		require.Equal(t, map[string][]string{"own": hundredTopics()}, step.ComputedOutputs)
	}
	require.Contains(t, fmt.Sprint(description.Plan().ACLs), "t50")
}

func TestToTopicsRefusesMistakes(t *testing.T) {
	for want, build := range map[string]func(stream.Stream[string]){
		"ToTopics own: the function is nil":         func(s stream.Stream[string]) { s.ToTopics("own", []string{"a"}, nil, stream.Output[string]{}) },
		"ToTopics own: the list of topics is empty": func(s stream.Stream[string]) { toOwnTopic(s) },
		`ToTopics own: topic "a" is listed twice`:   func(s stream.Stream[string]) { toOwnTopic(s, "a", "b", "a") },
		`ToTopics own: topic "": must have`:         func(s stream.Stream[string]) { toOwnTopic(s, "a", "") },
		"ToTopics own: topic j.late: names that":    func(s stream.Stream[string]) { toOwnTopic(s, "a", "j.late") },
		`ToTopics name "own": is used twice`:        func(s stream.Stream[string]) { toOwnTopic(s, "a"); toOwnTopic(s, "b") },
		`ToTopics name "a,b": must have`:            func(s stream.Stream[string]) { s.ToTopics("a,b", []string{"a"}, valueAsTopic, stream.Output[string]{}) },
		"writes topic in, which the job also rea":   func(s stream.Stream[string]) { toOwnTopic(s, "a", "in") },
		"ToTopics own: set only one of Codec and Ver": func(s stream.Stream[string]) {
			s.ToTopics("own", []string{"a", "b"}, valueAsTopic, stream.Output[string]{Verbatim: true, Codec: framedText})
		},
		"ToTopics own: EncodeKey: the events do not": func(s stream.Stream[string]) {
			s.ToTopics("own", []string{"a", "b"}, valueAsTopic, stream.Output[string]{EncodedKey: stream.EncodeKey[string](framedText, nil)})
		},
	} {
		j := stream.NewJob("j", stream.Config{})
		build(streamtest.WordsOf(j, "in", 0))
		_, err := j.Describe()
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), "\n", "one message for all topics")
	}
}

func TestAnUndeclaredTopicStopsAJobWithoutDeadLetters(t *testing.T) {
	const list = ", which is not in its list (t00, t01, t02, t03, t04, t05, t06, t07, t08, t09 and 90 more); "
	for topic, want := range map[string]string{
		"new":                       `returned topic "new"` + list + "create the topic and add it to the list",
		"":                          `returned topic ""` + list + "correct the function",
		"j.late":                    `returned topic "j.late"` + list + "correct the function",
		strings.Repeat("x", 10_000): `returned topic "` + strings.Repeat("x", 250) + `"` + list + "correct the function",
	} {
		j := stream.NewJob("j", stream.Config{})
		toOwnTopic(streamtest.WordsOf(j, "in", 0), hundredTopics()...)
		require.ErrorContains(t, stream.Send(streamtest.DriverOf(t, j), "in", topic), want)
	}
}

func TestToTopicsWritesAllRecordsOfAnEventOrNone(t *testing.T) {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	words := stream.FlatMap(streamtest.WordsOf(j, "in", 0), func(e stream.Event[string]) ([]string, error) { return strings.Fields(e.Value), nil })
	toOwnTopic(stream.Merge(words, words), "a", "b")
	words.To("a", nil, nil)

	d := streamtest.DriverOf(t, j)
	require.NoError(t, stream.Send(d, "in", "a b unknown", strings.Repeat("b ", 40), "a"))
	require.Len(t, d.DeadLetters(), 1)
	require.Len(t, streamtest.ValuesOf[string](t, d, "b"), 80)
	require.Equal(t, "a b unknown "+strings.Repeat("b ", 40)+"a a a", strings.Join(streamtest.ValuesOf[string](t, d, "a"), " "))
}

func TestToTopicsFeedsBackOneOfItsTopics(t *testing.T) {
	j := stream.NewJob("j", stream.Config{Feedback: []string{"in"}})
	shorter := stream.Map(streamtest.WordsOf(j, "in", 0), func(word string) string { return word[1:] }) // in the step that reads "in"
	shorter.ToTopics("own", []string{"in", "out"}, func(e stream.Event[string]) string {
		if len(e.Value) > 1 {
			return "in"
		}
		return "out"
	}, stream.Output[string]{})

	d := streamtest.DriverOf(t, j)
	require.NoError(t, stream.Send(d, "in", "abcd"))
	require.Equal(t, []string{"d"}, streamtest.ValuesOf[string](t, d, "out"))
}

// subjectText writes the subject that a codec of the schema registry would use.
type subjectText struct{ schemaText }

func (subjectText) CheckForwarding([]byte) error { return nil }

func (c subjectText) ForTopic(topic string, isKey bool) codecs.Codec[any] {
	encode := func(s any) ([]byte, error) { return fmt.Append(nil, topic, " ", isKey, " ", s), nil }
	return flow.NewCodec(c.ID(), 1, encode, func(data []byte) (any, error) { return string(data), nil })
}

func TestToTopicsEncodesForTheChosenTopic(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	words := stream.From(j, "in", stream.Source[string]{Tombstone: func([]byte) (string, error) { return "", nil }})
	byKey := func(prefix string) func(stream.Event[string]) string {
		return func(e stream.Event[string]) string { return prefix + string(e.Key) }
	}
	var codec flow.Codec[string] = subjectText{schemaText{framedText}}
	words.ToTopics("own", []string{"a", "b"}, byKey(""), stream.Output[string]{Codec: codec, EncodedKey: stream.EncodeKey(codec, strings.ToUpper)})
	words.ToTopics("raw", []string{"raw-a", "raw-b"}, byKey("raw-"), stream.Output[string]{Verbatim: true})

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		for _, topic := range []string{"in", "a", "b", "raw-a"} {
			s.CreateTopic(topic, 1, nil)
		}
		require.ErrorContains(s, s.StartJob(j).Wait(), "topic raw-b does not exist")

		s.CreateTopic("raw-b", 1, nil)
		s.ProduceAll(&kgo.Record{Topic: "in", Key: []byte("a"), Value: []byte(` "x"`)},
			&kgo.Record{Topic: "in", Key: []byte("b"), Value: []byte(`"y"`)}, &kgo.Record{Topic: "in", Key: []byte("b")})
		s.StartJob(j)
		a, b := s.AwaitRecords("a", 1)[0], s.AwaitRecords("b", 2)[0]
		require.Equal(s, "a true X, a false x, b true Y, b false y", fmt.Sprintf("%s, %s, %s, %s", a.Key, a.Value, b.Key, b.Value))
		require.Equal(s, ` "x"`, string(s.AwaitRecords("raw-a", 1)[0].Value))
		require.Nil(s, s.AwaitRecords("raw-b", 2)[1].Value)
	})
}

func TestToTopicsWritesATombstoneAgain(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	words := stream.From(j, "visits", stream.Source[string]{Tombstone: func([]byte) (string, error) { return "", nil }})
	words.ToTopics("own", []string{"clicks", "out"}, func(e stream.Event[string]) string { return string(e.Key) }, stream.Output[string]{})
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("out")})
		s.StartJob(j)
		require.Nil(s, s.AwaitRecords("out", 1)[0].Value)
	})
}

func TestAReplayForAToThatHasBecomeAToTopicsFailsAgain(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic("other", 1, nil)
		before := stream.NewJob("j", stream.Config{DeadLetters: true})
		failing := stream.TryMap(streamtest.WordsOf(before, "visits", 0), func(stream.Event[string]) (string, error) { panic("a bug") })
		failing.To("other", nil, nil)
		failing.To("clicks", nil, nil)
		m := s.StartJob(before)
		s.Send("visits", 0, 0, "out")
		letters := s.AwaitRecords("j.dead-letters", 1)
		m.Cancel()
		require.NoError(s, m.Wait())

		after := stream.NewJob("j", stream.Config{DeadLetters: true})
		words := streamtest.WordsOf(after, "visits", 0)
		words.To("other", nil, nil)
		toOwnTopic(words, "clicks", "out")
		s.Redrive(letters)
		s.StartJob(after)

		again := s.AwaitRecords("j.dead-letters", 2)[1]
		require.Equal(s, "clicks", streamtest.HeaderOf(again, format.StreamConsumers))
		require.Contains(s, streamtest.HeaderOf(again, "kafka_dlt-exception-message"), "restore the To")
		s.AwaitRecords("other", 1)
		require.Empty(s, s.Outputs())
	})
}

func TestADeployCanDeclareTheTopicOfAFailedRow(t *testing.T) {
	jobWith := func(topics ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		rows := stream.FromTable(j, "table", stream.TableTopic[string, string]{}).Rows()
		toOwnTopic(stream.Map(rows, func(r stream.Row[string, string]) string { return r.Key }), topics...)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic("table", 1, map[string]string{"cleanup.policy": "compact"})
		s.Send("table", 0, 0, "out")
		require.ErrorContains(s, s.StartJob(jobWith("clicks")).Wait(), `returned topic "out"`)

		s.StartJob(jobWith("out", "clicks")).AwaitReady()
		s.Expect("out")
	})
}

func TestTheListOfToTopicsChangesInARollingDeploy(t *testing.T) {
	jobWith := func(topics ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		toOwnTopic(streamtest.WordsOf(j, "visits", 0), topics...)
		return j
	}
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		old := s.StartJob(jobWith("clicks")).AwaitReady()
		next := s.StartJob(jobWith("clicks", "out")).AwaitReady()
		old.Stop()
		old = s.StartJob(jobWith("clicks")).AwaitReady() // as after a crash during the deploy
		s.Await("a partition for each version", func() bool {
			return len(streamtest.OwnedPartitions(old, "source-visits")) == 1 && len(streamtest.OwnedPartitions(next, "source-visits")) == 1
		})
		time.Sleep(2 * time.Minute) // each member compares itself with the stored definition

		s.Send("visits", 0, 0, "out")
		s.Send("visits", 1, 0, "out")
		s.Expect("out")
		var letters []*kgo.Record
		s.Await("a dead letter", func() bool {
			letters = append(s.Read("j.dead-letters", 0), s.Read("j.dead-letters", 1)...)
			return len(letters) == 1
		})
		require.Contains(s, streamtest.HeaderOf(letters[0], "kafka_dlt-exception-message"), "which is not in its list")

		old.Stop()
		s.Redrive(letters)
		s.Expect("out", "out")
		next.Stop()
	})
}

func TestAChangedToNeedsAStopEvenIfItsTopicIsInAList(t *testing.T) {
	without := stream.NewJob("j", stream.Config{})
	toOwnTopic(streamtest.WordsOf(without, "visits", 0), "clicks")

	with := stream.NewJob("j", stream.Config{})
	words := streamtest.WordsOf(with, "visits", 0)
	toOwnTopic(words, "clicks", "out")
	words.To("out", nil, nil)

	for name, jobs := range map[string][2]*stream.Job{"added": {without, with}, "removed": {with, without}} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				running := s.StartJob(jobs[0]).AwaitReady()
				s.RequireRefusal(jobs[1], "stop all members")
				running.AwaitReady()
			})
		})
	}
}
