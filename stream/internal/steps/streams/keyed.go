package streams

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
)

// Keyed is a stream.Keyed without its types.
type Keyed struct {
	Usage        *graph.Usage
	Codec        *coding.Codec           // of the stream
	KeyCodec     *coding.Codec           // see graph.Branch
	directInputs []usertopic.DirectInput // see Stream
	SkipsLink    bool                    // the partitions of those sources group the events already
	Partitioner  kgo.PartitionerHasher   // not nil after CoPartitioned
	// Link makes the senders write the events to one side of a step, and returns a reader for each topic. Without
	// withValues, the events arrive with zero values.
	Link func(to *graph.Step, side string, withValues bool) map[string]untyped.Reader
}

// KeyFunc returns the encoded key of an event.
type KeyFunc = func(untyped.Event) ([]byte, error)

// By groups the events by a computed key.
func (s Stream) By(keyType reflect.Type, hasFunction bool, keyOf KeyFunc) Keyed {
	return s.groupBy("By", hasFunction, func(*usertopic.Source) KeyFunc { return keyOf }).withSampledKeys(keyType)
}

// groupBy is like By, but lets the key function depend on the source. keyFuncFor gets nil for a step that
// reads no source.
func (s Stream) groupBy(operation string, hasFunction bool, keyFuncFor func(*usertopic.Source) KeyFunc) Keyed {
	j := s.Usage.Consume(operation)
	j.Require(hasFunction, operation, "the function")

	// A step reads the sources itself only after CoPartitioned, which must then check the computed keys.
	inputs := slices.Clone(s.directInputs)
	for i, in := range inputs {
		keyOf := keyFuncFor(in.Source)
		inputs[i] = mapDirectInputs([]usertopic.DirectInput{in}, func(e untyped.Event) (_ untyped.Event, keep bool, err error) {
			e.Key, err = keyOf(e)
			return e, true, err
		})[0]
		inputs[i].ComputesKey = true
	}
	return Keyed{Usage: j.NewUsage(operation), Codec: s.Codec, directInputs: inputs, Link: newLinkFunc(s, keyFuncFor)}
}

func recordKey(e untyped.Event) ([]byte, error) {
	if len(e.Key) == 0 {
		return nil, flow.ErrNoKey
	}
	return e.Key, nil
}

// ByRecordKey groups the events by their present keys. The next step can usually read the source itself, with two
// exceptions. Merged sources need a link, because each source may have the same key in a different partition. A
// topic that is fed back needs a link, because the job may not use the same partitioner as the topic's other
// producers.
func (s Stream) ByRecordKey() Keyed {
	j := s.Usage.Consume("ByRecordKey")
	link := newLinkFunc(s, func(*usertopic.Source) KeyFunc { return recordKey })
	isFedBack := slices.ContainsFunc(s.directInputs, func(in usertopic.DirectInput) bool { return j.IsFeedback(in.Source.Topic) })
	skipsLink := s.directInputs != nil && !s.isMerged && !isFedBack
	grouped := Keyed{Usage: j.NewUsage("ByRecordKey"), Codec: s.Codec, directInputs: s.directInputs, SkipsLink: skipsLink, Link: link}

	// The keys stay as they are, so outputs can still write them with the codec that has read them.
	var keyCodec *coding.Codec
	for _, b := range s.Branches {
		if b.KeyType == reflect.TypeFor[string]() { // any other key becomes a string, which its codec cannot write
			keyCodec = cmp.Or(keyCodec, b.KeyCodec)
		}
	}
	return grouped.withKeyCodec(keyCodec)
}

// ByDecodedKey groups the events by their decoded record keys. A nil codec reads the keys as text.
func (s Stream) ByDecodedKey(t *untyped.KeyType, codec *coding.Codec) Keyed {
	j := s.Usage.Consume("ByDecodedKey")
	if slices.ContainsFunc(s.Branches, func(b *graph.Branch) bool { return b.KeyType != nil }) {
		j.Failf("ByDecodedKey: the result of %s has the keys of a step or table, not the keys of source records; use By", s.Usage.CallSite)
	}
	if codec == nil {
		codec = j.DefaultKeyCodec(t.GoType, "ByDecodedKey", "pass a codec")
	}
	j.CheckCodec("ByDecodedKey", codec)
	codec = codec.ForTopic("", true) // its variant for keys; each source or output adds its topic

	grouped := s.groupBy("ByDecodedKey", true, func(from *usertopic.Source) KeyFunc {
		if from == nil {
			return decodedKey(t, codec)
		}
		inTopic := codec.ForTopic(from.Topic, true) // the topic decides which schema an ID stands for
		from.AddKeyCodec(inTopic)
		return decodedKey(t, inTopic)
	})
	return grouped.withKeyCodec(codec)
}

