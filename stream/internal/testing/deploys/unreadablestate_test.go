package deploys

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// wordCodec returns a codec that calls fail for the words with the given text.
func wordCodec(refused string, fail func() error) flow.Codec[string] {
	encode := func(word string) ([]byte, error) { return json.Marshal(word) }
	decode := func(data []byte) (word string, err error) {
		if strings.Contains(string(data), refused) {
			return "", fail()
		}
		err = json.Unmarshal(data, &word)
		return word, err
	}
	return flow.NewCodec("words", 1, encode, decode)
}

var errRefusedWord = errors.New("a refused word")

func refuseWord() error { return errRefusedWord }

// wordStores add a step that stores the words of "visits" with a codec, and reads them for a word of "clicks".
var wordStores = map[string]func(j *stream.Job, codec flow.Codec[string]){
	"Total": func(j *stream.Job, codec flow.Codec[string]) {
		stream.Total("s", allWords(j), appendWord, stream.StateCodec(codec)).ToTopic("out")
	},
	"UpdatingAggregate": func(j *stream.Job, codec flow.Codec[string]) {
		stream.UpdatingAggregate("s", allWords(j), window.Tumbling(24*time.Hour, 0), appendWord, nil, stream.StateCodec(codec)).ToTopic("out")
	},
	"Fold": func(j *stream.Job, codec flow.Codec[string]) {
		stream.Fold("s", allWords(j), func(k *stream.Key[string, string, string], e stream.Event[string]) error {
			k.State += e.Value
			k.Emit(k.State)
			return nil
		}, nil, stream.StateCodec(codec), stream.AnyOrder()).To("out", nil, nil)
	},
	"Lookup": func(j *stream.Job, codec flow.Codec[string]) {
		latest := stream.Latest("latest", underOneKey(streamtest.WordsOf(j, "visits", 0).WithCodec(codec)), nil)
		stream.Lookup("s", underOneKey(streamtest.WordsOf(j, "clicks", 0)), latest).To("out", nil, nil)
	},
	"AsOf": func(j *stream.Job, codec flow.Codec[string]) {
		stream.AsOf("s", underOneKey(streamtest.WordsOf(j, "clicks", 0)), underOneKey(streamtest.WordsOf(j, "visits", 0).WithCodec(codec)), nil).To("out", nil, nil)
	},
	"Join": func(j *stream.Job, codec flow.Codec[string]) {
		within := stream.Within{Before: time.Hour, After: time.Hour}
		stream.Join("s", underOneKey(streamtest.WordsOf(j, "clicks", 0)), underOneKey(streamtest.WordsOf(j, "visits", 0).WithCodec(codec)), within).To("out", nil, nil)
	},
}

func underOneKey(words stream.Stream[string]) stream.Keyed[string, string] {
	return stream.By(words, func(string) string { return "all" })
}

func allWords(j *stream.Job) stream.Keyed[string, string] {
	return underOneKey(stream.Merge(streamtest.WordsOf(j, "visits", 0), streamtest.WordsOf(j, "clicks", 0)))
}

func appendWord(all string, e stream.Event[string]) (string, error) { return all + e.Value, nil }

func wordStoreJob(name string, codec flow.Codec[string]) *stream.Job {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	wordStores[name](j, codec)
	return j
}

func awaitOutputWith(s *streamtest.Cluster, word string) {
	s.Helper()
	s.Await("an output with "+word, func() bool { return strings.Contains(fmt.Sprint(s.Outputs()), word) })
}

func TestAStateThatCannotBeReadStopsTheJobWithoutADeadLetter(t *testing.T) {
	tier.Long(t)
	test := func(name string, fail func() error) func(*testing.T) {
		return func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) { meetUnreadableState(s, name, fail) })
		}
	}
	for name := range wordStores {
		t.Run(name, test(name, refuseWord))
	}
	t.Run("a codec that panics", test("Total", func() error { panic(errRefusedWord) }))
}

// meetUnreadableState runs one of wordStores with a codec that cannot read its state, and then with one that can.
func meetUnreadableState(s *streamtest.Cluster, name string, fail func() error) {
	working := wordCodec("none", fail)
	s.Send("visits", 0, 0, "stored")
	if name == "AsOf" { // its events wait for the table's time
		s.Send("visits", 0, 7, "later")
	}
	s.Send("clicks", 0, 1, "first")
	s.Send("clicks", 0, 3, "second")
	m := s.StartJob(wordStoreJob(name, working))
	awaitOutputWith(s, "first")
	time.Sleep(time.Minute) // in virtual time, until no link or queue has a stored word left
	m.Stop()

	s.Send("clicks", 0, 4, "third")
	s.Send("clicks", 0, 6, "fourth")
	require.ErrorContains(s, s.StartJob(wordStoreJob(name, wordCodec("stored", fail))).Wait(), errRefusedWord.Error())
	require.Empty(s, s.Read("j.dead-letters", 0))

	s.StartJob(wordStoreJob(name, working))
	awaitOutputWith(s, "third")
}

