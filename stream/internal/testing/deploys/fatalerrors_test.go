package deploys

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/testing/kgosamples"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file checks that the manual's refusals hold on each path by which an event or an option reaches a step.

// runWithEachKeying runs a test for each way of grouping a source's events.
func runWithEachKeying(t *testing.T, name string, test func(s *streamtest.Cluster, keyed streamtest.KeyFunc)) {
	for keying, keyed := range map[string]streamtest.KeyFunc{
		"By":          streamtest.ByValue,
		"ByRecordKey": stream.ByRecordKey[string],
		"CoPartitioned": func(in stream.Stream[string]) stream.Keyed[string, string] {
			return stream.CoPartitioned(streamtest.ByValue(in), nil)
		},
	} {
		t.Run(name+"/"+keying, func(t *testing.T) { streamtest.Run(t, 1, func(s *streamtest.Cluster) { test(s, keyed) }) })
	}
}

// minuteCountJob returns a job whose step "count" writes "KEY COUNT" for each minute.
func minuteCountJob(config stream.Config, source stream.Source[string], keyed streamtest.KeyFunc) *stream.Job {
	j := stream.NewJob("j", config)
	streamtest.WriteWindowCounts(stream.Count("count", keyed(stream.From(j, "visits", source)), window.Tumbling(time.Minute, 0)))
	return j
}

func TestAnInvalidEventTimeStopsTheJobOrBecomesADeadLetter(t *testing.T) {
	tier.Long(t)
	datingBadAt := func(at func() time.Time) stream.Source[string] {
		return stream.Source[string]{Time: func(e stream.Event[string]) (time.Time, error) {
			if e.Value == "bad" {
				return at(), nil
			}
			return e.Time, nil
		}}
	}

	for name, c := range map[string]struct {
		source stream.Source[string]
		minute int // of the bad record's timestamp; the member's clock is at minute 60
	}{
		"missing":             {datingBadAt(func() time.Time { return time.Time{} }), 0},
		"ahead of its record": {datingBadAt(time.Now), 0},
		"ahead of the clock":  {stream.Source[string]{MaxClockSkew: time.Minute}, 115},
	} {
		runWithEachKeying(t, name, func(s *streamtest.Cluster, keyed streamtest.KeyFunc) {
			s.Send("visits", 0, c.minute, "bad")
			s.Send("visits", 0, 1, "a")
			s.Send("visits", 0, 3, "b")
			require.ErrorIs(s, s.StartJob(minuteCountJob(stream.Config{}, c.source, keyed)).Wait(), flow.ErrTimestamp)

			s.StartJob(minuteCountJob(stream.Config{DeadLetters: true}, c.source, keyed))
			s.Expect("a 1")
			require.Equal(s, []string{"count bad"}, streamtest.MissedBy(s.AwaitRecords("j.dead-letters", 1)))
			require.Empty(s, s.Read("j.late", 0))
		})
	}
}

// MaxClockSkew compares the two times with each other, so it accepts the event.
func TestAClockThatSetsBothTimesMakesNoEventLate(t *testing.T) {
	tier.Long(t)
	for name, wait := range map[string]time.Duration{"default": 0, "Wait": time.Second} {
		runWithEachKeying(t, name, func(s *streamtest.Cluster, keyed streamtest.KeyFunc) {
			source := stream.Source[string]{Time: streamtest.RecordTime, MaxClockSkew: time.Minute, Wait: wait}
			s.Send("visits", 0, 115, "fast")
			s.Send("visits", 0, 1, "a")
			s.Send("visits", 0, 3, "b")
			s.StartJob(minuteCountJob(stream.Config{DeadLetters: true}, source, keyed)).AwaitReady()

			s.Expect("a 1")
			require.Empty(s, s.Read("j.dead-letters", 0))
		})
	}
}