// decodedKey returns a function that decodes a record's key with codec, and encodes it as the key of a step.
func decodedKey(t *untyped.KeyType, codec *coding.Codec) KeyFunc {
	return func(e untyped.Event) ([]byte, error) {
		if e.Key == nil {
			return nil, flow.ErrNoKey
		}

		// Only the last error advises a change: a transient or fatal error, or an unknown schema ID, does not
		// show that the type is wrong.
		key, err := codec.Decode(e.Key, codec.Newest)
		if failure.SparesRecord(err) {
			return nil, err
		}
		if errors.Is(err, errdefs.ErrUnknownSchema) {
			return nil, fmt.Errorf("decoding the key %.100q: %w", e.Key, err)
		}
		if err != nil {
			return nil, fmt.Errorf("decoding the key %.100q as a %v: %w%s; change the type or the codec of ByDecodedKey",
				e.Key, t.GoType, err, codec.ExplainDecodeError(e.Key))
		}
		return t.Encode(key)
	}
}

// withKeyCodec passes a codec, which may be nil, on to the results of the steps that read in. Of two sides,
// the left one counts.
func (in Keyed) withKeyCodec(codec *coding.Codec) Keyed {
	link := in.Link
	in.KeyCodec = codec
	in.Link = func(to *graph.Step, side string, withValues bool) map[string]untyped.Reader {
		to.Results.KeyCodec = cmp.Or(to.Results.KeyCodec, codec)
		return link(to, side, withValues)
	}
	return in
}

// Both merges two inputs into a stream of pairs, each with one side. It prepares both ways to read the sides: from
// their sources, and through links.
func Both(left, right Keyed, t reflect.Type, pair untyped.PairFunc) Keyed {
	j := left.Usage.Consume("Both")
	j.ConsumeAlso(right.Usage, "Both")
	asLeft := func(e untyped.Event) any {
		return pair(untyped.PairSide{Value: e.Value, Present: true}, untyped.PairSide{})
	}
	asRight := func(e untyped.Event) any {
		return pair(untyped.PairSide{}, untyped.PairSide{Value: e.Value, Present: true})
	}
	inputs := concatDirect(
		mapDirectInputs(left.directInputs, func(e untyped.Event) (untyped.Event, bool, error) { return untyped.WithValue(e, asLeft(e)), true, nil }),
		mapDirectInputs(right.directInputs, func(e untyped.Event) (untyped.Event, bool, error) { return untyped.WithValue(e, asRight(e)), true, nil }))

	combined := Keyed{Usage: j.NewUsage("Both"), Codec: coding.Composite(t, left.Codec, right.Codec), directInputs: inputs, Link: func(to *graph.Step, side string, withValues bool) map[string]untyped.Reader {
		readers := mapReaders(left.Link(to, side+"-left", withValues), asLeft)
		maps.Copy(readers, mapReaders(right.Link(to, side+"-right", withValues), asRight))
		return readers
	}}
	return combined.withKeyCodec(cmp.Or(left.KeyCodec, right.KeyCodec))
}

func mapReaders(readers map[string]untyped.Reader, f func(untyped.Event) any) map[string]untyped.Reader {
	mapped := make(map[string]untyped.Reader)
	for topic, read := range readers {
		mapped[topic] = func(in untyped.Input) (untyped.Event, bool, error) {
			e, keep, err := read(in)
			return untyped.WithValue(e, f(e)), keep, err
		}
	}
	return mapped
}

// withSampledKeys makes the sources of a By sample the keys that they write to its links.
func (in Keyed) withSampledKeys(keyType reflect.Type) Keyed {
	link := in.Link
	in.Link = func(to *graph.Step, side string, withValues bool) map[string]untyped.Reader {
		readers := link(to, side, withValues)
		for i, sender := range to.Senders {
			topic := to.Inputs[i].Topic
			readsEvents := sender.Kind == definition.KindSource && !sender.ReadsOnlyRows()
			if readers[topic] != nil && readsEvents {
				from := sender.Source
				sender.AddGrouping(topic, misread.Grouping{
					Step: to.Name, Topic: from.Topic, Type: from.Codec.ValueType, KeyType: keyType, Document: from.Codec.Document,
				})
			}
		}
		return readers
	}
	return in
}
