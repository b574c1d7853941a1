package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/stepopts"
	"github.com/kafkafence/persistence/stream/internal/tableops"
)

// WindowKey identifies the row of one key in one window. Its times are in UTC, also for the calendar windows of another zone.
type WindowKey[K comparable] struct {
	Key K `stream:"key"`
	// End is exclusive, except for a session, which ends at its last event.
	Start, End time.Time
}

// UpdatingCount adds a step that returns the table of the number of events of each key and window. An event updates its rows at
// once, so a quiet partition delays nothing. One that extends or connects sessions deletes their rows, and adds that of the new
// session. For name, see [Fold].
//
// A window takes events until event time has passed its end by the windows' grace period, for which 0 means a day. For a session,
// add the gap. The step then drops the window's state, and its row stays as it is. An event is late if one of its windows was
// dropped, or if it may belong to a dropped session. It still counts in its other hopping windows, and cannot be replayed then. The
// grace period can be changed in a rolling deploy, which brings no window back. To load history that is not roughly in time order,
// make it as long as that history.
//
// Windows stay longer while a partition of a source is behind. If one is quiet, or has had a timestamp in the future, they stay
// for up to two more days, and until the job has caught up. So replays can differ in the events beyond the grace period that they
// still take. Time never passes the newest event, except with [Source.IdleTimeout]. A [Source.Grace] still makes all older
// events late.
//
// A timestamp in the future gets its own row. If the windows are behind another step, such as a [Lookup], it does not move its partition's
// time either, so any step in time order behind that source holds the event until then. A bounded run drops all windows at its end.
// Results that an earlier step holds back for a quiet partition are delayed like any event, and can be late.
//
// The link to this step carries each event's value, so that a late one is whole in JOB.late. To save that traffic, [Map] the events to their keys first.
func UpdatingCount[K comparable, T any](name string, in Keyed[K, T], windows window.Windows) Table[WindowKey[K], int64] {
	s := tableops.BeginUpdatingCount(name, in.keyed, reflect.TypeFor[K]())
	u := tableops.UpdatingStep{Step: s, Windows: windowing.Windows(windows), RowKey: newWindowKey[K]}
	u.Count(in.keyed)
	return newTable[WindowKey[K], int64](s, "UpdatingCount", nil)
}

// UpdatingAggregate is like [UpdatingCount], but computes any value. add returns the aggregate with the event added. A window starts
// with the zero value, and gets its events as they arrive, whatever their times. merge returns the aggregate of two sessions that
// an event connects, and gets the earlier one first. It may be nil for other windows. Both may modify the aggregates in place, and
// must copy shared data, as for [Aggregate].
//
// [StateCodec] sets the codec of the aggregates and of the table. An event that leaves the aggregate as it is causes no
// update. Each event encodes the whole aggregate, so prefer Aggregate for one that collects thousands of events.
//
// With [Config.DeadLetters], an event for which add or merge fails, or whose update cannot be written, becomes a dead letter and
// changes no row. Events that arrive together can share an update, as with [Total].
func UpdatingAggregate[K comparable, T, A any](name string, in Keyed[K, T], windows window.Windows, add func(A, Event[T]) (A, error),
	merge func(A, A) A, options ...StepOption) Table[WindowKey[K], A] {
	s := tableops.BeginUpdatingAggregate(name, in.keyed, reflect.TypeFor[K](), add != nil)
	codec, collections := applyOptions[A](s, options)
	stepopts.RefuseCollections(s.Job, name, len(collections))

	a := windowing.Aggregation[codecs.Pointer]{Codec: codec, Add: eraseAdd(add)}
	if merge != nil {
		a.Merge = func(earlier, later codecs.Pointer) codecs.Pointer {
			return codecs.Assign(earlier, merge(codecs.Value[A](earlier), codecs.Value[A](later)))
		}
	}
	valueOf := func(p codecs.Pointer) any { return codecs.Value[A](p) }
	u := tableops.UpdatingStep{Step: s, Windows: windowing.Windows(windows), RowKey: newWindowKey[K]}
	u.Aggregate(in.keyed, a, reflect.TypeFor[T](), valueOf)
	return newTable[WindowKey[K], A](s, "UpdatingAggregate", codecOf[A](readOptions(options)))
}

// newWindowKey uses UTC, because a key has no zone once it has crossed a link.
func newWindowKey[K comparable](encodedKey string, start, end time.Time) (any, error) {
	key, err := keys.Decode[K](encodedKey)
	return WindowKey[K]{key, start.UTC(), end.UTC()}, err
}
