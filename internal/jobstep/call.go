package jobstep

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Times describes the event of a fold's call.
type Times struct {
	// Place is the time at which the step takes the event. It is after Own if Rules.Admits has accepted the event.
	Own, Place int64
	// Late means that Rules.Admits has refused the event, which must not change the state.
	Late bool
}

// TimesOf takes the *flow.Key of a fold's call. Package flow sets it.
var TimesOf func(key any) Times

// SameWindows takes a *window.Windows, and reports whether two times belong to the same windows. That never holds for
// sessions. Package window sets it.
var SameWindows func(windows any, a, b int64) bool

// Delivery is what becomes of an event or result for some of its consumers.
type Delivery struct {
	Records []*kgo.Record // become a dead letter if the brokers reject one
	Err     error         // if not nil, the cause of a dead letter
	Late    bool
	Missed  func() Missed

	// Operation, if set, identifies the operation that Err is from, and names its consumers. Without Err, the delivery
	// only says that the operation has succeeded.
	Operation *string
}

// Missed is the content of a dead letter or late record.
type Missed struct {
	Address   []kgo.RecordHeader // says who has missed it
	Result    *kgo.Record        // nil stands for the call's event
	EncodeErr error              // why Result is only text
}

type bundle struct {
	context.Context
	deliveries []Delivery
}

// Bundle returns a record that stands for deliveries which fail independently. It must be the only argument of a call of
// Key.Emit. Its timestamp is the default of their records.
func Bundle(deliveries ...Delivery) *kgo.Record {
	return &kgo.Record{Context: &bundle{context.Background(), deliveries}}
}

// Deliveries returns nil unless r is a result of Bundle.
func Deliveries(r *kgo.Record) []Delivery {
	if r != nil {
		if b, ok := r.Context.(*bundle); ok {
			return b.deliveries
		}
	}
	return nil
}

// RowCollection holds the row of a key in an as-of join. Each entry starts with its time, as a varint.
const RowCollection = "row"

// Row is the Context of a table's record in a job's as-of join. An event's record may have one for its Check, or
// in a windowed join for its Time.
type Row struct {
	context.Context
	Time int64 // is stored instead of the time of the call
	// KeepsDeletion stores the time of a deletion too.
	KeepsDeletion bool
	// Check, if not nil, gets the key's stored time, or -1. The fold returns its error, and then changes nothing.
	Check func(stored int64) error
}
