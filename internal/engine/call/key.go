package call

import (
	"context"
	"fmt"
	"math"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/missingrows"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Key is the engine's part of the flow.Key that one attempt of a call passes to user code. flow.Key documents the
// methods that it shares.
//
// A program may wrongly keep a Key, so a Key is never reused. It holds only facts about its own call, and loses its
// Attempt before that is reused. Changes made through it afterwards are ignored.
type Key struct {
	*Attempt // nil once the Key has expired

	// Call.newKey and Call.setEvent set these fields. Only the call's goroutine uses them, so they need no lock.
	key          string
	input        *consumer.Input // the event's input; nil for a timer or tick
	offset       int64           // the event's offset
	orderTime    int64           // the time at which the event is folded, in Unix milliseconds
	now          int64           // event time or simulated time in Unix milliseconds; 0 selects the wall clock, except with WatermarkClock
	partition    int32           // the call's partition, or the one from which a waiting event was read
	eventIDs     int32           // number of EventID calls for the event so far
	clock        uint8           // the flow's timing.Clock, in one byte to keep a Key small
	exists       bool            // the key had a state before the event
	singleSource bool            // the flow has one input, and the event did not come through a link
}

// Attempt records what one attempt of a call does to its key. It is reused together with its call.
type Attempt struct {
	// Spec.NewKey sets these fields, and finds the previous attempt's values in them.
	State  codecs.Pointer // the state that the fold reads and changes
	Public any            // the *flow.Key that contains the Key, if there is one
	Slab   any            // memory for the next Keys

	Deferred  Deferred // the fold may set it; nil at the call's first event
	IsRewrite bool     // the fold sets it if only a backfill has caused its change (format.StreamRewrite)
	TimersEnd bool     // a timer function sets it if its chain of timers is finite; see checkTimerChain

	stateIsBytes bool // the state is a byte slice
	deleted      bool // Key.Delete was called
	skipped      bool // Key.Skip was called
	unchanged    bool // Key.Unchanged was called
	setsArrival  bool // Key.ArrivedBy was called

	batchedTask Task             // the event of a key batch that is being folded
	stages      []stages         // how far each event of a key batch has come
	unusedKeys  []Key            // allocated by defaultNewKey for the next attempts
	unpacked    kgo.Record       // the event, if it came in a pack
	call        *Call            // the call that owns the Attempt
	scope       *Scope           // points to that call's Scope
	outputs     []*kgo.Record    // the next attempt reuses the array
	timers      map[string]int64 // due times set by this attempt, by stored name; 0 cancels
	scratch     *scratch         // nil until a job's step needs it
}

// scratch is memory that belongs to the current attempt. The next attempt overwrites it.
type scratch struct {
	linkCall link.Call      // the result of Key.linkCall; it has no order before the event's first Send
	order    [32]byte       // the order of the event that is being sent
	editor   entries.Editor // the memory that Scope.reusedEditor points to

	headerRanges []addressRange // the memory for eventMemory.headers

	latestArrival int64 // the key's next keystate.Carried.LatestArrival, if Attempt.setsArrival is true
}

func (a *Attempt) ensureScratch() *scratch {
	if a.scratch == nil {
		a.scratch = new(scratch)
	}
	return a.scratch
}

// forgetLinkCall makes the next Send compute its times and its order again, because they belong to one event.
func (a *Attempt) forgetLinkCall() {
	if a.scratch != nil {
		a.scratch.linkCall.Order = nil
	}
}

// maxReusedItems is the number of outputs or timers up to which an Attempt keeps their memory.
const maxReusedItems = 8

// reset discards the effects of the previous attempt.
func (a *Attempt) reset() {
	a.Deferred = nil
	a.IsRewrite = false
	a.TimersEnd = false
	a.deleted = false
	a.skipped = false
	a.unchanged = false
	a.setsArrival = false
	a.forgetLinkCall()

	if cap(a.outputs) > maxReusedItems {
		a.outputs = nil
	} else if len(a.outputs) > 0 {
		clear(a.outputs)
		a.outputs = a.outputs[:0]
	}

	if len(a.timers) > maxReusedItems {
		a.timers = nil
	} else if len(a.timers) > 0 {
		clear(a.timers)
	}
}

// SealedKey is a Key whose methods are not promoted to a public type that embeds it.
type SealedKey struct{ key Key }

func Unseal(k *SealedKey) *Key { return &k.key }

// KeyHolder is a *Key, or a pointer to a type that embeds a SealedKey.
type KeyHolder interface{ heldKey() *Key }

func KeyOf(holder KeyHolder) *Key { return holder.heldKey() }

func (k *SealedKey) heldKey() *Key { return &k.key }
func (k *Key) heldKey() *Key       { return k }

// keysPerAllocation is the number of consecutive attempts whose Keys are allocated together.
const keysPerAllocation = 8

// defaultNewKey returns the default of Spec.NewKey. It reuses the memory that Attempt.State points to, so a fold must not
// let the user's code keep that pointer. For reusesKey, see Spec.HidesKey.
func defaultNewKey(codec codecs.Untyped, reusesKey bool) func(*Attempt) *Key {
	zero := reflect.New(codec.Type()).Interface()
	return func(a *Attempt) *Key {
		if a.State == nil {
			a.State = codec.Clone(zero)
		} else {
			codec.Copy(a.State, zero)
		}

		if len(a.unusedKeys) == 0 {
			a.unusedKeys = make([]Key, keysPerAllocation)
		}
		k := &a.unusedKeys[0]
		if reusesKey {
			*k = Key{}
		} else {
			a.unusedKeys = a.unusedKeys[1:]
		}
		return k
	}
}

func (k *Key) expired() bool { return k.Attempt == nil }

func (k *Key) Key() []byte { return []byte(k.key) }

// KeyString is like Key, but makes no copy.
func (k *Key) KeyString() string { return k.key }

// Scope returns the part of the call that collections use. It panics if the Key has expired.
func (k *Key) Scope() *Scope {
	if k.expired() {
		panic(fmt.Sprintf("flow: the Key of %.64q was passed to Map.Of after its call had returned; use the Key of the current call", k.key))
	}
	return k.scope
}

// TakeDecoded returns Task.Decoded once, so that it is not kept until the commit. A retry of the fold gets nil.
func (k *Key) TakeDecoded() any {
	decoded := k.scope.task.Decoded
	k.scope.task.Decoded = nil
	return decoded
}

// EventCopier returns a function that makes copies of the record as the fold got it, until the call has committed. It requires
// rollback, because only then does the fold get a copy instead of the original.
func (k *Key) EventCopier() func() *kgo.Record {
	t := *k.scope.task // a copy, because the function outlives the call
	return func() *kgo.Record {
		if t.Frame == nil {
			return CloneRecord(t.userEvent(false))
		}
		var unpacked kgo.Record
		t.Frame.DecodeUserEvent(t.Event, &unpacked)
		return CloneRecord(&unpacked)
	}
}

func (k *Key) EventID() string {
	if k.input == nil {
		return ""
	}
	k.eventIDs++
	return eventID(k.input.Topic, k.partition, k.offset, int(k.eventIDs)-1)
}

// EventID returns an ID for one of an event's outputs, which is the same in each replay.
func EventID(event *kgo.Record, index int) string {
	return eventID(event.Topic, event.Partition, event.Offset, index)
}

func eventID(topic string, partition int32, offset int64, index int) string {
	return fmt.Sprintf("%s/%d/%d/%d", topic, partition, offset, index)
}

func (k *Key) Exists() bool { return k.exists }

func (k *Key) Delete() {
	if !k.expired() {
		k.deleted = true
	}
}

func (k *Key) Skip() {
	if !k.expired() {
		k.skipped = true
	}
}

func (k *Key) Unchanged() {
	if !k.expired() {
		k.unchanged = true
	}
}

func (k *Key) Now() time.Time {
	if k.now > 0 || k.Clock() == timing.WatermarkClock { // a watermark of 0 is a time too
		return time.UnixMilli(k.now)
	}
	return time.Now()
}

// NowOrEventTime is Now, except for an event that is ahead of its input. A deadline that counts from the input's time would be too early.
func (k *Key) NowOrEventTime() time.Time {
	if !k.expired() && k.scope.task != nil && k.scope.task.IsAhead {
		return k.EventTime()
	}
	return k.Now()
}

// EventTime returns the ordering time of the call's event, or Now for a timer or tick. For a delayed event, see Times.
func (k *Key) EventTime() time.Time {
	if k.input == nil {
		return k.Now()
	}
	return time.UnixMilli(k.orderTime)
}

// Times describes the event of a call, in Unix milliseconds. A delayed event is behind the grace period, but accepted.
type Times struct {
	EventTime     int64 // the time that the event came with
	OrderTime     int64 // the time at which it is folded; after EventTime for a delayed event
	LinkOrderTime int64 // the same for its outputs in the links of timing.OneSourceDelayingLinks, or else OrderTime
	Late          bool  // it is too late to be accepted, and must not change the state
}

func (k *Key) Times() Times {
	t := k.scope.task
	if t.lacksEventTime { // it is read only on demand, because that may call Spec.Timestamp
		t.DelayedBy = max(t.OrderTime-k.scope.readEventTime(), 0)
		t.lacksEventTime = false
	}
	return Times{EventTime: t.EventTime(), OrderTime: t.OrderTime, LinkOrderTime: k.scope.env.Spec.linkOrderTime(t), Late: t.Late}
}

// KeptFrom returns the watermark since which all of the partition's owners have had timing.Policy.KeepsClosedState. State that
// closed before it may be gone.
func (k *Key) KeptFrom() int64 { return k.scope.env.KeptFrom }

// PastUntil returns the time after which an event is in the future. Except in a test, that is the wall clock.
func (k *Key) PastUntil() time.Time { return wait.Later(time.Now(), k.scope.env.PastUntil) }

// ArrivedBy returns a time by which the call's event and the earlier events in the key's state had arrived, so that a new deadline
// does not start too early. arrived is the event's range. The highest end of these ranges commits with the
// key's state, so neither a takeover nor a rollback can lower it.
func (k *Key) ArrivedBy(arrived arrival.Range) int64 {
	earlier := k.call.Entry.Carried().LatestArrival
	isFuture := earlier > 0 && earlier > k.scope.env.Clock.Now().Add(DefaultMaxClockSkew).UnixMilli()
	if isFuture { // a member had a wrong clock, whose time must not outlast a reset of event time
		earlier = 0
	}

	// The estimate is kept even after an event has passed it, because an unsorted fold can still get older events from another partition.
	latest := max(earlier, arrived.Latest)
	k.setsArrival = true
	k.ensureScratch().latestArrival = latest
	return max(latest, k.orderTime)
}

// TimeHasEnded reports whether the partition's event time has ended, so that all timers fire.
func (k *Key) TimeHasEnded() bool { return k.scope.env.End.Reached.Load() }

func (k *Key) Clock() timing.Clock { return timing.Clock(k.clock) }

// SingleSource reports whether the current event comes from the flow's only input, and was not rekeyed. The
// events of its key then arrive in the same order in every replay.
func (k *Key) SingleSource() bool { return k.singleSource }

func (k *Key) SetTimer(name string, at time.Time) {
	if !k.expired() { // timerDue needs the Attempt
		k.setTimer(timer.StoredName(name), k.timerDue(at))
	}
}

func (k *Key) CancelTimer(name string) { k.setTimer(timer.StoredName(name), 0) }

// HasTimer reports whether a timer is set, with the changes of this call. The key's timers must all fit its snapshot.
func (k *Key) HasTimer(name string) bool {
	name = timer.StoredName(name)
	if at, isChanged := k.timers[name]; isChanged {
		return at != 0
	}
	return timer.DueAt(k.call.currentTimers(), name) != 0
}

func (k *Key) ExpireAt(at time.Time) {
	if at.IsZero() {
		k.setTimer(timer.Expiry, 0)
		return
	}
	k.setTimer(timer.Expiry, dueMillis(at))
}

// timerDue returns when a timer that is set to the given time is due. With links that is never before the call's
// clock, because an earlier time may have been announced.
func (k *Key) timerDue(at time.Time) int64 {
	if links := k.scope.env.links; links != nil && len(links.Links) > 0 { // the topic of a Rekey ignores timers
		return max(dueMillis(at), k.now)
	}
	return dueMillis(at)
}

// dueMillis converts a time to Unix milliseconds, rounding up so that no timer fires early. The
// result is clamped between 1 and math.MaxInt64.
func dueMillis(at time.Time) int64 {
	if at.Unix() > math.MaxInt64/1000-1 {
		return math.MaxInt64
	}
	return max(at.Add(time.Millisecond-1).UnixMilli(), 1)
}

func (k *Key) setTimer(name string, at int64) {
	if k.expired() {
		return
	}
	if k.timers == nil {
		k.timers = make(map[string]int64)
	}
	k.timers[name] = at
}

// setsReachableTimer reports whether the call sets a timer that is due at the end of time.
func (k *Key) setsReachableTimer() bool {
	for _, at := range k.timers {
		if at != 0 && at <= format.EndOfTime {
			return true
		}
	}
	return false
}

// NextStage says that the event has passed all stages so far, and enters another.
func (k *Key) NextStage() { k.scope.stages.current++ }

// DeclineStage says that the current stage has not tried to process the event, which is therefore no success for it.
func (k *Key) DeclineStage() { k.scope.stages.declined = true }

// WaitedBeforeTakeover reports whether the call folds a waiting event that is only in the state, because an earlier owner has
// committed the offset past it.
func (k *Key) WaitedBeforeTakeover() bool {
	return k.call.Timer == timer.Waiting && k.input != nil && k.offset < k.input.Resume
}

// NotePartition warns if the key of a source's record is in another partition too. Pass a record that no filter has dropped.
func (k *Key) NotePartition(record *kgo.Record) { k.scope.env.Keys.Changed(record.Key) }

// SplitKey describes the first key that NotePartition has seen in two partitions of the step, or returns "".
func (k *Key) SplitKey() string {
	if keys := k.scope.env.Keys; keys != nil {
		return keys.Splits.Finding()
	}
	return ""
}

// CheckPartition is like NotePartition, but first returns an error if the record would give its key a second state.
func (k *Key) CheckPartition(ctx context.Context, record *kgo.Record) error {
	if string(record.Key) == k.scope.key {
		if err := k.checkAbsent(ctx); err != nil {
			return err
		}
	}
	k.NotePartition(record)
	return nil
}

var waitOtherPartition = &stall.Wait{Reason: stall.Fetch, For: "the keys of another partition, because a key is misplaced", Allowed: 24 * time.Hour}

// checkAbsent returns an error if the key has no state, but has one in another partition.
func (k *Key) checkAbsent(ctx context.Context) error {
	env := k.scope.env
	if k.exists || env.Keys == nil {
		return nil
	}

	key := []byte(k.scope.key)
	other := env.Keys.Elsewhere(key)
	if other == placement.Unknown {
		return nil
	}
	defer env.Waits.Begin(waitOtherPartition)() // the read has its own timeouts
	return env.Keys.CheckAbsent(ctx, key, false, other)
}

// MissingRows returns the missing rows of the key's partition. It requires Spec.RowReader.
func (k *Key) MissingRows() *missingrows.Set { return k.scope.env.MissingRows }

// Contains reports whether the key's state contains a record of the only input, so that a replay would skip it.
func (k *Key) Contains(record *kgo.Record) bool { return record.Offset <= k.call.Entry.SourceOffset }

// Backfill returns the state of the partition's backfill, which must not be modified.
func (k *Key) Backfill() *RunningBackfill { return &k.scope.env.backfill }

func (k *Key) Recomputed() uint64 { return uint64(k.scope.env.Recomputed) }

func (k *Key) Samplers() any { return k.scope.env.Spec.Samplers }

// Deferred is work that a fold needs only once for all events of a call, such as emitting the new value of a row.
type Deferred interface {
	// Finish runs after the last event, and its error fails the call. It alone decides whether Key.Unchanged applies to the call.
	Finish(k *Key) error
}

// FinishDeferred runs Attempt.Deferred now, if it is set.
func (k *Key) FinishDeferred() error {
	deferred := k.Deferred
	if deferred == nil {
		return nil
	}

	k.Deferred = nil
	k.skipped = false
	k.unchanged = false

	firstOutput := len(k.outputs)
	err := deferred.Finish(k)
	k.detachOutputsFrom(firstOutput)
	return err
}

// hasEffect reports whether the call produced anything to commit.
func (k *Key) hasEffect() bool {
	changedState := !k.skipped && !k.readOnly()
	return changedState || k.deleted || len(k.outputs) > 0 || len(k.timers) > 0 || k.scope.changedEntries()
}

// writesSnapshot reports whether the call replaces or deletes the key's snapshot.
func (k *Key) writesSnapshot() bool { return k.hasEffect() && !k.readOnly() }

// readOnly reports whether Unchanged was called and applies. It applies only to an event, and not if the call has changed
// something else that the snapshot holds.
func (k *Key) readOnly() bool {
	return k.unchanged && k.input != nil && !k.deleted && len(k.timers) == 0 && !k.scope.changedEntries()
}
