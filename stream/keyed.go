package stream

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// Keyed is a stream whose events are grouped by a key, for a step with state. It may be the input of several steps.
type Keyed[K comparable, T any] struct {
	_     [0]*T // prevents conversions to a Keyed of other values
	keyed keyed
}

// keyed is a Keyed without its types.
type keyed struct {
	usage       *usage
	codec       *coding.Codec         // of the stream
	keyCodec    *coding.Codec         // see branch
	direct      []direct              // see untyped
	skipsLink   bool                  // the partitions of those sources group the events already
	partitioner kgo.PartitionerHasher // not nil after CoPartitioned
	// link makes the senders write the events to one side of a step, and returns a reader for each topic. Without
	// withValues, the events arrive with zero values.
	link func(to *step, side string, withValues bool) map[string]reader
}

// By groups a stream by a key, which must be a string, integer, bool or time.Time, or a struct or array of these.
// The events reach the next step through an internal topic; see [CoPartitioned]. Changing what key returns for an event splits
// its state, which the job cannot detect: give the step a new name then.
func By[K comparable, T any](s Stream[T], key func(T) K) Keyed[K, T] {
	keyOf := func(e event) ([]byte, error) { return keys.Encode(key(coding.As[T](e.Value))) }
	return Keyed[K, T]{keyed: s.untyped.by(reflect.TypeFor[K](), key != nil, keyOf)}
}

// keyFunc returns the encoded key of an event.
type keyFunc = func(event) ([]byte, error)

func (s untyped) by(keyType reflect.Type, hasFunction bool, keyOf keyFunc) keyed {
	return s.bySource("By", hasFunction, func(*source) keyFunc { return keyOf }).withSampledKeys(keyType)
}

// bySource is by with a function for each source. The source is nil for the results of other steps.
func (s untyped) bySource(operation string, hasFunction bool, keyFuncFor func(*source) keyFunc) keyed {
	j := s.usage.consume(operation)
	j.require(hasFunction, operation, "the function")

	// A step reads the sources itself only after CoPartitioned, which must then check the computed keys.
	inputs := slices.Clone(s.direct)
	for i, in := range inputs {
		keyOf := keyFuncFor(in.source)
		inputs[i] = thenAll([]direct{in}, func(e event) (_ event, keep bool, err error) {
			e.Key, err = keyOf(e)
			return e, true, err
		})[0]
		inputs[i].computesKey = true
	}
	return keyed{usage: j.newUsage(operation), codec: s.codec, direct: inputs, link: linker(s, keyFuncFor)}
}

// ByRecordKey groups a stream by [Event.Key], which must not be empty. It compares bytes, so for keys from a schema registry,
// use [ByDecodedKey].
//
// [Fold], [Count] and [Aggregate] then read the source's topic themselves, without an internal topic, if only Filter, Map
// and TryMap lie in between. All records of a key must then be in one partition, with whichever partitioner, and each
// record that passes the filters must have a key.
//
// A member samples the keys, and logs a warning if it finds one in two of the partitions that it processes. Use [By] then.
// A topic of [Config.Feedback] always gets an internal topic, and so does a Fold with both [Workers] and timers.
func ByRecordKey[T any](s Stream[T]) Keyed[string, T] {
	return Keyed[string, T]{keyed: s.untyped.byRecordKey()}
}

func recordKey(e event) ([]byte, error) {
	if len(e.Key) == 0 {
		return nil, flow.ErrNoKey
	}
	return e.Key, nil
}

// byRecordKey is ByRecordKey without its type. Merged sources need a link, because each may have a key in another partition.
// So does a topic that is fed back, because the job may not have the partitioner of its other producers.
func (s untyped) byRecordKey() keyed {
	j := s.usage.consume("ByRecordKey")
	link := linker(s, func(*source) keyFunc { return recordKey })
	isFedBack := slices.ContainsFunc(s.direct, func(in direct) bool { return j.isFeedback(in.source.topic) })
	skipsLink := s.direct != nil && !s.isMerged && !isFedBack
	grouped := keyed{usage: j.newUsage("ByRecordKey"), codec: s.codec, direct: s.direct, skipsLink: skipsLink, link: link}

	// The keys stay as they are, so outputs can still write them with the codec that has read them.
	var keyCodec *coding.Codec
	for _, b := range s.branches {
		if b.keyType == reflect.TypeFor[string]() { // any other key becomes a string, which its codec cannot write
			keyCodec = cmp.Or(keyCodec, b.keyCodec)
		}
	}
	return grouped.withKeyCodec(keyCodec)
}

