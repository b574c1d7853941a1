package eventtime

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests provoke a message, check that it names what the user wrote, and follow its remedy.

// twoCounts counts visits by minute, and passes "KEY COUNT" through a second window.
func twoCounts(config stream.Config, source stream.Source[string]) *stream.Job {
	j, minutes := stream.NewJob("j", config), window.Tumbling(time.Minute, 0)
	first := stream.Count("first", stream.By(stream.From(j, "visits", source), strings.ToLower), minutes)
	second := stream.Count("second", stream.By(first, func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Key, " ", w.Value) }), minutes)
	stream.Map(second, func(w stream.Windowed[string, int64]) string { return w.Key }).To("out", nil, nil)
	return j
}

func awaitAdvice(s *streamtest.Cluster, texts ...string) {
	s.Helper()
	for _, text := range texts {
		s.Await(text, func() bool { return strings.Contains(s.Logged(), text) })
	}
	require.NotRegexp(s, `Spec\b|Transform|service`, s.Logged())
}

func TestAdviceForDisorder(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(twoCounts(stream.Config{}, stream.Source[string]{Grace: time.Second})).AwaitReady()
		s.Send("visits", 0, 2, "a")
		s.Send("visits", 0, 0, "late")
		awaitAdvice(s, "raise Source.Grace of visits to 2m0s", "to finish them without one, set Source.IdleTimeout or Config.Bounded")
		m.Stop()
		s.Send("visits", 0, 12, "b")
		s.Send("visits", 0, 10, "c")
		require.NoError(s, s.StartJob(twoCounts(stream.Config{Bounded: true}, stream.Source[string]{Grace: 2 * time.Minute})).Wait())
		s.Expect("a 1", "b 1", "c 1")
	})
}

func TestAdviceForAQuietPartition(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		start := func(idle time.Duration) *streamtest.Member {
			return s.StartJob(twoCounts(stream.Config{Partitions: 1}, stream.Source[string]{Grace: time.Second, IdleTimeout: idle})).AwaitReady()
		}
		m := start(0)
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 2, "b")
		const remedy = "partition 1 of visits does not advance; check its producers and its lag, and if it is idle, set Source.IdleTimeout"
		awaitAdvice(s, remedy)
		require.Equal(s, remedy, m.Health().Steps[1].Health.Partitions[0].EventTime.Remedy)
		m.Stop()

		m = start(time.Minute)
		s.Expect("a 1", "b 1")
		s.Epoch = time.Now()
		s.Send("visits", 1, -2, "delayed")
		awaitAdvice(s, "no setting takes it back", "raise Source.IdleTimeout above the producers' longest delay")
		m.Stop()

		time.Sleep(10 * time.Minute)
		start(150 * time.Second)
		time.Sleep(3 * time.Minute)
		s.Epoch = time.Now()
		s.Send("visits", 1, -2, "delayed")
		s.Expect("a 1", "b 1", "delayed 1")
	})
}

// The event of the fast clock is read after its time has passed, so only its record's timestamp shows that the time is wrong.
func TestAdviceForAFastClock(t *testing.T) {
	tier.Long(t)
	minutes := map[string]int{"fast": 1, "a": 0, "b": 2}
	for _, isFollowed := range []bool{false, true} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			source := stream.Source[string]{Grace: time.Second, Time: func(e stream.Event[string]) (time.Time, error) {
				return s.Epoch.Add(time.Duration(minutes[e.Value]) * time.Minute), nil
			}}
			s.Send("visits", 0, 0, "fast", "a")
			s.Send("visits", 0, 2, "b")
			if !isFollowed {
				j := stream.NewJob("j", stream.Config{})
				streamtest.WriteWindowCounts(stream.Count("count", stream.ByRecordKey(stream.From(j, "visits", source)), window.Tumbling(time.Minute, 0)))
				s.StartJob(j)
				awaitAdvice(s, "set Config.DeadLetters, and Source.MaxClockSkew of visits to at most a positive Source.Grace")
				return
			}

			source.MaxClockSkew = source.Grace
			s.StartJob(twoCounts(stream.Config{DeadLetters: true}, source))
			s.Expect("a 1")
			awaitAdvice(s, "or raise Source.MaxClockSkew")
		})
	}
}

