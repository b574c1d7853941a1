package windowing

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Emit has the values of window.Emit.
type Emit int

const (
	Final Emit = iota
	Updates
)

// Result has the fields of window.Result.
type Result[A any] struct {
	Key        []byte
	Start, End time.Time
	Value      A
	Retracted  bool
}

// Output emits a result, whose event time is at.
type Output[A any] func(k *call.Key, r Result[A], at int64) error

// Aggregation says how events are added to windows, and how the results are emitted.
type Aggregation[A any] struct {
	Windows Windows
	Emit    Emit
	Codec   flow.Codec[A]
	Add     func(aggregate A, event Event) (A, error)
	Merge   func(earlier, later A) A
	Output  Output[A]

	// Exact makes session windows accept every event that does not belong to a closed session, and fail with
	// ErrClosed for any other event. Sliding windows return ErrClosed or MissedWindows instead of reporting a late
	// event, and have a result where a delayed event enters. With other kinds of windows, the caller calls
	// Windows.RefuseEvent before the fold instead, except if the windows form a table.
	Exact bool

	// Reread, if not nil, rebuilds an Event from its time and a copy of the record that the spec's fold
	// received. With dead letters, this saves encoding a large aggregate after each event: a rollback adds the
	// events again instead, so Add may receive an event more than once. Reread requires Final.
	// Sliding windows call it for each stored event of a window that closes.
	Reread func(record *kgo.Record, at int64) (Event, error)

	// InOrder says that every replay folds a key's events in the same order, even with several sources.
	InOrder bool

	// ImmutableEvents says that overlapping windows cannot affect each other through the parts of an event that they keep.
	ImmutableEvents bool

	// Dropped, if not nil, makes the windows a table with one row per open window, and is called for each
	// window that closes. A table emits no update for an event that leaves the aggregate unchanged.
	Dropped Output[A]

	// OutputOnlyReads says that Output neither keeps nor modifies the aggregate of an update.
	OutputOnlyReads bool
}

// isTable reports whether the windows are the rows of a table; see Aggregation.Dropped.
func (a *Aggregation[A]) isTable() bool { return a.Dropped != nil }

// reportsClosing reports whether closing a window calls the caller: Output for Final, or Dropped for a table.
// With plain Updates, closing emits nothing, because the last update was already the result.
func (a *Aggregation[A]) reportsClosing() bool { return a.Emit == Final || a.isTable() }

// errUnchanged says that an event was added to a table's window, and needs no update.
var errUnchanged = errors.New("the aggregate is unchanged")

// store writes an updated aggregate to its collection under subkey, and reports whether the window may have
// changed. Only a table compares the values; for other aggregations the result is always true. shared says that
// other code may refer to parts of the aggregate; see collection.Update.Store.
//
// It is not a method, because users' programs would then compile package collection again.
func store[A any](a *Aggregation[A], update *collection.Update[A], subkey string, shared bool, baseline *collection.Baseline) (changed bool) {
	outputMayKeepValue := a.Emit == Updates && !a.OutputOnlyReads
	shared = shared || outputMayKeepValue

	// The comparison costs an encoding per event, which only pays off for a table, since a table suppresses
	// redundant updates.
	if a.isTable() {
		return update.StoreAndCompare(subkey, shared, baseline)
	}
	update.Store(subkey, shared)
	return true
}

// addTo adds the call's event to an aggregate in a collection.
//
// It is not a method, because users' programs would then compile package collection again.
func addTo[A any](a *Aggregation[A], update *collection.Update[A], k *call.Key, event Event) (err error) {
	// If a later call fails and is rolled back, Redo adds this event again to the aggregate's last encoding.
	// This call therefore does not have to encode the aggregate.
	if a.Reread != nil && update.WantsRedo() {
		record, at := k.EventCopier(), event.Time
		update.Redo = func(aggregate A) (A, error) {
			again, err := a.Reread(record(), at)
			if err != nil {
				return aggregate, err
			}
			return a.Add(aggregate, again)
		}
	}

	update.Value, err = a.Add(update.Value, event)
	return err
}

