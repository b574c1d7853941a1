package flow

import (
	"context"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Key gives access to one key during a fold, a timer or a tick's visit. It must not be used after that call
// returns, or from other goroutines.
//
// If you retain a Key by mistake, it never exposes or modifies another key's data. Once a later call has
// begun, changes made through the retained Key are ignored, and passing it to [Map.Of] panics.
type Key[S any] struct {
	// State is the key's state, or the zero value if the key has no state yet. Assign to it or modify it in
	// place: whatever it holds when the fold returns becomes the new state.
	State S

	sealedKey
}

// These let the library's other packages reach the engine's part of a Key.
type (
	sealedKey = call.SealedKey
	holdsKey  = call.KeyHolder
)

// keySlab is one allocation for the Keys of consecutive calls. Each is used once.
type keySlab[S any] struct {
	keys [8]Key[S]
	used int
}

// maxSlabStateBytes is the size of S up to which Keys are allocated in slabs.
const maxSlabStateBytes = 256

// keyAllocator returns the engine's Spec.NewKey. A state that can point to one of its own fields would keep the whole
// slab alive, so its Keys are allocated one by one. So is the first Key of a call's memory, which may be the only one.
func keyAllocator[S any]() func(*call.Attempt) *call.Key {
	t := reflect.TypeFor[S]()
	hasFields := t.Kind() == reflect.Struct || t.Kind() == reflect.Array
	useSlabs := t.Size() <= maxSlabStateBytes && (!hasFields || codecs.IsShallowCopySafe(t))
	return func(a *call.Attempt) *call.Key {
		var k *Key[S]
		if useSlabs && a.Public != nil {
			slab, _ := a.Slab.(*keySlab[S])
			if slab == nil || slab.used == len(slab.keys) {
				slab = new(keySlab[S])
				a.Slab = slab
			}
			k = &slab.keys[slab.used]
			slab.used++
		} else {
			k = new(Key[S])
		}
		a.State, a.Public = &k.State, k
		return call.Unseal(&k.sealedKey)
	}
}

// withPublicKey adapts a fold or a timer function to the engine. It returns nil for nil.
func withPublicKey[S, T any](callback func(context.Context, *Key[S], T) error) func(context.Context, *call.Key, T) error {
	if callback == nil {
		return nil
	}
	return func(ctx context.Context, k *call.Key, arg T) error { return callback(ctx, k.Public.(*Key[S]), arg) }
}

// Key returns the key's bytes.
func (k *Key[S]) Key() []byte { return call.Unseal(&k.sealedKey).Key() }

// Exists reports whether the key has a state.
func (k *Key[S]) Exists() bool { return call.Unseal(&k.sealedKey).Exists() }

// Delete removes the key's state, timers and collections when the fold returns. The next event
// begins with the zero value.
func (k *Key[S]) Delete() { call.Unseal(&k.sealedKey).Delete() }

// Skip declares that the event changes nothing, so no snapshot is written for it. Skip does not undo
// in-place changes, so do not modify maps or slices in the state. It has no effect if the call emits
// a record, changes a timer or a collection, or deletes the key.
func (k *Key[S]) Skip() { call.Unseal(&k.sealedKey).Skip() }

// Unchanged declares that the event emits outputs but does not change the state, as in a join that only reads
// the state. It is like [Key.Skip], except that the outputs are committed without a new snapshot. Assignments
// to State are discarded, and you must not modify maps or slices in the state.
//
// The outputs are still exactly-once across crashes. However, they are produced again if the group's offset
// is lost or reset to an earlier position. If you cannot accept these duplicates, for example because the
// outputs are counted under another key, do not call Unchanged. Keep a small state instead, and let it expire
// with [Key.ExpireAt].
//
// # Exceptions
//
// Unchanged has no effect in a timer or tick, or if the call deletes the key or changes a timer or a
// collection. The snapshot may also still be written if another key is holding back the committed offset.
func (k *Key[S]) Unchanged() { call.Unseal(&k.sealedKey).Unchanged() }

// Emit produces records to any topics. The records are committed in the same transaction as the other effects
// of the current call, and each key's outputs keep their order. The flow takes ownership of the records,
// which must not share memory with the state.
//
// The flow logs a warning if an output's timestamp is so old that 90% of the topic's retention has already
// passed. Without the DescribeConfigs permission on the topic, it assumes a retention of 7 days.
//
// # Output order with event time
//
// With an event-time clock, a partition writes the outputs of all its keys in the order of the events and
// timers that caused them. A flow that reads a single, time-ordered partition can therefore feed a downstream
// flow without a link (see Spec.Links), as long as it sets each output's Timestamp to [Key.EventTime]. The
// downstream grace period must still cover results that are older than their cause, such as a join's
// unmatched events.
//
// Outputs can be out of time order in these cases:
//
//   - A slow call has delayed other keys for about five seconds or for HandlerTimeout, or overlapping calls
//     emit more than 128 MiB. The flow then writes outputs without waiting for earlier calls, and reports
//     this in the log.
//   - The brokers reject a record. The uncommitted events of other keys are then also folded again if they
//     had outputs. Without the rejected event, a key may emit a record that it did not emit before, with a
//     time earlier than outputs that are already committed. The flow logs this case too.
//   - After a crash, until the replay has caught up, a tick can emit at an earlier time than the last output.
func (k *Key[S]) Emit(records ...*kgo.Record) { call.Unseal(&k.sealedKey).Emit(records...) }

// EventID returns an idempotency key for a side effect of the current event; see the function [EventID]. The
// index in the ID starts at 0 and increases with each call, so a fold must always request its IDs in the same
// order.
//
// In a timer or tick, EventID returns "". Build an ID from the key and a counter in the state instead.
func (k *Key[S]) EventID() string { return call.Unseal(&k.sealedKey).EventID() }

// EventID returns an idempotency key for an event, made of its topic, partition and offset and an
// index that distinguishes several side effects of one event. It is the same on every replay, so an
// external system that deduplicates by it applies each side effect once.
//
// The format is "topic/partition/offset/index". Note that a side effect is not undone if its event later
// becomes a dead letter. When the dead letter is replayed, the event has a new offset and therefore a new ID.
func EventID(event *kgo.Record, index int) string { return call.EventID(event, index) }

// SetTimer schedules a call of Spec.Timer at or soon after the given time. Timers fire only once the
// partition is recovered, and never concurrently with the key's events.
//
// Setting a timer replaces any timer with the same name, even if the new time is earlier. If events can
// arrive out of order, keep the latest event time in the state and compute the timer from it. Timers are
// stored in the snapshot and survive recovery. A timer is removed when its call of Spec.Timer commits.
func (k *Key[S]) SetTimer(name string, at time.Time) { call.Unseal(&k.sealedKey).SetTimer(name, at) }

// TimerRecords returns a collection that lets a key have any number of timers. Add it to Spec.Collections or,
// for a job's Fold, pass it to stream.Collections.
//
// By default, all of a key's timers are part of its snapshot. They are rewritten with every snapshot and must
// fit into one record, which has room for about 45,000 timers with short names. With TimerRecords, a key that
// has more than 128 timers stores them separately, in two records per timer, and a commit writes only the
// timers that changed.
//
// # Changing a running service
//
// Existing timers are kept when you add the collection. If you remove it again, a key keeps its timer records
// until it has no timers left.
func TimerRecords() Collection { return timerRecords }

// timerRecords only marks a spec, and never has entries.
var timerRecords = NewMap[string](call.TimerRecords, Bytes())

// CancelTimer removes a timer, if there is one.
func (k *Key[S]) CancelTimer(name string) { call.Unseal(&k.sealedKey).CancelTimer(name) }

// ExpireAt gives the key a time to live (TTL): the key is deleted at or soon after the given time. Calling
// ExpireAt again replaces the time, and passing the zero time cancels the expiry. Events that were folded
// before the key expired are still skipped if they are redelivered.
func (k *Key[S]) ExpireAt(at time.Time) { call.Unseal(&k.sealedKey).ExpireAt(at) }

// Now returns the current time according to Spec.Clock. With an event-time clock, the result depends on where
// Now is called:
//
//   - In a fold with [WatermarkClock], it is the time of the input that the event came from. With
//     Spec.InOrder, or for an event from the future, it is the time of the event itself.
//   - In a timer, it is the timer's due time.
//   - In a tick with WatermarkClock, it is the watermark. With Spec.InOrder, it is the time up to which
//     events are due.
//
// A tick that runs before the partition has an event time sees a time in 1970. A tick's time is never later
// than the time of an event or timer that is still queued, except when a slow call is delaying that event or
// timer.
func (k *Key[S]) Now() time.Time { return call.Unseal(&k.sealedKey).NowOrEventTime() }

// EventTime returns the time of the current event, in whole milliseconds. This is the result of
// Spec.Timestamp if it is set, and the record's timestamp otherwise. An event from a link (see Spec.Links)
// has the time that the upstream service assigned to it. In a timer or tick, EventTime returns [Key.Now].
func (k *Key[S]) EventTime() time.Time { return call.Unseal(&k.sealedKey).EventTime() }

// ReportLate reports that the current event arrived too late to be used. The event is counted in
// Stats.LateEvents and included in a summary in the log. Calling ReportLate again in the same fold has no
// effect.
//
// If Spec.LateTopic is set, the event is also emitted to that topic. Like any output, this causes the key to
// be written even if the fold calls [Key.Skip]. Call [Key.Delete] if the key should have no state.
func (k *Key[S]) ReportLate(event *kgo.Record) { call.Unseal(&k.sealedKey).ReportLate(event) }

// Tick gives access to a partition's keys during one call of Spec.Tick. It must not be used after
// that call returns, or by other goroutines.
type Tick[S any] struct {
	_    [0]*S // prevents conversions to a Tick of another type
	tick call.Tick
}

// Partition returns the partition number.
func (t *Tick[S]) Partition() int32 { return t.tick.Partition() }

// Each calls visit for every key of the partition that has a state, in no particular order, and
// stops at the first error, which it returns. As in a fold, the key's state is written unless visit
// calls [Key.Skip], and is left unchanged if visit fails. Recovered states that have not been used
// yet are decoded for the visit.
//
// # With a local store
//
// With a [persistence.LocalStore], Each reads all of the partition's keys from the store while the
// partition's folds wait. Only changed keys stay in memory, until the tick commits. When they reach 64 MiB,
// or about 90,000 states of 100 bytes, Each returns [ErrTickTooLarge]. Spec.Tick can then return nil to
// commit the changes made so far.
//
// If the store fails or a state cannot be decoded, the member's ownership of the partition ends, regardless
// of what Spec.Tick returns.
func (t *Tick[S]) Each(visit func(k *Key[S]) error) error {
	return t.tick.Each(func(k *call.Key) error { return visit(k.Public.(*Key[S])) })
}

// Emit produces records to any topics, in the transaction that commits the tick's changes. The flow
// takes ownership of the records.
func (t *Tick[S]) Emit(records ...*kgo.Record) { t.tick.Emit(records...) }

// ErrTickTooLarge is returned by [Tick.Each] if, with a local store, one tick has changed more keys than fit
// in 64 MiB.
var ErrTickTooLarge = engine.ErrTickTooLarge
