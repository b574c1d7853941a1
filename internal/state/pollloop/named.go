package pollloop

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/pollloop/keyindex"
	"github.com/kafkafence/persistence/internal/state/table"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file reads and writes the values of named states. A value is a row of the table like any other, under a reserved key.
//
// The invariant: only the calls for one key use that key's values. Those are the calls for its records, and for its expiries. An expiry
// uses nothing else, so no other key can notice when exactly it runs.

// State is a declaration of Module.State.
type State struct {
	Name   string
	Prefix string // from format.StatePrefix
	Codec  codecs.Info
	// Expire deletes a due value, and passes it to the program. It is nil unless the program has called OnExpiry.
	Expire func(r *kgo.Record, id string) error
}

// Value is an encoded value of a named state.
type Value struct {
	ID      string
	Data    []byte // nil if there is no value
	Headers []kgo.RecordHeader
	Source  int64 // the source offset; only for a query
}

// KeepDeadline is a deadline for PutValue.
const KeepDeadline = -1

var (
	ErrReservedKey = errors.New("the key has the prefix that is reserved for named states; choose another key")
	errRawInExpiry = errors.New("an expiry can use only the named states of its own key, because other keys' records do not wait for it; " +
		"to change another state, emit a record to the input")
	errValueInTick = errors.New("a tick has no key, so it cannot use named states; use PutUntil and OnExpiry, or Scan, Recover and Write")
	errKeyless     = errors.New("the record has no key, and a named state has its values for each key; skip such records, or pass them to DeadLetter")
	errOtherKey    = errors.New("the record's key is not that of the running call, which can use only its own key's values; " +
		"for several values of one key, such as the accounts of a ledger, use Sub; to group by another key, use a job")
	errAllConcurrently = errors.New("only ProcessSequentially can list values; use that loop, or keep the IDs in the key's plain value")
)

// checkRawKey returns an error unless Recover and Write may use a key in this call.
func (a *AtomicCall) checkRawKey(key []byte) error {
	switch {
	case a.isExpiry():
		return errRawInExpiry
	case format.IsNamedKey(key):
		return fmt.Errorf("state key %.64q: %w", key, ErrReservedKey)
	}
	return nil
}

// lockOwnCall returns the running call of a record, if that may use the values of the record's key. The caller must call Unlock.
func (t *Tracker) lockOwnCall(r *kgo.Record, outsideCall error) (*AtomicCall, error) {
	a := t.lockCall(consumer.PolledFrom(r.Context))
	if a == nil {
		return nil, t.refuseOutsideCall(outsideCall)
	}

	var err error
	switch {
	case a.isTick():
		err = errValueInTick
	case !bytes.Equal(r.Key, a.call.key):
		err = errOtherKey
	case len(r.Key) == 0:
		err = errKeyless
	default:
		return a, nil
	}
	a.Unlock()
	return nil, err
}

// FailCall makes err the result of the running call of ctx, unless the function fails for another reason or writes a dead letter.
func (t *Tracker) FailCall(ctx context.Context, err error) {
	if a := t.lockCall(consumer.PolledFrom(ctx)); a != nil {
		defer a.Unlock()
		if a.valueErr == nil {
			a.valueErr = err
		}
	}
}

// useValueLocked is useState for a value of the call's key.
func (a *AtomicCall) useValueLocked(s *State, id string) int {
	var buffer [96]byte // saves an allocation
	return a.useState(format.AppendNamedKey(buffer[:0], s.Prefix, a.call.key, id))
}

// GetValue returns a copy of a value of the record's key.
func (t *Tracker) GetValue(r *kgo.Record, s *State, id string) (Value, error) {
	a, err := t.lockOwnCall(r, errReadOutsideCall)
	if err != nil {
		return Value{}, err
	}

	found := table.Copy{OmitsKey: true}
	index := a.useValueLocked(s, id)
	err = a.readLocked(&a.states[index], &found)
	isExpiry := a.isExpiry()
	a.Unlock()

	if err == nil && found.Value == nil && !isExpiry {
		err = t.checkAbsent(r.Context, missingState{recordKey: r.Key, named: s, id: id})
	}
	return Value{ID: id, Data: found.Value, Headers: found.OwnHeaders()}, err
}

// PutValue copies a value of the record's key into the call. deadline is a time in milliseconds, 0 for none, or KeepDeadline.
func (t *Tracker) PutValue(r *kgo.Record, s *State, v *Value, deadline int64) error {
	if isInput := r.Offset >= 0; isInput && len(r.Key) > 0 {
		t.cfg.Keys.Changed(r.Key) // it may log, so it precedes the lock
	}

	a, err := t.lockOwnCall(r, errOutsideCall)
	if err != nil {
		return err
	}
	defer a.Unlock()

	if a.isExpiry() && deadline > 0 && deadline <= a.tick.time.UnixMilli() {
		return fmt.Errorf("the deadline %s is not after the running expiry, so the expiries might never end; count it from the record's Timestamp",
			formatTime(time.UnixMilli(deadline)))
	}

	index := a.useValueLocked(s, v.ID)
	state := &a.states[index]
	if err := a.lookUpIfNeededLocked(state); err != nil {
		return err
	}
	if deadline == KeepDeadline {
		deadline = a.deadlineOf(state)
	}

	a.prepared.writes = append(a.prepared.writes[:0], preparedWrite{})
	w := &a.prepared.writes[0]
	w.key = state.key
	w.version.Value = v.Data
	w.version.Deadline = deadline
	w.headers = v.Headers
	w.state = index
	state.lastPrepared = 0
	a.call.setProvenance(w, &state.before)
	return a.Add(r.Context, nil, nil)
}

// deadlineOf returns the deadline that a state has after the call's writes so far, or 0. The state must have been looked up.
func (w *workspace) deadlineOf(state *usedState) int64 {
	if state.isWritten() {
		return w.batch.Writes[state.write].Deadline
	}
	return state.before.Deadline
}

// ScanValues yields the values of the record's key, in the order of their IDs. yield runs without a lock.
func (t *Tracker) ScanValues(r *kgo.Record, s *State, yield func(Value) bool) error {
	if t.Kind != ProcessSequentially {
		return errAllConcurrently
	}
	a, err := t.lockOwnCall(r, errReadOutsideCall)
	if err != nil {
		return err
	}
	isExpiry := a.isExpiry()
	a.Unlock()

	hasValues := false
	prefix := string(format.AppendNamedKey(nil, s.Prefix, r.Key, ""))
	sc := scan{tracker: t, cursor: keyindex.NewNamedCursor(prefix), isOfValues: true}
	err = sc.run(r.Context, prefix, func(found *Snapshot) bool {
		hasValues = true
		return yield(Value{ID: string(found.Key[len(prefix):]), Data: found.Value, Headers: found.Headers})
	})
	if err != nil || hasValues || isExpiry {
		return err
	}
	return t.checkAbsent(r.Context, missingState{recordKey: r.Key, named: s, isAll: true})
}

// QueryValue returns a copy of a committed value. It may wait for the partition's recovery.
func (t *Tracker) QueryValue(ctx context.Context, s *State, owner []byte, id string) (Value, error) {
	key := format.AppendNamedKey(nil, s.Prefix, owner, id)
	found := table.Copy{OmitsKey: true}
	err := t.query(ctx, func() error { return t.readCommitted(key, &found) })
	return Value{ID: id, Data: found.Value, Headers: found.OwnHeaders(), Source: found.Source}, err
}
