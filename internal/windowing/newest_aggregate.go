package windowing

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// AggregateInState is like Aggregate with Final, but keeps a key's newest window in the key's state if the
// aggregate is small and contains no map. A commit then usually writes one record for the key instead of two.
//
// It can continue from a state that Aggregate has written, but Aggregate refuses a state that holds a window.
// Open does not support AggregateInState.
func AggregateInState(a Aggregation[codecs.Pointer]) (Operation, Fold, error) {
	if a.Windows.AreSessions() || a.Windows.AreSliding() { // the slot holds only a window of a grid
		return Aggregate(a)
	}

	slot := &aggregateSlot{values: a.Codec.(codecs.Untyped), addEvent: a.Add, windows: a.Windows}
	op, fold, err := aggregate(slot.storage, a, aggregateType[codecs.Pointer]{}, nil)
	if err != nil {
		return Operation{}, nil, err
	}
	op.extendedCodec = codecs.Erase(flow.NewCodec(op.Codec.ID(), 1, slot.encodeState, slot.decodeState))
	return op, fold, nil
}

// aggregateState is the state of AggregateInState. Assigning it makes an independent copy, so a rollback needs no codec.
type aggregateState struct {
	State
	newest        codecs.Frozen // the aggregate of the window newestID, if its Value is not nil
	storedVersion int           // the codec version in which that was read, or 0; see codecs.Encode
}

// maxSlotBytes limits the memory of an aggregate in a state, because each event copies the aggregate and, with
// dead letters, encodes it. The limit must also be far below the brokers' limit on records. Otherwise the event
// that moves the aggregate to the collection could be rejected because of the aggregate's size.
const maxSlotBytes = 512

// aggregateSlot is the slot for a user-defined aggregate, which is stored in aggregateState.newest.
type aggregateSlot struct {
	values   codecs.Untyped
	addEvent func(codecs.Pointer, Event) (codecs.Pointer, error)
	windows  Windows

	references *codecs.References
}

// storage is the windowStorage of AggregateInState. It keeps the newest window in the slot if the aggregate's
// type allows it, and all other windows in the collection older.
func (a *aggregateSlot) storage(aggregation *Aggregation[codecs.Pointer], older *queue[int64, codecs.Pointer]) timeWindows[codecs.Pointer] {
	newest := &newestWindow[codecs.Pointer]{a, older, mapStorage(aggregation, older).add}
	windows := timeWindows[codecs.Pointer]{add: newest.add, queues: []anyQueue{older, newest}}

	// Between events, the slot deep-copies the aggregate instead of encoding and decoding it. A type that
	// cannot be copied in this way must always use the collection.
	a.references = codecs.ReferencesOf(a.values.Type())
	if !codecs.CanDetach(a.values.Type()) {
		windows.add = func(k *call.Key, id int64, event Event, baseline *collection.Baseline) (codecs.Pointer, error) {
			newest.moveToOlder(k) // an earlier version of the type may have used the slot
			return newest.addToOlder(k, id, event, baseline)
		}
	}
	return windows
}

func (*aggregateSlot) isUsed(k *call.Key) bool { return k.State.(*aggregateState).newest.Value != nil }

func (*aggregateSlot) clear(k *call.Key) {
	s := k.State.(*aggregateState)
	*s = aggregateState{State: s.State}
}

// add adds an event to the aggregate in the slot, or starts a new aggregate if the slot is empty. It returns
// the new aggregate. If fits is false, the aggregate exceeds maxSlotBytes, and the caller must move it to the
// collection.
func (a *aggregateSlot) add(k *call.Key, event Event) (_ codecs.Pointer, fits bool, _ error) {
	s := k.State.(*aggregateState)
	value := s.newest.Value
	isNew := value == nil

	// The user's Add may modify the aggregate in place. Give it a copy, because the copy of the state that is
	// kept for a rollback still points to the original.
	if !isNew {
		value = a.deepCopy(value)
	}
	value, err := a.addEvent(value, event)
	if err != nil {
		return nil, false, err
	}

	s.newest.Value = value
	fits = a.references.FitsIn(reflect.ValueOf(value).Elem(), maxSlotBytes)
	if !isNew {
		return value, fits, nil
	}

	// Encode a new aggregate once, as the collection does, only to test the codec. An unsuitable codec then
	// fails now, when the error can name an event.
	if _, _, err := a.encodeWindow(s); err != nil {
		return nil, false, err
	}

	// Add may have built the aggregate from a template that all new aggregates share. An aggregate that stays
	// in the slot must not point into that template.
	mayShareMemory := a.references != nil
	if fits && mayShareMemory {
		s.newest.Value = a.deepCopy(value)
	}
	return value, fits, nil
}

