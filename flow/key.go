package flow

import (
	"bytes"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Key is one key during one call of a fold or a timer. It must not be used after
// the call, nor by other goroutines.
type Key[S any] struct {
	// State is the key's state, the zero value if it has none. What the fold
	// leaves here is the new state, even if it was changed in place.
	State S

	key          string
	input        *persistence.Input // of the event; nil for a timer or a tick
	offset       int64              // of the event
	now          int64              // by the events' time; 0: by the clock
	outputs      []*kgo.Record
	timers       map[string]int64 // set or, with 0, cancelled
	partition    int32
	eventIDs     int32 // calls of EventID
	stateIsBytes bool  // the state is bytes
	exists       bool
	deleted      bool
	skipped      bool
	unchanged    bool
}

// Key returns the key's bytes, for reading.
func (k *Key[S]) Key() []byte { return []byte(k.key) }

// Exists reports whether the key has a state.
func (k *Key[S]) Exists() bool { return k.exists }

// Delete removes the key's state and timers when the fold returns. The next event
// begins with the zero value.
func (k *Key[S]) Delete() { k.deleted = true }

// Skip says that the event changes nothing: the state is not written for it. It
// undoes nothing, so leave a map or a slice in the state as it was before you call it. It
// has no effect if something was emitted or a timer set.
func (k *Key[S]) Skip() { k.skipped = true }

// Unchanged is Skip for events that emit, as in a join that only reads the state: the
// outputs are committed, and the state is not written again with them. What the fold has left
// in State is dropped; a map or a slice in it has to be as it was. The outputs are there once,
// whatever crashes. They are sent again if the group's offset is lost, or somebody sets it
// back. It has no effect in a timer or a tick, or if the key is deleted or a timer set.
//
// Where an event of another key takes long, the state may be written all the same.
func (k *Key[S]) Unchanged() { k.unchanged = true }

// Emit sends records to any topics, in order for each key, in the transaction
// that commits the state of which their event is a part. The records belong to
// the flow from then on, and share nothing with the state.
func (k *Key[S]) Emit(records ...*kgo.Record) {
	if k.stateIsBytes { // which a later event may write over
		for _, r := range records {
			r.Value = bytes.Clone(r.Value)
		}
	}
	k.outputs = append(k.outputs, records...)
}

// EventID is the package's EventID of the event, with an index that counts the
// calls. It is empty in a timer or a tick.
func (k *Key[S]) EventID() string {
	if k.input == nil {
		return ""
	}
	k.eventIDs++
	return eventID(k.input.Topic, k.partition, k.offset, int(k.eventIDs)-1)
}

// Now is the time by which timers are called: see Spec.Clock. By StreamClock it is, in a timer, when that was due, and
// in a tick that comes before the first event of an ownership, 1970.
func (k *Key[S]) Now() time.Time {
	if k.now > 0 {
		return time.UnixMilli(k.now)
	}
	return time.Now()
}

// EventID is a name for an event that is the same whenever it is processed: its
// topic, partition and offset, and an index for those of which several things
// come. A system that does something once for each name does it once for each
// event, though folds may run again.
func EventID(event *kgo.Record, index int) string {
	return eventID(event.Topic, event.Partition, event.Offset, index)
}

func eventID(topic string, partition int32, offset int64, index int) string {
	return fmt.Sprintf("%s/%d/%d/%d", topic, partition, offset, index)
}

// SetTimer makes Spec.Timer be called at a time, or soon after: not before its
// partition is recovered, and in turn with the key's events. A timer of the same
// name is replaced, also by an earlier one: with events that come late, keep the latest time in
// the state, and set the timer by that. Timers are part of the state: they are written with it, are
// there again after a recovery, and are gone when their call is committed.
func (k *Key[S]) SetTimer(name string, at time.Time) {
	k.timer(storedTimerName(name), dueMillis(at))
}

// CancelTimer removes a timer, if there is one.
func (k *Key[S]) CancelTimer(name string) { k.timer(storedTimerName(name), 0) }

// ExpireAt deletes the key at a time, or soon after, unless it is called again
// with another one before, or with the zero time, for never. A replay does not fold
// events from before the expiry again.
func (k *Key[S]) ExpireAt(at time.Time) {
	if at.IsZero() {
		k.timer(expiryTimer, 0)
		return
	}
	k.timer(expiryTimer, dueMillis(at))
}

// dueMillis is a time in milliseconds, at least 1, and the next one if it lies between two: no timer is called before its
// time. One that is too far away for them is the last there is.
func dueMillis(at time.Time) int64 {
	if at.Unix() > math.MaxInt64/1000-1 {
		return math.MaxInt64
	}
	return max(at.Add(time.Millisecond-1).UnixMilli(), 1)
}

func (k *Key[S]) timer(name string, at int64) {
	if k.timers == nil {
		k.timers = make(map[string]int64)
	}
	k.timers[name] = at
}

// hasEffect reports whether there is something to persist.
func (k *Key[S]) hasEffect() bool {
	return !k.skipped && !k.readOnly() || k.deleted || len(k.outputs) > 0 || len(k.timers) > 0
}

// readOnly reports whether the state is as it was, whatever was emitted.
func (k *Key[S]) readOnly() bool {
	return k.unchanged && k.input != nil && !k.deleted && len(k.timers) == 0
}
