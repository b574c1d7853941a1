package window

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/jobstep"
)

// AsOfSpec defines a join of a stream with a table, also known as a temporal join. An event at time t meets
// the row that its key had at t: the table's last record with a time of at most t. A record with a nil value
// deletes the row.
type AsOfSpec struct {
	// Stream and Table are the input topics, which must be co-partitioned. For a side that is rekeyed, use the
	// topic in Rekey.To.
	Stream, Table string
	// Grace is how far a record of either side may be behind the time of its own input. An older record is
	// late: it joins nothing, or does not change the table. Results are delayed by Grace.
	Grace time.Duration
	// Output builds the record for an event; see "Output functions" in the package documentation. row is nil if
	// the key had none; return nil then for an inner join. The default timestamp is the event's time.
	//
	// Output owns its arguments. They have Topic, Key, Value, Headers and, as Timestamp, the event time.
	Output func(event, row *kgo.Record) (*kgo.Record, error)
	// Outputs is like Output, but returns any number of records. Set only one of the two.
	Outputs func(event, row *kgo.Record) ([]*kgo.Record, error)
}

// AsOfJoin returns a spec for an as-of join. Results depend only on the two logs, and each key's results are in the
// order of their times. It stores one row for each key of the table. The error lists all invalid fields.
//
// The spec has flow.Spec.InOrder, so a record waits until both inputs have passed its time. The join therefore
// waits for an input without traffic, which the log and Health report. For a table that rarely changes, set
// IdleTimeout in the returned spec to more than the longest delay of the table's producer.
func AsOfJoin(j AsOfSpec) (flow.Spec[State], error) {
	var p problems
	p.millis("Grace", j.Grace, 0)
	if j.Stream == "" || j.Table == "" || j.Stream == j.Table {
		p.add("Stream %q and Table %q: must name two different input topics", j.Stream, j.Table)
	}
	p.oneOutput(j.Output != nil, j.Outputs != nil)
	if err := p.err("as-of join"); err != nil {
		return flow.Spec[State]{}, err
	}

	// The row is in a collection, so that it is not written again for each event of the stream.
	rows := flow.NewMap[string](jobstep.RowCollection, eventCodec)
	foldTable := func(k *stateKey, row *kgo.Record, at, _ int64) error {
		var job jobstep.Row
		if given, ok := row.Context.(*jobstep.Row); ok {
			job, at = *given, given.Time
		}
		if job.Check != nil {
			if err := job.Check(newestRow(rows.Of(k))); err != nil {
				return err
			}
		}
		switch {
		case row.Value == nil && job.KeepsDeletion:
			rows.Of(k).Delete("")
			rows.Of(k).Put(deletionSubkey, binary.AppendVarint(nil, at))
		case row.Value == nil:
			k.Delete()
		default:
			if job.KeepsDeletion {
				rows.Of(k).Delete(deletionSubkey)
			}
			rows.Of(k).Put("", append(binary.AppendVarint(nil, at), encodeEvent(row)...))
		}
		return nil
	}
	foldStream := func(k *stateKey, event *kgo.Record, at, _ int64) (err error) {
		k.Unchanged()
		if job, ok := event.Context.(*jobstep.Row); ok && job.Check != nil {
			if err := job.Check(newestRow(rows.Of(k))); err != nil {
				return err
			}
		}
		var row *kgo.Record
		if data, ok := rows.Of(k).Get(""); ok {
			rowAt, n := binary.Varint(data)
			if n <= 0 {
				return errMalformedEvent
			}
			if row, err = decodeEvent(data[n:], rowAt); err != nil {
				return err
			}
		}
		event.Timestamp = utc(at)
		records := []*kgo.Record{nil}
		if j.Output != nil {
			records[0], err = j.Output(event, row)
		} else {
			records, err = j.Outputs(event, row)
		}
		if err != nil {
			return fmt.Errorf("window: output for the event at %s: %w", utc(at).Format(time.RFC3339Nano), err)
		}
		for _, record := range records {
			emit(k, record, at)
		}
		return nil
	}
	return flow.Spec[State]{
		Clock:       flow.WatermarkClock,
		InOrder:     true,
		Grace:       j.Grace,
		TieOrder:    []string{j.Table}, // also makes flow.New fail if InOrder is cleared
		Codec:       stateCodec(fmt.Sprintf("asof:table=%08x", crc32.ChecksumIEEE([]byte(j.Table)))),
		Folds:       map[string]foldFunc{j.Stream: timedFold(foldStream), j.Table: timedFold(foldTable)},
		Collections: []flow.Collection{rows},
	}, nil
}

// deletionSubkey is where a job keeps the time at which a key's row was deleted.
const deletionSubkey = "deleted"

// newestRow returns the time of a key's row or of its deletion, or -1.
func newestRow(rows flow.Entries[string, []byte]) int64 {
	newest := int64(-1)
	for _, data := range rows.All() {
		at, _ := binary.Varint(data)
		newest = max(newest, at)
	}
	return newest
}
