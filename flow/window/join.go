package window

import (
	"fmt"
	"hash/crc32"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// JoinSpec defines a windowed join of two co-partitioned streams. A left event at time t pairs with
// every right event of the same key from t-Before to t+After, both inclusive.
type JoinSpec struct {
	// Left and Right are the input topics. For a side that is rekeyed, use the topic in Rekey.To.
	Left, Right string
	// Before and After may be zero.
	Before, After time.Duration
	// Grace is how far an event may be behind the time of its own input. An older event is late and
	// joins nothing. Every other event gets all of its pairs.
	Grace time.Duration
	// Output builds the record for a pair; see "Output functions" in the package documentation. The
	// default timestamp is the later of the two event times. right is nil for an unmatched event of a
	// [LeftJoin].
	//
	// Output owns its arguments. They have only Topic, Key, Value, Headers and, as Timestamp, the event
	// time.
	Output func(left, right *kgo.Record) (*kgo.Record, error)
}

// Join returns a spec for an inner join. It emits each pair when the second of its events arrives. The
// error lists all invalid fields.
func Join(j JoinSpec) (flow.Spec[State], error) { return j.spec("join") }

// LeftJoin is like [Join], but also emits each left event that has found no pair, when the watermark
// exceeds its time plus After and Grace.
func LeftJoin(j JoinSpec) (flow.Spec[State], error) { return j.spec(leftJoin) }

const leftJoin = "leftjoin"

func (j JoinSpec) spec(kind string) (flow.Spec[State], error) {
	var p problems
	before, after, grace := p.millis("Before", j.Before, 0), p.millis("After", j.After, 0), p.millis("Grace", j.Grace, 0)
	if j.Left == "" || j.Right == "" || j.Left == j.Right {
		p.add("Left %q and Right %q: must name two different input topics", j.Left, j.Right)
	}
	if j.Output == nil {
		p.add("Output: required")
	}
	if err := p.err("join"); err != nil {
		return flow.Spec[State]{}, err
	}

	// Events are stored by time and content, until every possible partner would be late.
	buffer := func(name string, reach int64) *queue[string, []byte] {
		return &queue[string, []byte]{Map: flow.NewMap[string](name, eventCodec), due: func(key string) int64 { return leadingNumber(key) + reach + grace + 1 }}
	}
	lefts, rights := buffer("left", after), buffer("right", before)
	store := func(k *stateKey, q *queue[string, []byte], event []byte, at int64) string {
		// Identical events are numbered downwards, so that the first of them has the last number used.
		prefix, number := sortable(at)+digest(event), int64(math.MaxInt64)
		for key := range q.Of(k).Range(prefix, prefix+"\xff") {
			number = leadingNumber(key[len(prefix):]) - 1
			break
		}
		key := prefix + sortable(number)
		q.add(k, key, event)
		return key
	}
	// unmatched is the set of keys in lefts that have no pair yet. Only a left join fills it.
	unmatched := flow.NewMap[string]("unmatched", int64Codec)
	if kind == leftJoin {
		lefts.output = func(k *stateKey, key string, left []byte) error {
			if _, ok := unmatched.Of(k).Get(key); !ok {
				return nil
			}
			return j.output(k, left, leadingNumber(key), nil, 0)
		}
		lefts.removed = func(k *stateKey, key string) { unmatched.Of(k).Delete(key) }
	}

	foldLeft := func(k *stateKey, event *kgo.Record, at, now int64) error {
		if at+grace < now {
			dropLate(k, event)
			return nil
		}
		left, matched := encodeEvent(event), false
		for key, right := range rights.Of(k).Range(sortable(at-before), sortable(at+after+1)) {
			if err := j.output(k, left, at, right, leadingNumber(key)); err != nil {
				return err
			}
			matched = true
		}
		if key := store(k, lefts, left, at); kind == leftJoin && !matched {
			unmatched.Of(k).Put(key, 0)
		}
		return nil
	}
	foldRight := func(k *stateKey, event *kgo.Record, at, now int64) error {
		if at+grace < now {
			dropLate(k, event)
			return nil
		}
		right := encodeEvent(event)
		for key, left := range lefts.Of(k).Range(sortable(at-after), sortable(at+before+1)) {
			if err := j.output(k, left, leadingNumber(key), right, at); err != nil {
				return err
			}
			unmatched.Of(k).Delete(key)
		}
		store(k, rights, right, at)
		return nil
	}
	// The checksum detects swapped or replaced sides, and is shorter than the names.
	topics := crc32.ChecksumIEEE([]byte(j.Left + " " + j.Right))
	return flow.Spec[State]{
		Clock:       flow.WatermarkClock,
		Codec:       stateCodec(fmt.Sprintf("%s(%v,%v,%v):topics=%08x", kind, j.Before, j.After, j.Grace, topics)),
		Folds:       map[string]foldFunc{j.Left: timedFold(foldLeft), j.Right: timedFold(foldRight)},
		Timer:       closeEntries(lefts, rights),
		Collections: []flow.Collection{lefts.Map, rights.Map, unmatched},
	}, nil
}

// output emits the result for two encoded events. rightData is nil for an unmatched left event.
func (j *JoinSpec) output(k *stateKey, leftData []byte, leftAt int64, rightData []byte, rightAt int64) error {
	var right *kgo.Record
	left, err := decodeEvent(leftData, leftAt)
	if err == nil && rightData != nil {
		right, err = decodeEvent(rightData, rightAt)
	}
	if err != nil {
		return err
	}
	record, err := j.Output(left, right)
	if err != nil {
		return fmt.Errorf("window: output for the left event at %s: %w", utc(leftAt).Format(time.RFC3339Nano), err)
	}
	emit(k, record, max(leftAt, rightAt))
	return nil
}
