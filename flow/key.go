package flow

import (
	"bytes"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Key gives access to one key during a fold, a timer or a tick's visit. It must not be used after
// that call returns, or by other goroutines.
type Key[S any] struct {
	// State is the key's state, or the zero value if it has none. Its value when the fold returns is the
	// new state, including changes made in place.
	State S

	key          string
	scope        *callScope
	input        *persistence.Input // the event's input; nil for a timer or tick
	offset       int64              // the event's offset
	now          int64              // stream time or simulated time in Unix milliseconds; 0 selects the wall clock, except with WatermarkClock
	outputs      []*kgo.Record
	timers       map[string]int64 // due times set by this call, by stored name; 0 cancels
	partition    int32
	eventIDs     int32 // number of EventID calls so far
	stateIsBytes bool  // S is a byte slice
	exists       bool
	deleted      bool
	skipped      bool
	unchanged    bool
}

// Key returns the key's bytes.
func (k *Key[S]) Key() []byte { return []byte(k.key) }

func (k *Key[S]) callScope() *callScope { return k.scope }

// Exists reports whether the key has a state.
func (k *Key[S]) Exists() bool { return k.exists }

// Delete removes the key's state, timers and collections when the fold returns. The next event
// begins with the zero value.
func (k *Key[S]) Delete() { k.deleted = true }

// Skip declares that the event changes nothing, so no snapshot is written for it. Skip does not undo
// in-place changes, so do not modify maps or slices in the state. It has no effect if the call emits
// a record, changes a timer or a collection, or deletes the key.
func (k *Key[S]) Skip() { k.skipped = true }

// Unchanged is like [Key.Skip] for events that emit, as in a join that only reads the state: the
// outputs are committed without a new snapshot. Assignments to State are discarded, and maps or
// slices in it must not be modified. The outputs are exactly-once across crashes, but are produced
// again if the group's offset is lost or reset to an earlier one. Unchanged has no effect in a timer
// or tick, or if the call deletes the key or changes a timer or a collection.
//
// The snapshot may still be written if another key holds back the committed offset.
func (k *Key[S]) Unchanged() { k.unchanged = true }

// Emit produces records to any topics, in order per key, in the transaction that commits the effect
// of this call. The flow takes ownership of the records, which must not share memory with the state.
func (k *Key[S]) Emit(records ...*kgo.Record) {
	if k.stateIsBytes { // a value may alias the state, which a later event may overwrite
		for _, r := range records {
			r.Value = bytes.Clone(r.Value)
		}
	}
	k.outputs = append(k.outputs, records...)
}

// EventID returns [EventID] for the current event, with an index that starts at 0 and increases with
// each call. It returns "" in a timer or tick.
func (k *Key[S]) EventID() string {
	if k.input == nil {
		return ""
	}
	k.eventIDs++
	return eventID(k.input.Topic, k.partition, k.offset, int(k.eventIDs)-1)
}

// Now returns the current time of Spec.Clock. With event time, it returns the due time in a timer,
// and a time in 1970 in a tick that runs before the partition has any. With [WatermarkClock], it returns
// the time of the event's own input in a fold, and the watermark in a tick.
func (k *Key[S]) Now() time.Time {
	if k.now > 0 || k.Clock() == WatermarkClock {
		return time.UnixMilli(k.now)
	}
	return time.Now()
}

// EventID returns an idempotency key for an event, made of its topic, partition and offset and an
// index that distinguishes several side effects of one event. It is the same on every replay, so an
// external system that deduplicates by it applies each side effect once.
func EventID(event *kgo.Record, index int) string {
	return eventID(event.Topic, event.Partition, event.Offset, index)
}

func eventID(topic string, partition int32, offset int64, index int) string {
	return fmt.Sprintf("%s/%d/%d/%d", topic, partition, offset, index)
}

// SetTimer schedules a call of Spec.Timer at or soon after the given time. Timers fire only once the
// partition is recovered, and never concurrently with the key's events.
//
// A timer with the same name is replaced, even by an earlier time. If events can arrive out of
// order, keep the latest time in the state and set the timer from that. Timers are stored in the
// snapshot, survive recovery, and are removed when their call is committed.
func (k *Key[S]) SetTimer(name string, at time.Time) {
	k.setTimer(storedTimerName(name), dueMillis(at))
}

// CancelTimer removes a timer, if there is one.
func (k *Key[S]) CancelTimer(name string) { k.setTimer(storedTimerName(name), 0) }

// ExpireAt gives the key a TTL: it is deleted at or soon after the given time. A later call replaces
// the time, and the zero time cancels the expiry. A replay does not fold events from before the
// expiry again.
func (k *Key[S]) ExpireAt(at time.Time) {
	if at.IsZero() {
		k.setTimer(expiryTimer, 0)
		return
	}
	k.setTimer(expiryTimer, dueMillis(at))
}

// dueMillis converts a time to Unix milliseconds, rounding up so that no timer fires early. The
// result is clamped between 1 and math.MaxInt64.
func dueMillis(at time.Time) int64 {
	if at.Unix() > math.MaxInt64/1000-1 {
		return math.MaxInt64
	}
	return max(at.Add(time.Millisecond-1).UnixMilli(), 1)
}

func (k *Key[S]) setTimer(name string, at int64) {
	if k.timers == nil {
		k.timers = make(map[string]int64)
	}
	k.timers[name] = at
}

// hasEffect reports whether the call produced anything to commit.
func (k *Key[S]) hasEffect() bool {
	return !k.skipped && !k.readOnly() || k.deleted || len(k.outputs) > 0 || len(k.timers) > 0 || k.scope.changedEntries()
}

// readOnly reports whether Unchanged was called and applies.
func (k *Key[S]) readOnly() bool {
	return k.unchanged && k.input != nil && !k.deleted && len(k.timers) == 0 && !k.scope.changedEntries()
}
