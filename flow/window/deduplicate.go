package window

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/windowing"
)

// Deduplication configures [Deduplicate]. An event is a duplicate if an event with the same key and ID has
// been forwarded, and the two event times are at most Period apart in either direction. Duplicates do not
// extend the period.
type Deduplication struct {
	// Period is the maximum distance in event time between an event and its duplicate, inclusive. If Period
	// is zero, only events with the same time are duplicates.
	Period time.Duration
	// Grace is how long an event's period stays open after it has ended. An event that is more than
	// Period+Grace behind the time of its own input is late and is not forwarded. Each ID is stored for
	// 2*Period+Grace, which is long enough to detect every duplicate that is not late.
	Grace time.Duration
	// ID returns the identifier by which events with the same key are compared. It must be deterministic and
	// must not modify the event. If ID is nil, the key alone identifies an event. Errors are handled by
	// Spec.Poison.
	ID func(event *kgo.Record) (string, error)
	// Output builds the output record for a forwarded event; see "Output functions" in the package
	// documentation. Output owns its argument, so it may change the topic and return the same record. Only
	// Topic, Key, Value, Headers and Timestamp are set, and Timestamp is the event time.
	Output func(event *kgo.Record) (*kgo.Record, error)
	// Outputs is like Output, but returns any number of records. Set only one of the two.
	Outputs func(event *kgo.Record) ([]*kgo.Record, error)
}

// Deduplicate returns a spec that forwards events and drops their duplicates. The error lists all
// invalid fields.
//
// With a single input that is not rekeyed, the first event to arrive is forwarded immediately.
//
// With several sources, the arrival order varies between runs, so events are buffered. An event is released
// when the watermark exceeds both the event's time plus Grace, and the time that its input had when the event
// arrived. Among duplicates, the first to be released is forwarded. If they all arrived within the grace
// period, this is the event with the earliest time. A hash of the content breaks ties.
func Deduplicate(d Deduplication) (flow.Spec[State], error) {
	output := func(k *call.Key, event *kgo.Record, at int64) error {
		if d.Output != nil {
			return emitter{k, at}.one(d.Output(event))
		}
		return emitter{k, at}.all(d.Outputs(event))
	}
	definition := windowing.Deduplication{Period: d.Period, Grace: d.Grace, ID: d.ID, Output: output}
	return newSpec(windowing.Deduplicate(definition, checkOutputs(d.Output != nil, d.Outputs != nil)))
}