// ByDecodedKey groups the events of sources by their records' keys, as codec decodes them. So keys with different schema IDs
// or formats can meet. A nil codec reads text, like the default of [TableTopic.KeyCodec]. In all else it is like [By].
//
// A key that ByDecodedKey or a [TableTopic.KeyCodec] has read is written with the same codec, unless the output sets its own key or
// key codec. The result of a Lookup or of JoinTables uses the codec of its left side. Any other step with two sides uses that of its
// left side if it has one, and else that of its right side. By, Regroup, Top and updating windows make new keys, which have no codec.
// So does ByRecordKey, unless the key is a string already.
//
// Keys from a schema registry need a codec, because equal keys can have different schema IDs. A step warns if it sees that.
// Java's binary integers need a codec too, and the error for such a key shows its code.
func ByDecodedKey[K comparable, T any](s Stream[T], codec flow.Codec[K]) Keyed[K, T] {
	return Keyed[K, T]{keyed: s.untyped.byDecodedKey(keyTypeOf[K](), coding.Erase(codec))}
}

func (s untyped) byDecodedKey(t *keyType, codec *coding.Codec) keyed {
	j := s.usage.consume("ByDecodedKey")
	if slices.ContainsFunc(s.branches, func(b *branch) bool { return b.keyType != nil }) {
		j.failf("ByDecodedKey: the result of %s has the keys of a step or table, and not those of a source's records; use By", s.usage.origin)
	}
	if codec == nil {
		codec = j.naturalKey(t.goType, "ByDecodedKey", "pass a codec")
	}
	j.checkCodec("ByDecodedKey", codec)
	codec = codec.ForTopic("", true) // its form for keys; each source or output adds its topic

	grouped := s.bySource("ByDecodedKey", true, func(from *source) keyFunc {
		if from == nil {
			return decodedKey(t, codec)
		}
		inTopic := codec.ForTopic(from.topic, true) // the topic decides which schema an ID stands for
		from.addKeyCodec(inTopic)
		return decodedKey(t, inTopic)
	})
	return grouped.withKeyCodec(codec)
}

// decodedKey returns a function that decodes a record's key with codec, and encodes it as the key of a step.
func decodedKey(t *keyType, codec *coding.Codec) keyFunc {
	return func(e event) ([]byte, error) {
		if e.Key == nil {
			return nil, flow.ErrNoKey
		}

		// Only the last error advises a change: a transient or fatal error, or an unknown schema ID, does not show that the type is wrong.
		key, err := codec.Decode(e.Key, codec.Newest)
		if failure.SparesRecord(err) {
			return nil, err
		}
		if errors.Is(err, errdefs.ErrUnknownSchema) {
			return nil, fmt.Errorf("decoding the key %.100q: %w", e.Key, err)
		}
		if err != nil {
			return nil, fmt.Errorf("decoding the key %.100q as a %v: %w%s; change the type or the codec of ByDecodedKey",
				e.Key, t.goType, err, codec.ExplainRefusal(e.Key))
		}
		return t.encode(key)
	}
}

// withKeyCodec passes a codec, which may be nil, on to the results of the steps that read in. Of two sides, the left one counts.
func (in keyed) withKeyCodec(codec *coding.Codec) keyed {
	link := in.link
	in.keyCodec = codec
	in.link = func(to *step, side string, withValues bool) map[string]reader {
		to.results.keyCodec = cmp.Or(to.results.keyCodec, codec)
		return link(to, side, withValues)
	}
	return in
}

