package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/streams"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Keyed is a stream whose events are grouped by a key, for a step with state. It may be the input of several steps.
type Keyed[K comparable, T any] struct {
	_     [0]*T // prevents conversions to a Keyed of other values
	keyed streams.Keyed
}

// By groups a stream by a key, which must be a string, integer, bool or time.Time, or a struct or array of these.
// The events reach the next step through an internal topic; see [CoPartitioned]. Changing what key returns for an event splits
// its state, which the job cannot detect: give the step a new name then.
func By[K comparable, T any](s Stream[T], key func(T) K) Keyed[K, T] {
	keyOf := func(e untyped.Event) ([]byte, error) { return keys.Encode(key(coding.As[T](e.Value))) }
	return Keyed[K, T]{keyed: s.untyped.By(reflect.TypeFor[K](), key != nil, keyOf)}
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
	return Keyed[string, T]{keyed: s.untyped.ByRecordKey()}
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
	return Keyed[K, T]{keyed: s.untyped.ByDecodedKey(keyTypeOf[K](), coding.Erase(codec))}
}

// Pair holds an event of either of two streams, or of both.
type Pair[L, R any] struct {
	Left  *L
	Right *R
}

// Both combines two streams with the same key type, for one step. Each pair has one side. At the same time, left events
// come first.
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
