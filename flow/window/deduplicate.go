package window

import (
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// Deduplication defines which events are duplicates: those with the same key and ID as a forwarded
// event that is at most Period earlier or later in event time. A duplicate does not extend the period.
type Deduplication struct {
	// Period is inclusive. With zero, only events with the same time are duplicates.
	Period time.Duration
	// Grace is how far an event may be behind the time of its own input. An older event is late and is
	// not forwarded.
	Grace time.Duration
	// ID identifies an event among those of its key. It must be deterministic and must not modify the
	// event. If ID is nil, the key alone identifies an event. Errors are handled by Spec.Poison.
	ID func(event *kgo.Record) (string, error)
	// Output builds the record for a forwarded event; see "Output functions" in the package
	// documentation. It owns its argument, which has only Topic, Key, Value, Headers and, as Timestamp,
	// the event time. It may change the topic and return the same record.
	Output func(event *kgo.Record) (*kgo.Record, error)
}

// Deduplicate returns a spec that forwards events and drops their duplicates. The error lists all
// invalid fields.
//
// With one input that is not rekeyed, the first event to arrive is forwarded at once. With several
// sources, the order of arrival varies. Each event is then held until the watermark exceeds its time
// plus Grace, and the earliest is forwarded. A hash of the content breaks ties.
func Deduplicate(d Deduplication) (flow.Spec[State], error) {
	var p problems
	period, grace := p.millis("Period", d.Period, 0), p.millis("Grace", d.Grace, 0)
	if d.Output == nil {
		p.add("Output: required")
	}
	if err := p.err("deduplication"); err != nil {
		return flow.Spec[State]{}, err
	}

	// A forwarded event is in two sets: by ID and time for lookups, and by time and ID for expiry.
	byID := flow.NewMap[string]("ids", int64Codec)
	byTime := &queue[string, int64]{
		Map:     flow.NewMap[string]("times", int64Codec),
		due:     func(key string) int64 { return leadingNumber(key) + period + grace + 1 },
		removed: func(k *stateKey, key string) { byID.Of(k).Delete(key[8:] + key[:8]) },
	}
	isDuplicate := func(k *stateKey, id string, at int64) bool {
		for range byID.Of(k).Range(id+sortable(at-period), id+sortable(at+period+1)) {
			return true
		}
		return false
	}
	forward := func(k *stateKey, id string, at int64, data []byte) error {
		record, err := decodeEvent(data, at)
		if err == nil {
			record, err = d.Output(record)
		}
		if err != nil {
			return fmt.Errorf("window: output for the event at %s: %w", utc(at).Format(time.RFC3339Nano), err)
		}
		emit(k, record, at)
		byID.Of(k).Put(id+sortable(at), 0)
		byTime.add(k, sortable(at)+id, 0)
		return nil
	}
	// Held events are stored by time, ID and content.
	held := &queue[string, []byte]{
		Map: flow.NewMap[string]("held", eventCodec),
		due: func(key string) int64 { return leadingNumber(key) + grace + 1 },
		output: func(k *stateKey, key string, data []byte) error {
			id, at := key[8:len(key)-digestSize], leadingNumber(key)
			if isDuplicate(k, id, at) {
				return nil
			}
			return forward(k, id, at, data)
		},
	}

	fold := func(k *stateKey, event *kgo.Record, at, now int64) error {
		if at+grace < now {
			dropLate(k, event)
			return nil
		}
		var id string
		if d.ID != nil {
			text, err := d.ID(event)
			if err != nil {
				return err
			}
			id = digest([]byte(text))
		}
		switch {
		case !k.SingleSource():
			data := encodeEvent(event)
			held.add(k, sortable(at)+id+digest(data), data)
		case isDuplicate(k, id, at):
			k.Skip()
		default:
			return forward(k, id, at, encodeEvent(event))
		}
		return nil
	}
	by := "key"
	if d.ID != nil {
		by = "id"
	}
	return flow.Spec[State]{
		Clock:       flow.WatermarkClock,
		Codec:       stateCodec(fmt.Sprintf("deduplicate(%v,%v):%s", d.Period, d.Grace, by)),
		Fold:        timedFold(fold),
		Timer:       closeEntries(held, byTime), // a held event must see the IDs that expire at the same time
		Collections: []flow.Collection{byID, byTime.Map, held.Map},
	}, nil
}
