package stream

import (
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/eventops"
)

// AsOf adds a step that pairs each event with the row that its key had in table at the event's time: the last with a time
// of at most the event's. Right is nil if there was none. deleted reports whether a row removes its key, and may be nil.
// Results have the event's time and headers. For name, see [Fold].
//
// An event that is delayed beyond [Source.Wait] is late if its row was replaced meanwhile, or may have been deleted. A source's
// row is late if its key has had a newer one. Any other delayed row applies to the events that are not joined yet, and the step logs that.
//
// For both comparisons, the step remembers a deletion until its time has passed that by at least a day, as [Latest] does. An earlier
// event that comes afterwards finds no row, and an earlier row brings the key back. The step logs the first record that is so old.
//
// A step's result is also late as a row if its key has a newer one, unless it derives from a [Fold]: then the last one emitted wins.
//
// An event waits until the time of both sides has passed it. So a side that can be quiet, such as a table that rarely changes, needs [Source.IdleTimeout].
// To cancel a row whose timestamp is in the future, write the correct row with the same key and time.
//
// The step searches each partition for old deletions ten minutes after a takeover, and then once in each day of event time. The partition's events
// wait meanwhile, for at most five seconds. If a local store cannot be read in that time, the deletions of its last keys stay.
// A [TestDriver] forgets none.
func AsOf[K comparable, L, R any](name string, events Keyed[K, L], table Keyed[K, R], deleted func(R) bool) Stream[Pair[L, R]] {
	var isDeleted func(any) bool
	if deleted != nil {
		isDeleted = func(row any) bool { return deleted(coding.As[R](row)) }
	}
	return Stream[Pair[L, R]]{untyped: eventops.AsOf(name, events.keyed, table.keyed, joinTypesOf[K, L, R](), isDeleted)}
}
