package stream_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func TestMistakesInTheDefinition(t *testing.T) {
	type words = stream.Stream[string]
	minutes := window.Tumbling(time.Minute, 0)
	count := func(name string, s words, w window.Windows) {
		stream.Count(name, stream.By(s, streamtest.FirstLetter), w).To("out", nil, nil)
	}
	aggregate := func(s words, w window.Windows, options ...stream.StepOption) {
		stream.Aggregate("a", stream.ByRecordKey(s), w, func(n int, _ stream.Event[string]) (int, error) { return n, nil }, options...).To("out", nil, nil)
	}
	for want, define := range map[string]func(*stream.Job, words){
		"nothing consumes the result of Filter at ": func(_ *stream.Job, s words) { s.Filter(func(string) bool { return true }) },
		"mistakes_test.go:":                         func(_ *stream.Job, s words) { stream.Count("c", stream.ByRecordKey(s), minutes) },
		"nothing consumes the result of By at ":     func(_ *stream.Job, s words) { stream.By(s, streamtest.FirstLetter) },
		`two steps are named "c"`:                   func(_ *stream.Job, s words) { count("c", s, minutes); count("c", s, minutes) },
		`step name "a.b": must have`:                func(_ *stream.Job, s words) { count("a.b", s, minutes) },
		"reserved for sources":                      func(_ *stream.Job, s words) { count("source-other", s, minutes) },
		`"removed" is in Config.Removed`:            func(_ *stream.Job, s words) { count("removed", s, minutes) },
		"topic words is read twice":                 func(j *stream.Job, _ words) { streamtest.WordsOf(j, "words", 0).To("out", nil, nil) },
		"a cycle":                                   func(_ *stream.Job, s words) { s.To("words", nil, nil) },
		`To: topic "a b"`:                           func(_ *stream.Job, s words) { s.To("a b", nil, nil) },
		"To: topic j.late: names that start":        func(_ *stream.Job, s words) { s.To("j.late", nil, nil) },
		"From: topic j.late: names that start":      func(j *stream.Job, _ words) { streamtest.WordsOf(j, "j.late", 0).To("out", nil, nil) },
		"the limit is 249": func(j *stream.Job, _ words) {
			count("long", streamtest.WordsOf(j, strings.Repeat("x", 234), 0), minutes)
		},
		"Grace -1s": func(j *stream.Job, _ words) { streamtest.WordsOf(j, "b", -time.Second).To("out", nil, nil) },
		"Wait -1s": func(j *stream.Job, _ words) {
			stream.From(j, "b", stream.Source[int]{Wait: -time.Second}).To("out", nil, nil)
		},
		"Wait 1.5ms": func(j *stream.Job, _ words) {
			stream.From(j, "b", stream.Source[int]{Wait: 1500 * time.Microsecond}).To("out", nil, nil)
		},
		"Wait 1s and Grace 1m0s": func(j *stream.Job, _ words) {
			stream.From(j, "b", stream.Source[int]{Wait: time.Second, Grace: time.Minute}).To("out", nil, nil)
		},
		"have Wait 0s and 1s": func(j *stream.Job, s words) {
			both := stream.Merge(s, stream.From(j, "b", stream.Source[string]{Wait: time.Second}))
			stream.Count("c", stream.CoPartitioned(stream.ByRecordKey(both), nil), minutes).To("out", nil, nil)
		},
		"only one of the sources": func(j *stream.Job, s words) {
			both := stream.Merge(s, stream.From(j, "b", stream.Source[string]{ArrivalTime: true}))
			stream.Count("c", stream.CoPartitioned(stream.ByRecordKey(both), nil), minutes).To("out", nil, nil)
		},
		"IdleTimeout 1ms": func(j *stream.Job, _ words) {
			stream.From(j, "b", stream.Source[int]{IdleTimeout: time.Millisecond}).To("out", nil, nil)
		},
		"Map: the function is nil":    func(_ *stream.Job, s words) { stream.Map[string, int](s, nil).To("out", nil, nil) },
		"WithCodec: the codec is nil": func(_ *stream.Job, s words) { s.WithCodec(nil).To("out", nil, nil) },
		"versions start at 1":         func(_ *stream.Job, s words) { aggregate(stream.Merge(s.WithCodec(flow.JSON[string](0))), minutes) },
		`belongs to job "other"`: func(_ *stream.Job, s words) {
			stream.Merge(s, streamtest.WordsOf(stream.NewJob("other", stream.Config{}), "b", 0)).To("out", nil, nil)
		},
		"from 9 steps and sources": func(j *stream.Job, s words) {
			for topic := range strings.SplitSeq("abcdefgh", "") {
				s = stream.Merge(s, streamtest.WordsOf(j, topic, 0))
			}
			count("c", s, minutes)
		},
		"key type float64": func(_ *stream.Job, s words) {
			stream.Count("c", stream.By(s, func(string) float64 { return 0 }), minutes).To("out", nil, nil)
		},
		"$.hidden: JSON drops": func(_ *stream.Job, s words) {
			type state struct{ hidden int }
			stream.Aggregate("a", stream.ByRecordKey(s), minutes, func(a state, _ stream.Event[string]) (state, error) { return state{a.hidden + 1}, nil }).To("out", nil, nil)
		},
		"see Stream.WithCodec": func(_ *stream.Job, s words) {
			values := stream.ByRecordKey(stream.Map(s, func(s string) any { return s }))
			stream.Join("j", values, values, stream.Within{}).To("out", nil, nil)
		},
		"Before -1s": func(_ *stream.Job, s words) {
			stream.Join("j", stream.ByRecordKey(s), stream.ByRecordKey(s), stream.Within{Before: -time.Second}).To("out", nil, nil)
		},
		"Windows: required":          func(_ *stream.Job, s words) { count("c", s, window.Windows{}) },
		"set Source.Grace":           func(_ *stream.Job, s words) { count("c", s, window.Tumbling(time.Minute, time.Second)) },
		"could connect two sessions": func(_ *stream.Job, s words) { aggregate(s, window.Sessions(time.Minute, 0), stream.AnyOrder()) },
		"but the state is a int":     func(_ *stream.Job, s words) { aggregate(s, minutes, stream.StateCodec(flow.Bytes())) },
		"an option is nil":           func(_ *stream.Job, s words) { aggregate(s, minutes, nil) },
		"only a Fold has collections": func(_ *stream.Job, s words) {
			aggregate(s, minutes, stream.Collections(flow.NewMap[string]("m", flow.Bytes())))
		},
	} {
		j := stream.NewJob("j", stream.Config{Removed: []string{"removed"}})
		s := streamtest.WordsOf(j, "words", 0)
		s.To("copy", nil, nil)
		define(j, s)
		_, err := j.Describe()
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), "\n", "one mistake has one message")
		require.EqualError(t, j.Run(t.Context()), err.Error(), "without brokers")
	}
}

func TestAllMistakesAreReportedTogether(t *testing.T) {
	_, err := stream.NewTestDriver(stream.NewJob("a.b", stream.Config{Partitions: -1}))
	for _, want := range []string{`job name "a.b"`, "Partitions -1", "it reads no topic"} {
		require.ErrorContains(t, err, want)
	}
	require.PanicsWithValue(t, "stream: To was given a zero Stream or Keyed; use the result of From or of another operation", func() { stream.Stream[int]{}.To("out", nil, nil) })
}

func TestAStepReadsItsSourceWithoutALinkIfItCan(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.Count("c", stream.ByRecordKey(stream.Map(streamtest.WordsOf(j, "words", 0), streamtest.FirstLetter)), window.Tumbling(time.Minute, 0)).To("out", nil, nil)
	d, err := j.Describe()
	require.NoError(t, err)
	require.Len(t, d.Steps, 1)
	require.Equal(t, []stream.Input{{Topic: "words"}}, d.Steps[0].Inputs)
}
