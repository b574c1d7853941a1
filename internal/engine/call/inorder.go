package call

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/keystate/waiting"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/format"
)

// With Spec.InOrder, an event takes two calls. When it arrives, storeWaiting adds it to its key's waiting events, and the input
// offset may then pass it. The key's timer.Waiting is due at the time of the first of them, and foldWaiting folds that
// one. For the scheduler, the second call is a timer: it has no position, and becomes due again if it is undone.
// An event skips both if it is already due on arrival; see Spec.LookAhead.

// storeIfEarly stores a newly arrived event with its key if the event must wait for its turn in time order, and
// reports whether it did. It first marks a delayed event as late if a newer version
// supersedes it. An event that has already failed as a whole is not stored, so that Spec.Poison applies
// immediately.
func (c *Call) storeIfEarly() (stored bool, err error) {
	t := c.Task
	if t.DelayedBy > 0 {
		t.Late, err = c.isSuperseded()
		if err != nil {
			return false, fmt.Errorf("flow: key %q: reading its rows: %w", c.Key, err)
		}
	}
	if !c.env.Spec.mustWait(t, c.Entry) {
		return false, nil
	}

	if c.Cause != nil && c.Cause.Parts == nil {
		c.Cause.Provisional = false // storing the event would be rejected again
		return false, nil
	}

	c.Cause = nil // rejected parts belong to a fold, and none runs now
	return true, c.storeWaiting()
}

// maxSearchedEvents limits the waiting events among which isSuperseded looks for a newer one.
const maxSearchedEvents = 1000

// isSuperseded reports whether a delayed event is late after all, because
// its key has a newer version of the row; see Spec.NewestWins. The fold would find the event late too,
// but only in its turn. That can be far in the future, and until then no redrive could replay the event.
func (c *Call) isSuperseded() (bool, error) {
	t, versions := c.Task, c.env.Spec.NewestWins
	if !slices.Contains(versions.Inputs, t.Event.Topic) {
		return false, nil
	}

	editor := entries.Edit(c.Key, c.scope.collections, c.env.Stored)

	// The newer event may have been folded already.
	folded := editor.Range(versions.Collection, "", "")
	for {
		row, ok, err := folded.Next()
		if err != nil {
			return false, err
		}
		if !ok {
			break
		}
		if at, _ := binary.Varint(row.Value); at > t.EventTime() {
			return true, nil
		}
	}

	// Or it may still be waiting, to be folded before this one.
	event := waiting.Event{Record: t.Event, Time: t.OrderTime}
	foldedSooner, err := waiting.Before(editor, c.Key, event, c.env.TieRanks[t.Source.Input], t.EventTime(), maxSearchedEvents)
	for _, r := range foldedSooner {
		times, _ := format.ParseRekeyed(format.RekeyedHeader(r))
		if r.Topic == t.Event.Topic && times.EventTime > t.EventTime() {
			return true, err
		}
	}
	return false, err
}

// storeWaiting adds the event to its key's waiting events, and makes timer.Waiting due at the earliest of their times.
// The fold does not run until that timer fires.
func (c *Call) storeWaiting() error {
	t := c.Task
	editor := c.journal.Edit(c.Key, c.Collections, c.env.Stored)
	event := waiting.Event{Record: t.Record(), Time: t.OrderTime}
	if err := waiting.Add(editor, c.Key, event, c.env.TieRanks[t.Source.Input]); err != nil {
		return fmt.Errorf("flow: key %q: storing an event until its time: %w", c.Key, err)
	}
	if err := c.saveState(); err != nil {
		return err
	}
	c.takeEntries(editor, editor.ExemptBytes)

	// The call sets no timer of the user, but it writes the snapshot, for which a recovered list of timers may be too long.
	if err := c.updateTimers(nil); err != nil {
		return err
	}
	due := timer.DueAt(c.currentTimers(), timer.Waiting)
	isFirstInKey := due == 0 || t.OrderTime < due
	if isFirstInKey {
		c.scheduleWaiting(t.OrderTime)
	}

	c.env.unstored.put(t)
	c.reuseEncoding()
	return nil
}

// scheduleWaiting records the time of a key's first waiting event, which is -1 if there is none.
func (c *Call) scheduleWaiting(at int64) {
	switch {
	case at < 0: // cancels the timer
		at = 0
	case at == 0: // would cancel the timer
		at = 1
	}
	c.setTimers(timer.With(c.currentTimers(), timer.Waiting, at))
}

// keepDeadline keeps an event whose arrival time is only an estimate from missing a deadline. If one of the
// key's waiting events may have arrived before the key's next timer, keepDeadline makes the waiting events due
// one millisecond before that timer, so that they are folded first.
//
// Package arrival finds an event's earliest and latest arrival. The event precedes its key's timers from the earliest arrival on,
// and new deadlines count from the latest (Key.ArrivedBy).
func (c *Call) keepDeadline() error {
	timers := c.currentTimers()
	timerIsFirst := timer.DueAt(timers, timer.Waiting) != 0 && timers[0].Name != timer.Waiting
	if !timerIsFirst {
		return nil
	}

	deadline := timers[0].At
	mayBeInTime := func(record *kgo.Record) bool {
		arrived := arrival.RangeOf(record)
		return arrived.Exists() && arrived.Earliest < deadline
	}

	var found bool
	var err error
	onlyStoredEvent := c.Task != nil && c.Timer == "" && c.Attempts == 0
	switch {
	case onlyStoredEvent: // earlier calls have examined the other waiting events
		found = mayBeInTime(c.Task.Event)
	case c.SetsTimers && deadline > c.Clock: // no event can precede a timer that is due immediately
		editor := entries.Edit(c.Key, c.Collections, c.env.Stored)
		found, err = waiting.Contains(editor, c.Key, maxSearchedEvents, mayBeInTime)
	}
	if err != nil {
		return fmt.Errorf("flow: key %q: reading its waiting events: %w", c.Key, err)
	}

	if found {
		c.scheduleWaiting(deadline - 1)
	}
	return nil
}

