package window

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/windowing"
)

// AsOfSpec defines a join of a stream with a table, also known as a temporal join. An event at time t is
// joined with the row that its key had at that time: the table's last record whose time is at or before t. A
// table record with a nil value deletes the row.
type AsOfSpec struct {
	// Stream and Table are the input topics, which must be co-partitioned. For a side that is rekeyed, use the
	// topic in Rekey.To.
	Stream, Table string
	// Grace is how far a record on either side may be behind the time of its own input. Older records are
	// late: a late event is not joined, and a late table record does not change the table. Results are
	// delayed by Grace.
	Grace time.Duration
	// Output builds the output record for an event; see "Output functions" in the package documentation. The
	// default timestamp is the event's time. If the key had no row at that time, row is nil. For an inner
	// join, return nil in this case.
	//
	// Output owns its arguments. Their Topic, Key, Value and Headers are set, and Timestamp is the event
	// time.
	Output func(event, row *kgo.Record) (*kgo.Record, error)
	// Outputs is like Output, but returns any number of records. Set only one of the two.
	Outputs func(event, row *kgo.Record) ([]*kgo.Record, error)
}

// AsOfJoin returns a spec for an as-of join. Results depend only on the two logs, and each key's results are
// in the order of their times. It stores one row for each key of the table. The error lists all invalid
// fields.
//
// The returned spec sets flow.Spec.InOrder, so each record waits until both inputs have passed its time. An
// input without traffic therefore holds up the join, which is reported in the log and by Health. If the table
// rarely changes, set the spec's IdleTimeout to more than the longest delay of the table's producer.
func AsOfJoin(j AsOfSpec) (flow.Spec[State], error) {
	var topicProblem error
	if j.Stream == "" || j.Table == "" || j.Stream == j.Table {
		topicProblem = invalid("Stream %q and Table %q: must name two different input topics", j.Stream, j.Table)
	}
	op, table, err := windowing.AsOf(j.Table, j.Grace, topicProblem, checkOutputs(j.Output != nil, j.Outputs != nil))
	spec, err := newSpec(op, nil, err)
	if err != nil {
		return spec, err
	}

	foldRow := func(k *call.Key, row windowing.Event) error {
		if row.Record.Value == nil {
			table.Delete(k, row.Time)
		} else {
			table.Put(k, row.Record, row.Time)
		}
		return nil
	}
	foldEvent := func(k *call.Key, event windowing.Event) error {
		return table.Join(k, event.Time, func(row *kgo.Record) error {
			event.Record.Timestamp = time.UnixMilli(event.Time).UTC()
			if j.Output != nil {
				return emitter{k, event.Time}.one(j.Output(event.Record, row))
			}
			return emitter{k, event.Time}.all(j.Outputs(event.Record, row))
		})
	}

	spec.InOrder = true
	spec.TieOrder = []string{j.Table} // also makes flow.New fail if InOrder is cleared
	spec.Folds = map[string]foldFunc{j.Stream: publicFold(foldEvent), j.Table: publicFold(foldRow)}
	return spec, nil
}
