package call

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/eventtime/lateness"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Task is an event that has its key, its times and its position.
type Task struct {
	Event           *kgo.Record    // may be modified by the fold, unless rollback is enabled
	Frame           pack.Frame     // the event, if Event is its pack; such an event is punctual and has a valid key
	KeyBatch        []BatchedEvent // later events of the key that share the call; only with Frame
	Position        keystate.Position
	Source          keystate.InputOffset
	Key             []byte
	StreamTime      int64 // the partition's stream time or watermark, including this event
	InputTime       int64 // the result of Key.Now for event time
	OrderTime       int64
	DelayedBy       int64            // how far OrderTime is after the event time; positive only for a delayed event
	Decoded         any              // what Spec.Timestamp or CheckEvent has decoded, for the fold; may be nil
	Waited          int64            // how far a wait or an expiry has kept the closed time behind the input's; 0 for an event that was stored
	MovedBy         *lateness.Record // the event that has moved its input to InputTime, if this one may be late
	Bytes           int              // size of the event when it was polled, with its key batch
	Err             error            // why the event cannot be folded: its key or its time is invalid
	Forwarded       *kgo.Record      // the output that replaces the fold; see Rekey
	HasInternalKey  bool             // Key is one of rekeyStateKeys, so the failure of the event is reported and counted without a key
	FromLink        bool             // the event came through a link or a Rekey, with its times in a header
	ReportedLate    bool             // it was counted as late, which a replay after a rollback must not repeat
	isNextInOrder   bool             // with Spec.InOrder: no event that arrives later is to be folded before this one
	lacksEventTime  bool             // the event has waited, and DelayedBy is not known yet
	Late            bool             // it is behind the grace period
	IsAhead         bool             // it is after the time of its input, which it has not moved
	HasArrivalRange bool             // not set for an event that has waited
	Untimed         bool             // it is from one of Spec.UntimedInputs
	AnyOrder        bool             // its outputs need no order with those of other keys; see timing.Rows
}

// EventTime returns the time that the event came with. OrderTime, at which it is folded, is later only for a delayed event.
func (t *Task) EventTime() int64 { return t.OrderTime - t.DelayedBy }

// deadLetterKey returns the key that the event's dead letter shows and is partitioned by, or nil.
func (t *Task) deadLetterKey() []byte {
	if t.HasInternalKey {
		return nil
	}
	return t.Key
}

// Record returns the event as a record of its own, for a dead letter, a late record or a stored event.
func (t *Task) Record() *kgo.Record {
	if t.Frame != nil {
		return t.Frame.Record(t.Event)
	}
	return t.Event
}

// LinkOrder returns what orders an event from a link among those of its time, and nil for any other event.
func (t *Task) LinkOrder() link.Order {
	switch {
	case t.Frame != nil:
		return t.Frame.Order()
	case t.FromLink:
		return link.OrderOf(t.Event)
	}
	return nil
}

// userEvent returns the task's event as user code sees it. With keepOriginal, assignments to the result's fields do not
// change the task.
func (t *Task) userEvent(keepOriginal bool) *kgo.Record {
	switch {
	case t.FromLink:
		return link.UserEvent(t.Event, time.UnixMilli(t.OrderTime))
	case keepOriginal:
		return new(*t.Event)
	}
	return t.Event
}

// CloneRecord returns a deep copy of an event, which user code may modify.
func CloneRecord(event *kgo.Record) *kgo.Record {
	clone := *event
	clone.Key = slices.Clone(event.Key)
	clone.Value = slices.Clone(event.Value)
	clone.Headers = wire.CloneHeaders(event.Headers)
	return &clone
}
