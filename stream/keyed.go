package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// Keyed is a stream whose events are grouped by key, ready to be passed to a stateful step. The same Keyed may
// be the input of several steps.
type Keyed[K comparable, T any] struct {
	_     [0]*T // prevents conversions to a Keyed of other values
	keyed streams.Keyed
}

// By groups a stream by the result of the key function. K must be a string, integer, bool or time.Time, or a
// struct or array of these types. The events are repartitioned through an internal topic on their way to the
// next step. If the sources are already partitioned by the key, see [CoPartitioned].
//
// If you change what key returns for an event, give the step a new name. Otherwise the state is split between
// the old and the new keys, which the job cannot detect.
func By[K comparable, T any](s Stream[T], key func(T) K) Keyed[K, T] {
	keyOf := func(e untyped.Event) ([]byte, error) { return keys.Encode(key(coding.As[T](e.Value))) }
	return Keyed[K, T]{keyed: s.untyped.By(reflect.TypeFor[K](), key != nil, keyOf)}
}

// ByRecordKey groups a stream by [Event.Key], which must not be empty. Keys are compared as bytes, so use
// [ByDecodedKey] for keys from a schema registry.
//
// If only Filter, Map and TryMap lie between the source and a step other than a join or a lookup, the step reads
// the source topic directly, without repartitioning. In that case, every record that passes the filters must
// have a key, and all records of a key must be in the same partition. It does not matter which partitioner put
// them there. An event fails if its key has its state in another partition; see [persistence.SplitKey].
// If your producers use different partitioners, use [By] instead.
//
// Events are always repartitioned if they come from a [Config.Feedback] topic, or go to a sliding [Aggregate],
// or to a [Fold] that has both [Workers] and timers.
func ByRecordKey[T any](s Stream[T]) Keyed[string, T] {
	return Keyed[string, T]{keyed: s.untyped.ByRecordKey()}
}

// ByDecodedKey decodes the key of each source record with codec, and groups the events by the decoded key.
// Equal keys are therefore grouped together even if they were written with different schema IDs or in different
// formats. If codec is nil, keys are read as text, as described for the default of [TableTopic.KeyCodec]. In
// all other respects, ByDecodedKey is like [By].
//
// Keys from a schema registry need a codec, because equal keys can have different schema IDs. A step logs a
// warning if it sees different IDs. Java's binary integers need a codec too, and the error for a binary key
// shows the code for that codec.
//
// # How outputs write keys
//
// A key that was read with ByDecodedKey or a [TableTopic.KeyCodec] is written with the same codec, unless the
// output sets its own key or key codec.
//
//   - The result of a Lookup or JoinTables uses the key codec of the left side.
//   - Any other step with two sides uses the key codec of the left side, or of the right side if the left side
//     has no key codec.
//   - By, Regroup, Top and updating windows create new keys, which have no codec. ByRecordKey also creates new
//     keys, unless the key is already a string.
func ByDecodedKey[K comparable, T any](s Stream[T], codec flow.Codec[K]) Keyed[K, T] {
	return Keyed[K, T]{keyed: s.untyped.ByDecodedKey(keyTypeOf[K](), coding.Erase(codec))}
}

// Pair holds a value from the left of two inputs, from the right, or from both. A missing side is nil.
type Pair[L, R any] struct {
	Left  *L
	Right *R
}

// Both combines two streams that have the same key type into the input of one step. Each event becomes a [Pair]
// with only one side set. If a left and a right event have the same time, the left event comes first.
func Both[K comparable, L, R any](left Keyed[K, L], right Keyed[K, R]) Keyed[K, Pair[L, R]] {
	return Keyed[K, Pair[L, R]]{keyed: streams.Both(left.keyed, right.keyed, reflect.TypeFor[Pair[L, R]](), newPair[L, R])}
}

func newPair[L, R any](left, right untyped.PairSide) any {
	var pair Pair[L, R]
	if left.Present {
		pair.Left = new(coding.As[L](left.Value))
	}
	if right.Present {
		pair.Right = new(coding.As[R](right.Value))
	}
	return pair
}
