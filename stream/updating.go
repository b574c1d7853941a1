package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/steps/tableops"
)

// WindowKey identifies the row of one key in one window. Start and End are in UTC, even for calendar windows in
// another time zone.
type WindowKey[K comparable] struct {
	Key K `stream:"key"`
	// End is exclusive, except for a session, which ends at its last event.
	Start, End time.Time
}

// UpdatingCount adds a step that counts the events of each key and window, and returns the counts as a table.
// Each event updates its rows immediately, so a quiet partition does not delay the results. When an event
// extends a session or connects sessions, the rows of the old sessions are deleted, and a row for the new
// session is added. See [Fold] for the rules for name.
//
// The link to this step carries each event's value, so that a late event can be written to JOB.late in full. To
// save this traffic, [Map] the events to their keys first.
//
// # Grace period
//
// A window accepts events until event time passes the window's end plus the grace period that is set in the
// windows argument. For a session, the gap is added too. A grace period of 0 means one day. After that, the
// step drops the window's state, and by default the window's row keeps its last value for ever. A bounded run
// drops all windows when it ends.
//
// An event is late if one of its windows has been dropped, or if it may belong to a dropped session. With
// hopping windows, a late event still counts in its remaining windows, and in that case cannot be replayed. If
// the source sets [Source.Grace], all events that are delayed beyond Grace are late as well.
//
// You can change the grace period in a rolling deploy, but dropped windows do not come back. To load historical
// data that is not roughly in time order, make the grace period as long as the period that the data covers.
//
// # Expiring windows
//
// With [window.Windows.Expiring], the step deletes a window's row when it drops the window, so the grace period
// is also the retention. The table's topic gets a tombstone, and all downstream tables lose the row: a
// [Regroup] subtracts it from its sum. The table then has exactly the windows that the step stores, so you can
// query it; see [Table.Serve] and [FetchWindows].
//
// You can add or remove Expiring in a rolling deploy. The rows of windows that were dropped without it remain in
// the table's topic and in downstream tables, although queries of the windows do not return them.
//
// A bounded run deletes no row, so it keeps all of its results, although its queries return only the windows that
// have not been dropped. If a consumer of [Table.Rows] fails for a deletion, the job stops even with
// [Config.DeadLetters].
//
// # Lagging partitions and wrong timestamps
//
// Windows are kept longer while a source partition is lagging. If a partition is quiet, or its time is
// in the future, windows are kept for up to two more days, and until the job has caught up. That can be three
// days if the events pass through another step first. An event beyond the grace period may therefore be accepted
// in one replay and be late in another. Event time never advances past the newest event of all partitions, unless
// [Source.IdleTimeout] is set. Behind [ByRecordKey], only expiring windows follow the events of other partitions.
//
// An event that is dated in the future gets its own row, and does not advance its partition's time.
//
// If an upstream step holds results back because of a quiet partition, these results are treated like any other
// delayed events, and can be late.
//
// # Erasing a key
//
// Without Expiring, dropping a window frees only the step's own state. The row stays in the table's topics, and
// in the state and the topics of every downstream [Top], [Regroup], join and [Lookup]. If there is no downstream
// step, wait until the key's windows have been dropped, and write a tombstone for each of its rows to the row's
// partition.
//
// Otherwise replace the step and all downstream steps as described in docs/jobs/changes.md#replacing-a-step, add
// Expiring, and delete the old steps' topics and output topics. This can lose the windows of all keys.
func UpdatingCount[K comparable, T any](name string, in Keyed[K, T], windows window.Windows) Table[WindowKey[K], int64] {
	s := tableops.BeginUpdatingCount(name, in.keyed, reflect.TypeFor[K]())
	u := tableops.UpdatingStep{Step: s, Windows: windowing.Windows(windows), RowKey: newWindowKey[K]}
	u.Count(in.keyed)
	return newTable[WindowKey[K], int64](s, "UpdatingCount", nil)
}

// UpdatingAggregate is like [UpdatingCount], but computes an aggregate of your choice. Each window starts from
// the zero value, and receives its events in the order of their arrival, regardless of their times.
//
// add returns the aggregate with the event added. When an event connects two sessions, merge returns their
// combined aggregate, and receives the earlier session's aggregate first. For windows other than sessions,
// merge may be nil. Both functions may modify the aggregates in place, and must copy shared data as described
// at [Aggregate].
//
// [StateCodec] sets the codec of the aggregates and of the table. If an event leaves the aggregate unchanged,
// no update is emitted. The step encodes the whole aggregate for each event, so prefer Aggregate if an
// aggregate collects thousands of events.
//
// With [Config.DeadLetters], an event becomes a dead letter and changes no row if add or merge fails, or if the
// update cannot be written. As with [Total], events that arrive together can be combined into one update.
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