func TestALossOfStateOrEventsFailsEveryStart(t *testing.T) {
	tier.Long(t)
	for message, lose := range map[string]func(s *streamtest.Cluster){
		"j.count.state was deleted": func(s *streamtest.Cluster) { s.DeleteTopics("j.count.state") },
		"SnapshotsEmptied":          func(s *streamtest.Cluster) { s.DeleteRecordsBefore(s.Ends("j.count.state")) },
		"OffsetBelowInput": func(s *streamtest.Cluster) {
			s.Send("visits", 0, 2, "b")
			s.DeleteRecordsBefore(s.Ends("visits"))
		},
		"InputRecreated": func(s *streamtest.Cluster) {
			s.DeleteTopics("visits")
			s.CreateTopic("visits", 1, nil)
			s.Producer = nil // it has cached the old topic ID
		},
	} {
		runWithEachKeying(t, message, func(s *streamtest.Cluster, keyed streamtest.KeyFunc) {
			j := minuteCountJob(stream.Config{DeadLetters: true}, stream.Source[string]{}, keyed)
			s.Send("visits", 0, 0, "a")
			s.Send("visits", 0, 2, "b")
			m := s.StartJob(j)
			s.Expect("a 1")
			m.Stop()

			lose(s)
			s.Send("visits", 0, 2, "b", "b")
			s.Send("visits", 0, 4, "c") // would close the incomplete window of "b"

			s.RequireRefusal(j, message)
			s.RequireRefusal(j, message)
			s.Expect("a 1")
		})
	}
}

func TestEachStepThatWaitsOnACycleNeedsArrivalTime(t *testing.T) {
	type keyed = stream.Keyed[string, string]
	onTimer := func(*streamtest.WordKey, string) error { return nil }
	within := stream.Within{After: time.Minute}

	for name, feedBack := range map[string]func(back, other keyed){
		"Count": func(back, other keyed) {
			stream.Count("step", stream.Both(back, other), window.Tumbling(time.Minute, 0)).To("back", nil, nil)
		},
		"LeftJoin":  func(back, other keyed) { stream.LeftJoin("step", other, back, within).To("back", nil, nil) },
		"OuterJoin": func(back, other keyed) { stream.OuterJoin("step", back, other, within).To("back", nil, nil) },
		"AsOf":      func(back, other keyed) { stream.AsOf("step", other, back, nil).To("back", nil, nil) },
		"timers": func(back, other keyed) {
			ignore := func(*streamtest.WordKey, stream.Event[stream.Pair[string, string]]) error { return nil }
			both := stream.CoPartitioned(stream.Both(back, other), nil)
			stream.Fold("step", both, ignore, onTimer, stream.AnyOrder()).To("back", nil, nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			describe := func(source stream.Source[string]) error {
				j := stream.NewJob("j", stream.Config{Feedback: []string{"back"}})
				feedBack(streamtest.ByValue(stream.From(j, "back", source)), streamtest.ByValue(stream.From(j, "other", source)))
				_, err := j.Describe()
				return err
			}

			require.ErrorContains(t, describe(stream.Source[string]{}), `step "step" waits for the time of topic back`)
			require.NoError(t, describe(stream.Source[string]{ArrivalTime: true}))
		})
	}
}

// withStepOption returns a configuration that gives each step the option.
func withStepOption(option persistence.Option) stream.Config {
	return stream.Config{StepOptions: func(string) []persistence.Option { return []persistence.Option{option} }}
}

func TestAJobRejectsTheKgoOptionsThatAModuleRejects(t *testing.T) {
	tier.Long(t)
	reasons := map[string]string{"BalanceRacks": "with several inputs"}
	for _, policy := range kafkaopts.Policies {
		if policy.Treatment == kafkaopts.Rejected {
			reasons[policy.Name] = policy.Why
		}
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		samples := kgosamples.Given()
		samples["Balancers"] = []kgo.Opt{kgo.Balancers(kgo.StickyBalancer())}
		reasons["Balancers"] = "with several inputs"

		for name, reason := range reasons {
			option := persistence.Kafka(samples[name]...)
			_, err := streamtest.VisitJob(stream.Config{}, "both").NewMember(s.MemberOptions(option)...)
			require.ErrorContains(s, err, reason, "%s for the member", name)

			_, err = streamtest.VisitJob(withStepOption(option), "both").NewMember(s.MemberOptions()...)
			require.ErrorContains(s, err, reason, "%s in StepOptions", name)
		}
	})
}

func TestADecimalKeyWithoutItsSchemaIsRefusedOnlyAsANumber(t *testing.T) {
	key := []byte(`{"id":"Au4="}`)

	_, err := debezium.Table[int64, streamtest.Team]().KeyCodec.Decode(key, 1)
	require.ErrorContains(t, err, "decimal.handling.mode")
	_, err = debezium.Table[json.Number, streamtest.Team]().KeyCodec.Decode(key, 1)
	require.ErrorContains(t, err, "decimal.handling.mode")

	text, err := debezium.Table[string, streamtest.Team]().KeyCodec.Decode(key, 1)
	require.NoError(t, err)
	require.Equal(t, "Au4=", text)
}