// foldWaiting folds the first waiting event of a key whose timer.Waiting is due.
func (c *Call) foldWaiting(ctx context.Context) error {
	editor := c.journal.Edit(c.Key, c.Collections, c.env.Stored)
	event, next, err := waiting.Take(editor, c.Key)
	if err != nil {
		return fmt.Errorf("flow: key %q: reading a waiting event: %w", c.Key, err)
	}

	c.Collections = editor.Result()
	c.EntryBytes = max(editor.Bytes, 0)
	c.scope.collections = c.Collections
	c.scheduleWaiting(next)

	if event.Record == nil { // DeleteRecords has removed the events
		err = c.saveState()
	} else {
		c.host.AttachEvent(c.taskOf(event))
		err = c.fold(ctx)
	}
	if err != nil {
		return err
	}

	// The snapshot lists the waiting events, so it is written even if no fold has changed the state.
	keepsState := c.err != nil || c.Task == nil || !c.k.writesSnapshot()
	if keepsState {
		c.reuseEncoding()
	}
	return nil
}

// taskOf rebuilds the task of an event that has waited in its key's state, and takes the event's trace context
// and decoded value out of Env.unstored if they are there. The task has no position, because the input offset
// does not wait for a stored event.
func (c *Call) taskOf(event waiting.Event) *Task {
	r := event.Record
	source := keystate.InputOffset{Offset: r.Offset, Input: int32(c.env.Inputs.Index(r.Topic))}
	unstored, found := c.env.unstored.take(source)
	r.Context = unstored.context

	if early := event.Time - c.Clock; early > 0 && c.env.Spec.KeepsDeadlines { // keepDeadline has moved the event before a timer
		if !arrival.RangeOf(r).Exists() { // new deadlines must still count from its arrival
			r.Headers = append(r.Headers, arrival.Range{Earliest: c.Clock, Latest: event.Time}.Header())
		}
		event.Time = c.Clock
		unstored.delayedBy = max(unstored.delayedBy-early, 0)
	}

	return &Task{
		Event:          r,
		Key:            []byte(c.Key),
		Position:       keystate.NoPosition,
		Source:         source,
		OrderTime:      event.Time,
		InputTime:      event.Time,
		Bytes:          limits.SizeOf(r),
		FromLink:       format.RekeyedHeader(r) != nil,
		Decoded:        unstored.decoded,
		DelayedBy:      unstored.delayedBy,
		lacksEventTime: !found,
	}
}

// reuseEncoding is encodeResult for a call that leaves the state as it is, but must write the snapshot. It calls the
// codec only if an undo log may need the size.
func (c *Call) reuseEncoding() {
	switch {
	case c.KnownEncoding.Data != nil:
		c.Encoded = c.KnownEncoding
	case !c.env.RollbackEnabled, c.env.Spec.AlwaysEncodes:
		// No undo log needs the size, so the encoding can wait for the commit.
	case c.Before.Encoded != nil:
		c.Encoded = *c.Before.Encoded
	case c.Entry.State != nil:
		c.Encoded, _ = c.env.Codec.Encode(c.Entry.State, c.Version) // an error counts only when the state is written
	}
}

// unstoredFields is what a waiting event loses when it is stored.
type unstoredFields struct {
	context   context.Context // that of its record, which continues its trace
	decoded   any             // what Spec.Timestamp or CheckEvent has decoded
	delayedBy int64           // how far its ordering time is after its event time
}

// unstoredCache keeps the unstoredFields of waiting events in memory. It is safe for concurrent use.
type unstoredCache struct {
	mu       sync.Mutex
	bySource map[keystate.InputOffset]unstoredFields
}

// maxUnstoredEvents limits a partition's unstoredCache. Further events lose their Context, and are decoded again.
const maxUnstoredEvents = 1 << 15

// put keeps the trace context and the decoded value of an event that is being stored, until the event is
// folded. It keeps nothing once maxUnstoredEvents is reached.
func (u *unstoredCache) put(t *Task) {
	if t.Event.Context == nil && t.Decoded == nil {
		return // DelayedBy alone needs no entry, because Key.Times can compute it again
	}

	u.mu.Lock()
	defer u.mu.Unlock()

	if u.bySource == nil {
		u.bySource = make(map[keystate.InputOffset]unstoredFields)
	}
	if len(u.bySource) < maxUnstoredEvents {
		source := keystate.InputOffset{Offset: t.Source.Offset, Input: t.Source.Input} // the leader epoch is not stored
		u.bySource[source] = unstoredFields{t.Event.Context, t.Decoded, t.DelayedBy}
	}
}

func (u *unstoredCache) take(source keystate.InputOffset) (part unstoredFields, found bool) {
	u.mu.Lock()
	defer u.mu.Unlock()

	part, found = u.bySource[source]
	delete(u.bySource, source)
	return part, found
}
