package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/coding"
)

// MapTable returns the table of what f makes of each row. f returns false to leave the row out, which deletes an earlier result for
// that key. It must not modify the row, and never sees a deletion. The result keeps the codec of the keys, and a [Regroup] or [Top]
// behind it still forgets the rows of windows that take no more events. The values' codec follows the rules of [Stream.WithCodec].
//
// f runs at once in the step that emits t, and nothing is stored. So [Table.To] and [Table.Rows] of the result can repeat a value, or delete
// a row that is absent. Later operations ignore such changes. A failure of f is treated like one behind Table.Rows.
//
// The job refuses a MapTable that a deploy adds or removes, except one before Table.Rows that leads to no [Latest]. That affects only later
// events, as a [Map] after Rows does. If U gains a field, the rows of a computed table are mapped again. The job cannot detect any other
// change of f, after which old results stay until their rows change. To replace them, raise the [Revision] of a Regroup or JoinTables
// next to it. Otherwise give the operations that store them new names, and write the results to new topics.
func MapTable[K comparable, V, U any](t Table[K, V], f func(K, V) (U, bool)) Table[K, U] {
	return Table[K, U]{table: t.table.MapRows(f != nil, reflect.TypeFor[U](), func(key, value any) (any, bool) {
		return f(coding.As[K](key), coding.As[V](value))
	})}
}