// Count returns the operation that counts the events in each window, for window.Count. It sets a.Codec, a.Add
// and a.Merge itself. If Count were inlined, the user's package would compile the generic aggregator again.
//
//go:noinline
func Count(a Aggregation[int64], callerProblems ...error) (Operation, Fold, error) {
	a = withCountFuncs(a)
	if err := a.check().err("aggregation", callerProblems); err != nil {
		return Operation{}, nil, err
	}

	op, fold := openCounts(&aggregator[int64]{Aggregation: a, storage: countStorage}).operation(a.Windows, a.Emit, a.Codec.ID(), countType)
	return op, fold, nil
}

func withCountFuncs(a Aggregation[int64]) Aggregation[int64] {
	a.Codec = countCodec
	a.Add = func(n int64, _ Event) (int64, error) { return n + 1, nil }
	a.Merge = func(earlier, later int64) int64 { return earlier + later }
	return a
}

// Aggregate returns the operation that adds each event to the aggregates of its windows. a.Codec must be a codecs.Untyped, so that
// aggregates of all types share one instantiation of the aggregator. If Aggregate were inlined, the user's package would compile that
// again.
//
//go:noinline
func Aggregate(a Aggregation[codecs.Pointer], callerProblems ...error) (Operation, Fold, error) {
	if a.Windows.kind == sliding {
		return slidingAggregate(a, callerProblems)
	}
	t := aggregateType[codecs.Pointer]{codecs.StateType(a.Codec, nil), func(p codecs.Pointer) codecs.Pointer { return p }}
	return aggregate(mapStorage[codecs.Pointer], a, t, callerProblems)
}

// aggregateType tells Open how to read the aggregates that an aggregator holds as an A.
type aggregateType[A any] struct {
	public  reflect.Type           // the type that the user sees
	pointer func(A) codecs.Pointer // returns a pointer to a value of that type
}

var countType = aggregateType[int64]{reflect.TypeFor[int64](), func(n int64) codecs.Pointer { return &n }}

// aggregate validates an aggregation, and builds its operation and fold. storage decides where the open windows
// are kept, and t tells Open how to read them. callerProblems are added to the validation error.
func aggregate[A any](storage windowStorage[A], a Aggregation[A], t aggregateType[A], callerProblems []error) (Operation, Fold, error) {
	if err := a.check().err("aggregation", callerProblems); err != nil {
		return Operation{}, nil, err
	}

	ag := &aggregator[A]{Aggregation: a, storage: storage}
	op, fold := ag.openWindows().operation(a.Windows, a.Emit, a.Codec.ID(), t)
	return op, fold, nil
}

// check returns a problem for each invalid or missing field.
func (a *Aggregation[A]) check() problems {
	var p problems
	windows := a.Windows
	if a.isTable() {
		windows.expires = false // Windows.check refuses it for all other operations
	}
	windows.check(&p)

	if a.Emit != Final && a.Emit != Updates {
		p.add("Emit %d: must be window.Final or window.Updates", a.Emit)
	}
	if a.Codec == nil {
		p.add("Codec: required; use flow.JSON, flow.Bytes or flow.NewCodec")
	}
	if a.Add == nil {
		p.add("Add: required")
	}
	if a.Merge == nil && a.Windows.kind == sessions {
		p.add("Merge: required for session windows")
	}
	if a.Windows.kind == sliding && a.Emit == Updates {
		remedy := "window.Final"
		if a.isTable() {
			remedy = "stream.Count or stream.Aggregate"
		}
		p.add("windows %v: sliding windows have only final results; use %s, or window.Hopping for updates", a.Windows, remedy)
	}
	return p
}

// aggregator runs a valid Aggregation.
type aggregator[A any] struct {
	Aggregation[A]
	storage windowStorage[A] // does not apply to sessions
	// outputSpan, if not nil, replaces Output.
	outputSpan func(k *call.Key, w span, r Result[A], at int64) error
	// onAdded, if not nil, is called once for each event that was added to a window. firstWindow is the lowest
	// position of the windows that took the event, or 0 for a session. last is the aggregate of the last of
	// those windows, or with sliding windows, a number that grows with each event of the same time.
	onAdded func(k *call.Key, event Event, position, firstWindow int64, last A)
}

// arrivesInOrder reports whether every replay folds the events of the key in the same order.
func (a *aggregator[A]) arrivesInOrder(k *call.Key) bool { return a.InOrder || k.SingleSource() }

