package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/rows"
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
	return Table[K, U]{table: t.table.mapRows(f != nil, reflect.TypeFor[U](), func(key, value any) (any, bool) {
		return f(coding.As[K](key), coding.As[V](value))
	})}
}

// mapping turns the rows of a table's topic or step into those of a MapTable.
type mapping struct {
	earlier  *mapping // of the table that it maps; nil if that is not a result of MapTable
	keys     *keyType
	f        func(key, value any) (_ any, keep bool)
	branches map[*step]*branch // by sender, so that f runs once for all consumers
}

// mapRows is MapTable without its types.
func (t table) mapRows(hasFunction bool, valueType reflect.Type, f func(key, value any) (any, bool)) table {
	j := t.usage.consume("MapTable")
	j.require(hasFunction, "MapTable", "the function")

	codec := t.values.Codec
	if codec.ValueType != valueType {
		codec = coding.Derive(valueType, codec)
	}

	t.values = coding.NewRows(codec) // also for the same type, because the results are not the bytes of a topic
	t.mapping = &mapping{earlier: t.mapping, keys: t.keys, f: f, branches: make(map[*step]*branch)}
	t.usage = j.newUsage("MapTable")
	return t
}

// rowsIn returns the branch that has the table's changes in one of its senders.
func (t table) rowsIn(sender *step) *branch { return t.mapping.branchIn(sender) }

// branchIn returns the branch with the results of m, which may be nil.
func (m *mapping) branchIn(sender *step) *branch {
	if m == nil {
		return sender.results
	}
	if known := m.branches[sender]; known != nil {
		return known
	}

	sender.mapsRows = true
	m.branches[sender] = m.earlier.branchIn(sender).then(func(c *fanOut, e event, next *node) error {
		mapped, err := m.apply(*e.Value.(*row))
		if err != nil {
			return err
		}
		return next.push(c, event{Value: &mapped})
	})
	return m.branches[sender]
}

// applyAll maps a row of the table's topic, for a step that reads that itself. m may be nil.
func (m *mapping) applyAll(r row) (row, error) {
	if m == nil {
		return r, nil
	}
	r, err := m.earlier.applyAll(r)
	if err != nil {
		return r, err
	}
	return m.apply(r)
}

// apply returns the change that follows from a change of the mapped table.
func (m *mapping) apply(r row) (row, error) {
	if r.kind != rows.Present { // a deletion and the end of a window's row have no value
		return r, nil
	}
	if err := r.decodeKey(m.keys); err != nil {
		return r, err
	}

	var keep bool
	r.value, keep = m.f(r.typedKey, r.value)
	r.encoded, r.encodedBy = "", nil // those were the bytes of the old value
	if !keep {
		r.kind = rows.Deleted
	}
	return r, nil
}

// describe notes m, which may be nil, in the definition of a step that gets its results from a topic, or writes them there.
func (m *mapping) describe(s *step, topic string) {
	if m == nil {
		return
	}

	if s.MapTables == nil {
		s.MapTables = make(map[string]int)
	}
	s.MapTables[topic] += m.count()
}

// count returns the number of MapTable operations in m, which may be nil.
func (m *mapping) count() (n int) {
	for ; m != nil; m = m.earlier {
		n++
	}
	return n
}