// The job has accepted such an event, and its window may close before a dead letter could be replayed.
func TestAWaitingEventThatADeployCannotReadStopsTheJob(t *testing.T) {
	tier.Long(t)
	job := func(codec flow.Codec[string]) *stream.Job {
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		words := underOneKey(streamtest.WordsOf(j, "visits", 0).WithCodec(codec))
		windows := stream.Aggregate("s", words, window.Tumbling(time.Hour, 0), appendWord)
		stream.Map(windows, func(w stream.Windowed[string, string]) string { return w.Value }).To("out", nil, nil)
		return j
	}
	failingUpgrade := func([]byte) ([]byte, error) { return nil, errRefusedWord }

	for name, c := range map[string]struct {
		before, wrong, corrected flow.Codec[string]
		runsFor                  time.Duration // in virtual time
	}{
		"in the state":                       {wordCodec("none", refuseWord), wordCodec("waits", refuseWord), wordCodec("none", refuseWord), time.Minute},
		"in the link, with an older version": {flow.JSON[string](1), flow.JSON[string](2, failingUpgrade), flow.JSON[string](2, unchanged), 500 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.Send("visits", 0, 0, "waits")
				m := s.StartJob(job(c.before)).AwaitReady()
				time.Sleep(c.runsFor)
				m.Stop()

				time.Sleep(time.Minute) // so that neither event is in the future
				s.Send("visits", 0, 60, "later")
				s.Send("visits", 0, 61, "later")
				require.ErrorContains(s, s.StartJob(job(c.wrong)).Wait(), errRefusedWord.Error())
				require.Empty(s, s.Read("j.dead-letters", 0))

				s.StartJob(job(c.corrected))
				s.Expect("waits")
			})
		})
	}
}

// Latest decodes its row only to compare it, so it replaces one that it cannot read.
func TestLatestReplacesARowAtWhichItsCodecPanics(t *testing.T) {
	job := func(refused string) *stream.Job {
		codec := wordCodec(refused, func() error { panic(errRefusedWord) })
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		stream.Latest("s", underOneKey(streamtest.WordsOf(j, "visits", 0).WithCodec(codec)), nil).ToTopic("out")
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "old")
		m := s.StartJob(job("none"))
		s.Expect("old")
		m.Stop()

		s.Send("visits", 0, 1, "new") // only values of the same length are decoded
		s.StartJob(job("old"))
		s.Expect("old", "new")
		require.Empty(s, s.Read("j.dead-letters", 0))
	})
}

// Such an event would otherwise be stored, and then stop the job as a state that cannot be read.
func TestAnEventThatAJoinCannotReadIsADeadLetter(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "bad", "good")
		s.Send("clicks", 0, 1, "first", "second")
		s.StartJob(wordStoreJob("Join", wordCodec("bad", refuseWord)))

		s.Await("two pairs", func() bool { return len(s.Outputs()) >= 2 })
		require.NotContains(s, fmt.Sprint(s.Outputs()), "bad")
		require.Equal(s, []string{"bad"}, s.LinkedWords("j.dead-letters"))
	})
}

func TestAJSONNumberDoesNotBecomeAStringWithoutAnUpgrade(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "1")
		m := s.StartJob(lastWordJob[json.Number](nil))
		s.Expect(`{"Word":1}`)
		m.Stop()

		s.RequireRefusal(lastWordJob[string](nil), "field $.Word changed from number to string")

		quote := func(data []byte) ([]byte, error) { return []byte(strings.ReplaceAll(string(data), "1", `"1"`)), nil }
		caughtUp(s.StartJob(lastWordJob(flow.JSON[lastWord[string]](2, quote))).AwaitReady())
		s.Send("visits", 0, 1, "2")
		s.Expect(`{"Word":1}`, `{"Word":"1"}`, `{"Word":"2"}`) // the deploy rewrites the topic
	})
}

type lastWord[W ~string] struct{ Word W }

// lastWordJob keeps the last word of "visits". codec may be nil.
func lastWordJob[W ~string](codec flow.Codec[lastWord[W]]) *stream.Job {
	if codec == nil {
		codec = flow.JSON[lastWord[W]](1)
	}
	keepLast := func(_ lastWord[W], e stream.Event[string]) (lastWord[W], error) { return lastWord[W]{W(e.Value)}, nil }

	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	stream.Total("s", underOneKey(streamtest.WordsOf(j, "visits", 0)), keepLast, stream.StateCodec(codec)).ToTopic("out")
	return j
}