// span is the extent of one window.
type span struct {
	start, end int64 // as in Result
	from, to   int64 // the positions of its events, without to; see grid. In a session, positions are times.
}

// openWindows is the logic and the storage of an aggregation's windows.
type openWindows[A any] struct {
	fold        Fold
	queues      []anyQueue
	collections []flow.Collection
	// firstPosition returns the lowest position in the windows of the collection, or 0 if there are none.
	firstPosition func(k *call.Key) int64
	// read returns the committed windows of a key, whose State has just been read. It is nil for sliding windows.
	read func(ctx context.Context, source flow.Source, key string, s State) ([]Result[A], error)
}

// openWindows returns the implementation for the aggregation's kind of windows.
func (a *aggregator[A]) openWindows() openWindows[A] {
	if a.Windows.kind == sessions {
		return a.openSessions()
	}
	return a.openTimeWindows()
}

// openCounts is openWindows for a count, which is the only aggregate that can slide.
func openCounts(a *aggregator[int64]) openWindows[int64] {
	if a.Windows.kind == sliding {
		return openSliding(a)
	}
	return a.openWindows()
}

// operation builds the Operation and the Fold that run these windows. content names what the windows hold. The
// windows, emit and content all become part of the codec ID, so that a state which was stored under a different
// definition is refused.
func (o openWindows[A]) operation(windows Windows, emit Emit, content string, t aggregateType[A]) (Operation, Fold) {
	mode := "final"
	if emit == Updates {
		mode = "updates"
	}
	name := strings.ReplaceAll(windows.String(), "/", ".") // a zone's name has slashes, but a codec ID must not
	codec := stateCodec(name + ":" + mode + ":" + content)
	definition := definitionHash(codec.ID())

	fold := func(k *call.Key, event Event) error {
		// Open compares this hash. The codec sets it when decoding, but a new state has never been decoded.
		stateOf(k).definition = definition
		return o.fold(k, event)
	}

	// Open is not generic, so it gets each aggregate as an untyped pointer.
	read := func(ctx context.Context, source flow.Source, key string, s State) (results []Result[codecs.Pointer], _ error) {
		stored, err := o.read(ctx, source, key, s)
		for _, r := range stored {
			results = append(results, Result[codecs.Pointer]{r.Key, r.Start, r.End, t.pointer(r.Value), r.Retracted})
		}
		return results, err
	}
	if o.read == nil {
		read = nil // Open refuses the spec
	}

	return Operation{
		Codec:       queryableCodec{codec, t.public, read},
		Timer:       closeEntries(o.queues...),
		Collections: o.collections,
		Grace:       windows.grace,
		LinkDelay:   windows.linkDelay(emit),
	}, fold
}

// result completes r with its key and bounds.
func (a *aggregator[A]) result(key []byte, w span, r Result[A]) Result[A] {
	r.Key = key
	r.Start, r.End = utc(w.start), utc(w.end)
	if zone := a.Windows.zone; zone != nil { // so that the bounds of a calendar window show its dates
		r.Start, r.End = r.Start.In(zone), r.End.In(zone)
	}
	return r
}

// output passes a window's result to the caller, and adds the window's bounds to any error. at is the default
// timestamp of the records that the caller emits.
func (a *aggregator[A]) output(k *call.Key, w span, at int64, r Result[A]) (err error) {
	r = a.result(k.Key(), w, r)
	if a.outputSpan != nil {
		err = a.outputSpan(k, w, r, at)
	} else {
		err = a.Output(k, r, at)
	}
	if err != nil {
		return fmt.Errorf("window: output for %s to %s: %w", r.Start.Format(time.RFC3339Nano), r.End.Format(time.RFC3339Nano), err)
	}
	return nil
}

// drop reports that a table's window has closed.
func (a *aggregator[A]) drop(k *call.Key, w span, value A) error {
	return a.Dropped(k, a.result(k.Key(), w, Result[A]{Value: value}), w.end)
}

// openResults converts a key's stored windows to the results of Open. spanOf returns a window's bounds, given
// the key of its entry.
func openResults[K flow.MapKey, A any](a *aggregator[A], key string, entries []flow.Entry[K, A], spanOf func(K) span) (results []Result[A]) {
	for _, e := range entries {
		results = append(results, a.result([]byte(key), spanOf(e.Key), Result[A]{Value: e.Value}))
	}
	return results
}