func TestAdviceForAnOvertakenTimer(t *testing.T) {
	job := func(options ...stream.StepOption) *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		visits := stream.By(stream.From(j, "visits", stream.Source[string]{Grace: 5 * time.Minute}), strings.ToLower)
		stream.Fold("silence", visits, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.SetTimer("silent", e.Time.Add(time.Minute))
			return nil
		}, func(k *stream.Key[string, int, string], _ string) error {
			k.Emit(k.Key)
			return nil
		}, options...).To("out", nil, nil)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(job(stream.AnyOrder())).AwaitReady()
		s.Send("visits", 0, 0, "a")
		s.Send("visits", 0, 2, "a")
		awaitAdvice(s, "remove the option AnyOrder")
		m.Stop()
		s.StartJob(job()).AwaitReady()
		s.Send("visits", 0, 10, "b")
		s.Send("visits", 0, 12, "b")
		s.Send("visits", 0, 30, "c")
		s.Expect("a", "b", "b")
	})
}

func TestErrorsNameTheSettingsOfAJob(t *testing.T) {
	type source = stream.Source[string]
	seen := flow.NewMap[string, int]("seen", flow.JSON[int](1))
	now := time.Now()
	run := func(config source, timestamp time.Time, options ...stream.StepOption) error {
		j := stream.NewJob("j", stream.Config{})
		stream.Fold("f", stream.ByRecordKey(stream.From(j, "visits", config)), func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
			seen.Of(k).Put("a", 1)
			return nil
		}, nil, append(options, stream.AnyOrder())...).To("out", nil, nil)
		d, err := stream.NewTestDriver(j)
		if err != nil {
			return err
		}
		return d.SendRecords(&kgo.Record{Topic: "visits", Key: []byte("a"), Value: []byte(`"a"`), Timestamp: timestamp})
	}
	present := func(stream.Event[string]) (time.Time, error) { return now, nil }
	failing := func(stream.Event[string]) (time.Time, error) { return now, errors.New("no") }
	for want, err := range map[string]error{
		"IdleTimeout 1ms":               run(source{IdleTimeout: time.Millisecond}, now),
		"Source.Time failed":            run(source{Time: failing}, now),
		"or set Source.Time":            run(source{}, time.UnixMilli(-1)),
		"or raise Source.MaxClockSkew":  run(source{Time: present}, now.Add(-time.Hour)),
		"the option stream.Collections": run(source{}, now),
	} {
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), "Spec")
	}
	require.NoError(t, run(source{Time: present}, time.UnixMilli(-1), stream.Collections(seen)))
	require.NoError(t, run(source{Time: present, MaxClockSkew: 2 * time.Hour}, now.Add(-time.Hour), stream.Collections(seen)))
}

func TestAStartNamesAClockThatTheBrokersReject(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Fake.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			topic := r.(*kmsg.ProduceRequest).Topics[0]
			refusal := []kmsg.ProduceResponseTopicPartition{{ErrorCode: kerr.InvalidTimestamp.Code}}
			response := r.ResponseKind().(*kmsg.ProduceResponse)
			response.Topics = []kmsg.ProduceResponseTopic{{Topic: topic.Topic, TopicID: topic.TopicID, Partitions: refusal}}
			return response, nil, true
		})
		require.ErrorContains(s, s.StartJob(streamtest.VisitJob(stream.Config{}, "sum")).Wait(), "j.definition: this member's clock disagrees")
	})
}

// brokenCodec panics when it decodes.
type brokenCodec struct{ flow.Codec[string] }

func (brokenCodec) Decode([]byte, int) (string, error) { panic("broken codec") }

func TestAnUndecodableRecordIsNotBlamedOnItsTime(t *testing.T) {
	present := func(stream.Event[string]) (time.Time, error) { return time.Now(), nil }
	for cause, source := range map[string]stream.Source[string]{
		"decoding a string": {Time: present},
		"broken codec":      {Time: present, Codec: brokenCodec{flow.JSON[string](1)}},
	} {
		j := stream.NewJob("j", stream.Config{})
		stream.From(j, "visits", source).To("out", nil, nil)
		d, err := stream.NewTestDriver(j)
		require.NoError(t, err)

		err = d.SendRecords(&kgo.Record{Topic: "visits", Value: []byte("12"), Timestamp: time.Now()})
		require.ErrorContains(t, err, cause)
		require.NotErrorIs(t, err, flow.ErrTimestamp)
		require.NotContains(t, err.Error(), "Source.Time")
	}
}