// deepCopy copies an aggregate, including everything that its pointers and slices refer to.
func (a *aggregateSlot) deepCopy(value codecs.Pointer) codecs.Pointer {
	value = a.values.Clone(value)
	a.references.Detach(reflect.ValueOf(value).Elem())
	return value
}

// encode returns the encoding of the aggregate in the slot and its codec version, for an entry of the
// collection.
func (a *aggregateSlot) encode(k *call.Key) ([]byte, int, error) {
	s := k.State.(*aggregateState)
	return codecs.Encode(a.values, s.newest.Value, s.storedVersion)
}

// encodeWindow returns the encoding of the aggregate in s and its codec version. Unlike encode, it names the
// window in its error.
func (a *aggregateSlot) encodeWindow(s *aggregateState) ([]byte, int, error) {
	data, version, err := codecs.Encode(a.values, s.newest.Value, s.storedVersion)
	if err != nil {
		return nil, 0, fmt.Errorf("%s cannot be encoded: %w", a.describe(s.newestID()), err)
	}
	return data, version, nil
}

// result returns the aggregate in the slot for the window's final result. It encodes and decodes the aggregate
// first, so that the result is the same whether or not the state has been recovered from a snapshot.
func (a *aggregateSlot) result(k *call.Key) (codecs.Pointer, error) {
	s := k.State.(*aggregateState)
	data, version, err := a.encodeWindow(s)
	if err != nil {
		return nil, err
	}

	var value codecs.Pointer
	err = usercode.Guard(func() (err error) {
		value, err = a.values.Decode(data, version)
		return err
	})

	// The codec cannot read its own output. Make the error fatal, because a dead letter would discard the
	// window.
	if err != nil {
		k.Scope().Abort(failure.Fatal(fmt.Errorf("flow: key %q: %s cannot be decoded: %w", k.Key(), a.describe(s.newestID()), err)))
	}
	return value, nil
}

// describe names a window in an error. The text begins like the collection's errors about an entry.
func (a *aggregateSlot) describe(id int64) string {
	start, end := a.windows.grid().bounds(id)
	return fmt.Sprintf("entry %d for the window from %s to %s", id, utc(start).Format(time.RFC3339Nano), utc(end).Format(time.RFC3339Nano))
}

// encodeState encodes a state as three varints, followed by the aggregate: the due time, the window's ID, and
// the negated version of the aggregate's codec. A state with an empty slot is encoded as a plain State.
//
// The version is where a plain State has its count. It is negated so that the decoder of a plain State refuses
// the data instead of misreading it.
func (a *aggregateSlot) encodeState(s aggregateState) ([]byte, error) {
	if s.newest.Value == nil {
		return encodeState(s.State)
	}
	value, version, err := a.encodeWindow(&s)
	if err != nil {
		return nil, err
	}

	data := make([]byte, 0, 16+len(value))
	for _, field := range [...]int64{s.due, s.extraValue, -int64(version)} {
		data = binary.AppendVarint(data, field)
	}
	return append(data, value...), nil
}

// decodeState reverses aggregateSlot.encodeState.
func (a *aggregateSlot) decodeState(data []byte) (s aggregateState, err error) {
	f := format.NewFields(data)
	s.due = f.Int()
	if f.IsComplete() {
		return s, nil // the slot is empty
	}

	s.extraValue = f.Int()
	s.storedVersion = int(-f.Int()) // 0 if any of the three varints is malformed
	if s.storedVersion < 1 {
		return aggregateState{}, fmt.Errorf("window: malformed state of %d bytes", len(data))
	}

	// A newer version is not necessarily an error, because a codec may read a version that it does not write
	// yet. VersionOf fails if the codec cannot read it.
	if s.storedVersion > a.values.Version() {
		_, err = codecs.VersionOf(a.values, string(codecs.Tag(a.values, s.storedVersion)))
	}
	if err == nil {
		s.newest.Value, err = a.values.Decode(bytes.Clone(f.Rest()), s.storedVersion) // the codec may keep or modify the bytes
	}
	if err != nil {
		return aggregateState{}, fmt.Errorf("%s: %w", a.describe(s.newestID()), err)
	}
	return s, nil
}