// naturalKey returns the codec for keys as text, and records a mistake if that would merge different keys.
func (j *jobGraph) naturalKey(t reflect.Type, operation, remedy string) *coding.Codec {
	if err := coding.CheckNaturalKey(t); err != nil {
		j.failf("%s: %v; change the type, or %s", operation, err, remedy)
	}
	codec := *coding.NaturalKey(t)
	codec.IsNaturalKey = true
	return &codec
}

// Pair holds an event of either of two streams, or of both.
type Pair[L, R any] struct {
	Left  *L
	Right *R
}

// Both combines two streams with the same key type, for one step. Each pair has one side. At the same time, left events
// come first.
func Both[K comparable, L, R any](left Keyed[K, L], right Keyed[K, R]) Keyed[K, Pair[L, R]] {
	return Keyed[K, Pair[L, R]]{keyed: both(left.keyed, right.keyed, reflect.TypeFor[Pair[L, R]](), newPair[L, R])}
}

// pairFunc returns a Pair with the sides that are present.
type pairFunc func(left, right pairSide) any

// pairSide is the left or right value of a Pair. The zero value is an absent side.
type pairSide struct {
	value   any
	present bool
}

func newPair[L, R any](left, right pairSide) any {
	var pair Pair[L, R]
	if left.present {
		pair.Left = new(coding.As[L](left.value))
	}
	if right.present {
		pair.Right = new(coding.As[R](right.value))
	}
	return pair
}

// both is Both without its types. It prepares both ways to read the sides: from their sources, and through links.
func both(left, right keyed, t reflect.Type, pair pairFunc) keyed {
	j := left.usage.consume("Both")
	j.consumeAlso(right.usage, "Both")
	asLeft := func(e event) any { return pair(pairSide{e.Value, true}, pairSide{}) }
	asRight := func(e event) any { return pair(pairSide{}, pairSide{e.Value, true}) }
	inputs := concatDirect(
		thenAll(left.direct, func(e event) (event, bool, error) { return withValue(e, asLeft(e)), true, nil }),
		thenAll(right.direct, func(e event) (event, bool, error) { return withValue(e, asRight(e)), true, nil }))

	combined := keyed{usage: j.newUsage("Both"), codec: coding.Composite(t, left.codec, right.codec), direct: inputs, link: func(to *step, side string, withValues bool) map[string]reader {
		readers := mapReaders(left.link(to, side+"-left", withValues), asLeft)
		maps.Copy(readers, mapReaders(right.link(to, side+"-right", withValues), asRight))
		return readers
	}}
	return combined.withKeyCodec(cmp.Or(left.keyCodec, right.keyCodec))
}

// mapReaders returns readers that replace the value of each event with the result of f.
func mapReaders(readers map[string]reader, f func(event) any) map[string]reader {
	mapped := make(map[string]reader)
	for topic, read := range readers {
		mapped[topic] = func(in input) (event, bool, error) {
			e, keep, err := read(in)
			return withValue(e, f(e)), keep, err
		}
	}
	return mapped
}

