package stream

import (
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/steps/eventops"
)

// AsOf adds a step that pairs each event with the row that was valid for its key at the event's time, such as
// an order with the price at the time of the order. The valid row is the last row in table whose time is not
// after the event's time. If there is no valid row, Right is nil. Results have the event's time and headers.
//
// The table cannot come from a [Fold] that has [AnyOrder] and a state other than struct{}, because the result
// with the newest time need not have the fold's latest state. The exception is a fold that directly reads one
// source without [Source.Grace] or [Source.Wait].
//
// deleted reports whether a row deletes its key, and may be nil. See [Fold] for the rules for name.
//
// An event waits until event time has passed it on both sides. If a side can be quiet, such as a table that
// rarely changes, set [Source.IdleTimeout] on its source. To cancel a row that was written with a timestamp in
// the future, write the correct row with the same key and time.
//
// # Delayed events and rows
//
// An event that is delayed beyond [Source.Wait] is late if its row has been replaced in the meantime, or may
// have been deleted.
//
// A delayed row is late if its key already has a newer row, whether the row comes from a source or from another
// step. The exception is rows that derive from a [Fold], where the row that was emitted last wins. A delayed
// row that is not late applies only to the events that have not been joined yet, and the step logs this.
//
// # Old deletions
//
// To recognize late events and rows, the step remembers each deletion for at least a day of event time, as
// [Latest] does. Once a deletion is forgotten, an event from before the deletion finds no row, and a row from
// before the deletion brings the key back. The step logs the first record that is old enough for this to
// happen.
//
// The step searches each partition for deletions to forget ten minutes after a takeover, and then once per day
// of event time. The search delays the partition's events by at most five seconds. If a local store cannot be
// read completely in that time, the deletions of the remaining keys are kept. A [TestDriver] never forgets
// deletions.
func AsOf[K comparable, L, R any](name string, events Keyed[K, L], table Keyed[K, R], deleted func(R) bool) Stream[Pair[L, R]] {
	var isDeleted func(any) bool
	if deleted != nil {
		isDeleted = func(row any) bool { return deleted(coding.As[R](row)) }
	}
	return Stream[Pair[L, R]]{untyped: eventops.AsOf(name, events.keyed, table.keyed, joinTypesOf[K, L, R](), isDeleted)}
}
