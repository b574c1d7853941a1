package streams

import (
	"context"
	"reflect"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/graph/sampling"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// From checks a source's settings, adds its step, and returns its events. The source's step runs only if it gets a
// link or an output.
func From(j *graph.Job, source *usertopic.Source, t reflect.Type) Stream {
	topic := source.Topic
	j.CheckTopic("From", topic)
	if source.Grace < 0 || source.Grace%time.Millisecond != 0 {
		j.Failf("From %s: Grace %v: must be whole milliseconds, and not negative", topic, source.Grace)
	}
	if source.Wait < 0 || source.Wait%time.Millisecond != 0 {
		j.Failf("From %s: Wait %v: must be whole milliseconds, and not negative", topic, source.Wait)
	}
	if source.Wait > 0 && source.Grace > 0 {
		j.Failf("From %s: Wait %v and Grace %v: set only one; both wait, and Grace also makes all older events late", topic, source.Wait, source.Grace)
	}

	if source.HasArrivalTime {
		useArrivalTime(j, source)
	}

	if source.Codec == nil {
		source.Codec = coding.Default(t)
	}
	source.Codec = j.BindCodec(source.Codec, topic, false)

	s := j.NewStep(graph.SourcePrefix+strings.ReplaceAll(topic, ".", "_"), definition.KindSource)
	s.ReadSource(usertopic.DirectInput{Source: source, Read: source.Read})
	s.Results.SourceCodec = source.Codec
	j.KnownCodecs = append(j.KnownCodecs, source.Codec)

	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		p := program.Program{
			Codec:               codecs.Erase(program.NoState),
			KeepsEvent:          true, // the fold assigns to no field of its record, so it needs no copy
			FoldsInEventBatches: true, // there is no state, and program.keyOf gives all records one key, so they can share a call
			KeepsValue:          source.Codec.HidesBytes(),

			Fold: func(_ context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
				return forwardSourceRecord(s, k, record, a)
			},
		}

		// It forwards each event at once, so the events in its links are as far out of order as the grace
		// period allows.
		p.Time.LinkDelay = source.Grace
		return p, nil
	})
	return Stream{Usage: j.NewUsage("From"), Branches: []*graph.Branch{s.Results}, Codec: source.Codec, directInputs: s.DirectInputs}
}

// arrivalIdleTimeout is the shortest that the engine allows. It checks twice a second, so the time is up to
// 1.5 s behind the clock.
const arrivalIdleTimeout = time.Second

func useArrivalTime(j *graph.Job, s *usertopic.Source) {
	hasOtherSettings := s.TimeOf != nil || s.Wait != 0 || s.Grace != 0 || s.MaxClockSkew != 0 || s.IdleTimeout != 0
	if hasOtherSettings {
		j.Failf("From %s: ArrivalTime replaces Time, Wait, Grace, MaxClockSkew and IdleTimeout; remove those settings", s.Topic)
	}
	s.IdleTimeout = arrivalIdleTimeout
}

// forwardSourceRecord is the fold of a source's step. It passes a record to the outputs, and to the links whose steps take it.
func forwardSourceRecord(s *graph.Step, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
	k.Unchanged()
	c := publish.NewFanOut(s, a, untyped.UTC(a.EventTime))
	defer c.Recycle()
	c.SourceValue = record.Value

	// The links for which the event is late share one late record. If no other consumer remains, the value is
	// not even decoded.
	if c.Excluded != nil {
		k.Deliver(publish.LateEvent(s, a, c.Excluded))
		if len(c.Excluded) == len(s.Results.Consumers) {
			return nil
		}
	}

	e, canonical, err := s.Source.ReadCanonical(untyped.Input{Record: record, EventTime: c.Timestamp, Decoded: k.TakeDecoded()})
	c.Canonical = canonical
	if err == nil {
		err = s.Results.Push(c, e)
		sampling.EventKeys(k, record.Value, c.Records)
	}
	partlyLate := publish.PartlyLateLinks(s, a, c)
	if partlyLate != nil {
		k.Deliver(partlyLate...)
	} else if reachedAllConsumers := err == nil && c.Excluded == nil; reachedAllConsumers {
		c.EmitInEventBatch(k, s.Links, s.Job.Config.DeadLetters)
	}

	// EmitInEventBatch may have taken the records. With dead letters, an error here is one of decoding, so all
	// consumers miss the event.
	if !s.Job.Config.DeadLetters {
		k.Emit(c.Records...)
		return err
	}
	c.NoteOutcome(&s.Results.Node, err)
	k.Deliver(c.Deliveries(c.Missed)...)
	return nil
}
