package streams

import (
	"fmt"
	"reflect"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
)

// Connect makes in the only input of a step, and returns a reader for each input topic. The step reads the
// sources itself if they are already partitioned by the key. Otherwise links repartition the events.
func (in Keyed) Connect(to *graph.Step, withValues bool) map[string]untyped.Reader {
	if !in.SkipsLink {
		return in.Link(to, "in", withValues)
	}

	to.Results.KeyCodec = in.KeyCodec // in.Link would have passed it on
	if in.Partitioner != nil {
		to.PartitionerFunc = in.Partitioner
		to.Partitioner = partitionerName(in.Partitioner)
	}

	readers := make(map[string]untyped.Reader)
	for _, d := range in.directInputs {
		to.ReadSource(d)
		readers[d.Source.Topic] = d.Read
	}
	return readers
}

// newLinkFunc returns the function Keyed.Link. It gives each branch of s a link to the step, and writes the
// branch's events there.
func newLinkFunc(s Stream, keyFuncFor func(*usertopic.Source) KeyFunc) func(*graph.Step, string, bool) map[string]untyped.Reader {
	return func(to *graph.Step, side string, withValues bool) map[string]untyped.Reader {
		fullValues := coding.NewLinkCodec(s.Codec)
		// A count needs only the keys, so its links normally carry no values.
		var values coding.LinkCodec
		var encoding *definition.Encoding
		if withValues {
			values, encoding = fullValues, graph.LinkEncoding(to, s.Codec, "see Stream.WithCodec")
			to.ExposesLinkBytes = to.ExposesLinkBytes || !s.Codec.HidesBytes()
		}

		readers := make(map[string]untyped.Reader)
		for _, b := range s.Branches {
			keyOf := keyFuncFor(b.Step.Source)
			topic := to.AddLink(b.Step, side, encoding)
			readers[topic] = linkReader(topic, values, tombstoneFunc(b.Step, s.Codec.ValueType))

			b.Subscribe(topic, func(c *fanout.FanOut, e untyped.Event, _ *fanout.Node) (err error) {
				// The link can reuse the source's bytes only if no operation has replaced the value, and its
				// codec reads them alike.
				var original []byte
				if s.Codec.DecodesLike(b.SourceCodec) {
					original = c.SourceValue
				}

				record := c.NewLinkRecord()
				*record = kgo.Record{Topic: topic, Timestamp: c.Timestamp, Headers: e.Headers}
				record.Key, err = keyOf(e)
				if err == nil && b.ForwardsTombstone(c) { // the codec may be unable to carry a result of Source.Tombstone
					record.Value, err = values.EncodeTombstone(e.Value, e.Key)
				} else if err == nil {
					record.Value, err = values.Forward(e.Value, original, c.Canonical)

					// Invalid UTF-8 from the producer must not fail an event whose next step might never look
					// at it. EncodeVerbatim keeps that text, and returns any other error unchanged.
					if err != nil && exactjson.HasInvalidText(c.SourceValue) {
						record.Value, err = values.EncodeVerbatim(e.Value, err)
					}
				}
				if err != nil {
					return fmt.Errorf("stream: encoding a %T for step %q: %w", e.Value, to.Name, err)
				}

				// These headers let a Latest keep the results of one key of a fold in order, let a fold keep
				// its deadlines, and mark a replay. Other consumers share e.Headers, so Clip makes append
				// copy them.
				if to.TakesSequences() {
					record.Headers = append(slices.Clip(record.Headers), kgo.RecordHeader{Key: format.StreamSequence, Value: sequenceOf(b.Step, c, e)})
				}
				if c.TimeRange.Exists() && eventtime.KeepsDeadlines(to) {
					record.Headers = append(slices.Clip(record.Headers), c.TimeRange.Header())
				}
				if c.Redriven || (c.IsRedrivenPair && mayReplaceRow(to, topic)) {
					record.Headers = append(slices.Clip(record.Headers), kgo.RecordHeader{Key: format.StreamRedrive, Value: []byte(to.Group)})
				}

				// Updating windows can pass a quiet partition, so a sender cannot tell which events they still take.
				mayBeLate := c.IsDelayed || to.HasUpdatingWindows()
				if mayBeLate && !withValues { // only a late record would show the value, so a failure to encode it must not fail the event
					record.Value, _ = fullValues.Forward(e.Value, original, c.Canonical)
				}
				c.Records = append(c.Records, record)
				return nil
			})
		}
		return readers
	}
}

// mayReplaceRow reports whether the events of a step's input become rows of a Latest or AsOf, directly or through lookups and joins.
func mayReplaceRow(s *graph.Step, input string) bool {
	if s.Kind == definition.KindLatest || s.InputsByTopic[input].IsAsOfTable {
		return true
	}

	passesOn := s.Kind == definition.KindLookup || s.Kind == definition.KindJoin || s.Kind == definition.KindAsOf
	return passesOn && slices.ContainsFunc(s.Links, func(link string) bool { return mayReplaceRow(s.Receivers[link].Step, link) })
}

// sequenceOf returns the value of format.StreamSequence for a result, which is empty if no fold has ordered it.
func sequenceOf(sender *graph.Step, c *fanout.FanOut, result untyped.Event) []byte {
	if sender.Kind == definition.KindFold {
		return rows.SequenceOf(sender.Name, result.Key)
	}
	return []byte(c.Sequence)
}

// linkReader returns a reader that keeps every record. The engine has removed its own headers.
func linkReader(link string, shared coding.LinkCodec, tombstone func(key []byte) (any, error)) untyped.Reader {
	own := shared.WithTombstones(tombstone)

	return func(in untyped.Input) (e untyped.Event, keep bool, err error) {
		values := &own
		if in.Topic != link { // the event was stored from a link that is gone, whose source had its own Source.Tombstone
			values = &shared
		}

		var value any
		decode := func() (err error) {
			value, err = values.Decode(in.Topic, in.Value)
			return err
		}

		// If an earlier deploy has written or accepted the value, a failure is the fault of this one, and not
		// of the event.
		isFromEarlierDeploy := values.HasOtherVersion(in.Value) || (in.Call != nil && in.Call.WaitedBeforeTakeover())
		if isFromEarlierDeploy {
			err = failure.ReadState(decode)
		} else {
			err = decode()
		}
		return untyped.Event{Value: value, Key: in.Key, Time: in.EventTime.UTC(), Headers: in.Headers}, err == nil, err
	}
}

// tombstoneFunc returns Source.Tombstone if s is the step of a source with values of the type t, or else nil.
func tombstoneFunc(s *graph.Step, t reflect.Type) func(key []byte) (any, error) {
	if s.Kind != definition.KindSource || s.Source.Codec.ValueType != t {
		return nil
	}
	return s.Source.Tombstone
}