// linker returns the function keyed.link. It gives each branch of s a link to the step, and writes the branch's events there.
func linker(s untyped, keyFuncFor func(*source) keyFunc) func(*step, string, bool) map[string]reader {
	return func(to *step, side string, withValues bool) map[string]reader {
		whole := coding.NewLink(s.codec)
		var values coding.Link
		var encoding *definition.Encoding
		if withValues {
			values, encoding = whole, linkEncoding(to, s.codec, "see Stream.WithCodec")
			to.exposesLinkBytes = to.exposesLinkBytes || !s.codec.HidesBytes()
		}

		readers := make(map[string]reader)
		for _, b := range s.branches {
			keyOf := keyFuncFor(b.step.source)
			topic := to.addLink(b.step, side, encoding)
			readers[topic] = linkReader(values.WithTombstones(b.step.tombstoneFunc(s.codec.ValueType)))

			b.subscribe(topic, func(c *fanOut, e event, _ *node) (err error) {
				// The link can reuse the source's bytes only if no operation has replaced the value, and its codec reads them alike.
				var original []byte
				if s.codec.DecodesLike(b.sourceCodec) {
					original = c.original
				}

				record := c.newLinkRecord()
				*record = kgo.Record{Topic: topic, Timestamp: c.timestamp, Headers: e.Headers}
				record.Key, err = keyOf(e)
				if err == nil && b.forwardsTombstone(c) { // the codec may be unable to carry a result of Source.Tombstone
					record.Value, err = values.EncodeTombstone(e.Value, e.Key)
				} else if err == nil {
					record.Value, err = values.Forward(e.Value, original, c.canonical)

					// Invalid UTF-8 from the producer must not fail an event whose next step might never look at it. EncodeVerbatim
					// keeps that text, and returns any other error unchanged.
					if err != nil && exactjson.HasInvalidText(c.original) {
						record.Value, err = values.EncodeVerbatim(e.Value, err)
					}
				}
				if err != nil {
					return fmt.Errorf("stream: encoding a %T for step %q: %w", e.Value, to.Name, err)
				}

				// By these headers, a Latest keeps the order of one key's results of a fold, and the receiver knows a replay.
				if to.takesSequences() {
					record.Headers = append(slices.Clip(record.Headers), kgo.RecordHeader{Key: format.StreamSequence, Value: sequenceOf(b.step, c, e)})
				}
				if c.timeRange.Exists() && to.keepsDeadlines() {
					record.Headers = append(slices.Clip(record.Headers), c.timeRange.Header())
				}
				if c.redriven || (c.pairsReplay && to.Kind == definition.KindLatest) {
					record.Headers = append(slices.Clip(record.Headers), kgo.RecordHeader{Key: format.StreamRedrive, Value: []byte(to.Group)})
				}

				// Updating windows can pass a quiet partition, so a sender cannot tell which events they still take.
				mayBeLate := c.isBehind || to.hasUpdatingWindows()
				if mayBeLate && !withValues { // only a late record would show the value, so a failure to encode it must not fail the event
					record.Value, _ = whole.Forward(e.Value, original, c.canonical)
				}
				c.records = append(c.records, record)
				return nil
			})
		}
		return readers
	}
}

// linkReader returns a reader that keeps every record. The engine has removed its own headers.
func linkReader(values coding.Link) reader {
	return func(in input) (e event, keep bool, err error) {
		var value any
		decode := func() (err error) {
			value, err = values.Decode(in.Topic, in.Value)
			return err
		}

		// If an earlier deploy has written or accepted the value, a failure is the fault of this one, and not of the event.
		isFromEarlierDeploy := values.HasOtherVersion(in.Value) || (in.call != nil && in.call.WaitedBeforeTakeover())
		if isFromEarlierDeploy {
			err = failure.ReadState(decode)
		} else {
			err = decode()
		}
		return event{Value: value, Key: in.Key, Time: in.at.UTC(), Headers: in.Headers}, err == nil, err
	}
}

// newKeyedStep adds a step with state.
func newKeyedStep(j *jobGraph, name, kind string, key reflect.Type) *step {
	j.checkName("step", name)
	if strings.HasPrefix(name, sourcePrefix) {
		j.failf("step name %q: names that start with %q are reserved for sources; choose another", name, sourcePrefix)
	}
	s := j.newStep(name, kind)
	s.setKey(key)
	return s
}

func (s *step) setKey(t reflect.Type) {
	s.results.keyType = t
	var err error
	if s.Key, err = keys.Describe(t); err != nil {
		s.job.failf("step %q: %v", s.Operation(), err)
	}
}

// connect makes in the only input of a step: through links, or else by letting the step read the sources itself.
func (in keyed) connect(to *step, withValues bool) map[string]reader {
	if !in.skipsLink {
		return in.link(to, "in", withValues)
	}

	to.results.keyCodec = in.keyCodec // in.link would have passed it on
	if in.partitioner != nil {
		to.partitioner = in.partitioner
		to.Partitioner = partitionerName(in.partitioner)
	}

	readers := make(map[string]reader)
	for _, d := range in.direct {
		to.readSource(d)
		readers[d.source.topic] = d.read
	}
	return readers
}
