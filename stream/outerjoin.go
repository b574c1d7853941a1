package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/tableops"
)

// OuterJoinTables returns the table of each key's rows in left and right. A side is nil if that table has no such row, and a key
// that neither has is deleted. The keys have the codec of the first table that has one. For the values' codec, see
// [Stream.WithCodec], and for name, [Fold].
//
// A change of either side updates the pair at once, so during the first load a row can appear without its partner. A pair is emitted
// only if it changes. To combine its sides, use [MapTable].
//
// The step stores both rows of a key in one record, and the job stops if they do not fit. They stay until they are deleted, also those
// of windows which take no more events.
func OuterJoinTables[K comparable, L, R any](name string, left Table[K, L], right Table[K, R]) Table[K, Pair[L, R]] {
	return Table[K, Pair[L, R]]{table: tableops.OuterJoinTables(name, left.table, right.table, reflect.TypeFor[Pair[L, R]](), newPair[L, R])}
}
