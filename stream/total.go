package stream

import (
	"errors"
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/tableops"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// ErrDeleteKey is returned by the function of a [Total] to delete the event's key. Like fs.SkipDir, it is an instruction and not a failure.
// From any other function, it is an ordinary error.
var ErrDeleteKey = errors.New("stream: ErrDeleteKey deletes a key only if the function of a Total returns it")

// Total adds a step that returns the table of each key's aggregate over all of its events. add returns the aggregate with the event
// added, and may modify it in place. An aggregate starts with the zero value. [StateCodec] sets its codec and
// that of the table; the default is JSON. For name, see [Fold]. For a sum of a table's rows, which can change, use [Regroup].
//
// An event updates its row at once, however old it is, unless [Source.Grace] makes it late. Events come as they arrive, so replays
// agree only if the result does not depend on their order, as with a sum or a maximum. Otherwise use a Fold. An event that leaves
// the aggregate as it is causes no update. An event may decode and encode the whole aggregate, so keep that small.
//
// To delete the key, add returns [ErrDeleteKey]. The state is then deleted, the table's topic gets a tombstone, and later steps retract
// the row. The key's next event starts from the zero value again, even if that event is older. A nil or zero aggregate deletes nothing.
//
// Like any step, a Total that a deploy adds behind a step that has run gets only the events from then on. Likewise, a field that a
// deploy adds to the aggregate starts from zero.
//
// An event for which add fails, or whose update cannot be written, stops the job. With [Config.DeadLetters] it becomes a dead letter
// instead, and changes no row, unless it comes from [Table.Rows]. Events that arrive together can share one update. So an event
// that makes the aggregate too large is no failure if a later one of them shrinks it again.
func Total[K comparable, T, A any](name string, in Keyed[K, T], add func(A, Event[T]) (A, error), options ...StepOption) Table[K, A] {
	op := tableops.BeginOnEvents(in.keyed, "Total", name, add != nil, readOptions(options))
	op.SetTypes(keyTypeOf[K](), nil, reflect.TypeFor[A](), codecOf[A](op.Options))
	return Table[K, A]{table: op.Total(in.keyed, ErrDeleteKey, func(sum any, e untyped.Event) (any, error) { return add(coding.As[A](sum), typedEvent[T](e)) })}
}