// echoJob passes the visits through a fold behind a link.
func echoJob(config stream.Config, source stream.Source[string], check func(string) error, options ...stream.StepOption) *stream.Job {
	j := stream.NewJob("j", config)
	stream.Fold("echo", stream.By(stream.From(j, "visits", source), strings.ToLower), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
		k.Emit(e.Value)
		return check(e.Value)
	}, nil, options...).To("out", nil, nil)
	return j
}

func neverFail(string) error { return nil }

func TestAdviceForAFoldBehindAQuietPartition(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		m := s.StartJob(echoJob(stream.Config{}, stream.Source[string]{}, neverFail)).AwaitReady()
		s.Send("visits", 0, 0, "a")
		awaitAdvice(s, "the watermark is not advancing")
		require.Regexp(s, "so events and timers wait.*Source.IdleTimeout.*Fold.*AnyOrder", s.Logged())
		m.Stop()
		m = s.StartJob(echoJob(stream.Config{}, stream.Source[string]{}, neverFail, stream.AnyOrder()))
		s.Send("visits", 0, 1, "b")
		s.Expect("b")
		m.Stop()
		s.StartJob(echoJob(stream.Config{}, stream.Source[string]{IdleTimeout: time.Minute}, neverFail))
		s.Expect("a", "b")
	})
}

func TestAdviceForALateEventOfAnUnorderedFold(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(echoJob(stream.Config{}, stream.Source[string]{Grace: time.Second}, neverFail, stream.AnyOrder())).AwaitReady()
		s.Send("visits", 0, 10, "a")
		s.Send("visits", 0, 0, "late")
		awaitAdvice(s, "an event came too late")
		require.Regexp(s, "too late.*AnyOrder.*remove Source.Grace", s.Logged())
		require.NotRegexp(s, "too late.*window", s.Logged())
		m.Stop()
		s.StartJob(echoJob(stream.Config{}, stream.Source[string]{}, neverFail, stream.AnyOrder()))
		s.Send("visits", 0, 0, "delayed")
		s.Expect("a", "delayed")
	})
}

func TestMessageOfATransientErrorNamesTheKey(t *testing.T) {
	fail := func(string) error { return persistence.ErrTransient }
	failTime := func(stream.Event[string]) (time.Time, error) { return time.Time{}, persistence.ErrTransient }
	for _, source := range []stream.Source[string]{{}, {Time: failTime}} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.StartJob(echoJob(stream.Config{DeadLetters: true}, source, fail, stream.AnyOrder())).AwaitReady()
			s.Send("visits", 0, 0, "a")
			awaitAdvice(s, "a transient error")
			require.Regexp(s, `a transient error.* event \d+ .* key \\"a\\"`, s.Logged())
		})
	}
}

func TestMessageOfAKeylessEventNamesItsInputAndARemedy(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "")
		require.NoError(s, s.StartJob(streamtest.VisitJob(stream.Config{DeadLetters: true, Bounded: true}, "direct")).Wait())
		require.Regexp(s, `"dead letter".* input=visits .*the event has no key; .*stream.By`, s.Logged())
	})
}

func TestMessageOfAnUnwritableWindowShowsItsTime(t *testing.T) {
	for want, value := range map[string]string{"encoded": "\xff", "written": strings.Repeat("a", 3<<20)} {
		for _, windows := range []window.Windows{window.Tumbling(time.Minute, 0), window.Sessions(time.Minute, 0)} {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				j := stream.NewJob("j", stream.Config{})
				stream.Aggregate("a", stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{})), windows,
					func(string, stream.Event[string]) (string, error) { return value, nil }).To("out", nil, nil)
				s.Send("visits", 0, 0, "a")
				require.Regexp(s, fmt.Sprintf(`entry %d\b.* cannot be %s`, s.Epoch.UnixMilli(), want), s.StartJob(j).Wait())
			})
		}
	}
}
