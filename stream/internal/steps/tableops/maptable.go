package tableops

import (
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// mapping turns the rows of a table's topic or step into those of a MapTable.
type mapping struct {
	earlier  *mapping // of the table that it maps; nil if that is not a result of MapTable
	keys     *untyped.KeyType
	f        func(key, value any) (_ any, keep bool)
	branches map[*graph.Step]*graph.Branch // by sender, so that f runs once for all consumers
}

// MapRows returns the table of the rows that f makes and keeps. It adds no step.
func (t Table) MapRows(hasFunction bool, valueType reflect.Type, f func(key, value any) (any, bool)) Table {
	j := t.usage.Consume("MapTable")
	j.Require(hasFunction, "MapTable", "the function")

	codec := t.values.Codec
	if codec.ValueType != valueType {
		codec = coding.Derive(valueType, codec)
	}

	t.values = coding.NewRowCodec(codec) // also for the same type, because the results are not the bytes of a topic
	t.mapping = &mapping{earlier: t.mapping, keys: t.Keys, f: f, branches: make(map[*graph.Step]*graph.Branch)}
	t.usage = j.NewUsage("MapTable")
	return t
}

// branchIn returns the branch with the results of m, which may be nil.
func (m *mapping) branchIn(sender *graph.Step) *graph.Branch {
	if m == nil {
		return sender.Results
	}
	if known := m.branches[sender]; known != nil {
		return known
	}

	sender.MapsRows = true
	m.branches[sender] = m.earlier.branchIn(sender).Then(func(c *fanout.FanOut, e untyped.Event, next *fanout.Node) error {
		mapped, err := m.apply(*e.Value.(*untyped.Row))
		if err != nil {
			return err
		}
		return next.Push(c, untyped.Event{Value: &mapped})
	})
	return m.branches[sender]
}

// applyAll maps a row of the table's topic, for a step that reads that itself. m may be nil.
func (m *mapping) applyAll(r untyped.Row) (untyped.Row, error) {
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
func (m *mapping) apply(r untyped.Row) (untyped.Row, error) {
	if r.Kind != rows.Present { // a deletion and the end of a window's row have no value
		return r, nil
	}
	if err := r.DecodeKey(m.keys); err != nil {
		return r, err
	}

	var keep bool
	r.Value, keep = m.f(r.TypedKey, r.Value)
	r.Encoded, r.EncodedBy = "", nil // those were the bytes of the old value
	// MapTable has no state, so it cannot know whether the key had a row before, and always sends a deletion.
	if !keep {
		r.Kind = rows.Deleted
	}
	return r, nil
}

// addToDefinition notes m, which may be nil, in the definition of a step that gets its results from a topic, or
// writes them there.
func (m *mapping) addToDefinition(s *graph.Step, topic string) {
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
