package call

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Scope is the part of a call that a Key needs for event time and collections.
type Scope struct {
	env         *Env
	key         string
	task        *Task            // the event; nil for a timer or tick
	timer       string           // the stored name of the timer that has fired
	collections *entries.Set     // at the start of an attempt, which may modify them
	journal     *entries.Journal // nil in a tick, whose visits can be nested
	mustCheck   bool             // no entry may be left unchecked, because the key was rolled back for one
	unchecked   bool             // LeaveUnchecked was called

	// These fields belong to the current attempt.
	editor       *entries.Editor // nil until a collection is used
	reusedEditor *entries.Editor // with Spec.HidesKey, the memory for editor
	journalLen   int             // when the attempt began
	late         bool            // Key.ReportLate was called
	event        eventMemory     // of the event that the fold has got last
	stages       stages
	err          error // the failure that aborted the attempt
}

// Edit returns the attempt's editor. It aborts the call if m is not declared.
func (s *Scope) Edit(m Map) *entries.Editor {
	if !slices.ContainsFunc(s.env.Spec.Collections, func(c Collection) bool { return c.Map == m }) {
		setting := s.env.Spec.Wording.FlowOrJob("Spec.Collections", "the option stream.Collections")
		s.Abort(failure.Fatal(fmt.Errorf("flow: collection %q is used but not declared; add that Map to %s", m.Name(), setting)))
	}

	if s.editor == nil {
		s.editor = s.reusedEditor
		if s.editor == nil {
			s.editor = new(entries.Editor)
		}
		*s.editor = *s.journal.Edit(s.key, s.collections, s.env.Stored)
	}
	return s.editor
}

// MayDeferEncoding reports whether an entry may be left without a valid encoding. With rollback it may not, because the call
// that makes a value invalid or too large must be the one that fails. A value that is modified in place also needs its bytes
// unless Spec.FailsWithUpdate holds, because a program can wrap the fold and ignore its error.
func (s *Scope) MayDeferEncoding(valueIsPlain bool) bool {
	return !s.env.RollbackEnabled && s.journal != nil && (valueIsPlain || s.env.Spec.FailsWithUpdate())
}

// MayLeaveUnchecked reports whether an entry may be left without a valid encoding in spite of rollback, if the caller can undo its
// changes in another way. It must then call LeaveUnchecked, and must not delete the entry without reading it.
func (s *Scope) MayLeaveUnchecked() bool {
	spec := s.env.Spec
	return !s.mustCheck && spec.Poison.Topic != "" && spec.TimerPoison.Topic != ""
}

// LeaveUnchecked keeps the call undoable until its commit, because the codec or the brokers may yet reject its entry.
func (s *Scope) LeaveUnchecked() { s.unchecked = true }

// ErrUnchecked marks an entry that is invalid because of one of the calls that have left it unchecked.
var ErrUnchecked = errors.New("an earlier call has left an invalid entry")

// CodecOf returns the Collection.Codec of a map.
func (s *Scope) CodecOf(m Map) codecs.Info {
	for i := range s.env.Spec.Collections {
		if c := &s.env.Spec.Collections[i]; c.Codec != nil && c.Map == m {
			return c.Codec
		}
	}
	return nil
}

// Abort ends the attempt with a panic. The attempt fails with err even if user code recovers.
func (s *Scope) Abort(err error) {
	if s.err == nil {
		s.err = err
	}
	panic(err)
}

// ErrNotEncodable marks a value of a collection that its codec rejects.
var ErrNotEncodable = errors.New("cannot be encoded")

// CheckStored aborts the call if a stored entry could not be read.
func (s *Scope) CheckStored(m Map, err error) {
	if err == nil {
		return
	}

	// With these errors, the read has run a deferred encoding, so the store is not at fault.
	if errors.Is(err, ErrNotEncodable) || errors.Is(err, ErrUnchecked) {
		s.Abort(err)
	}

	// A failure of the store is fatal, so that it makes no dead letter of a valid event.
	s.Abort(failure.Fatal(fmt.Errorf("flow: key %q: collection %q: %w", s.key, m.Name(), err)))
}

// run calls code, and returns the error of an abort instead of panicking.
func (s *Scope) run(code func() error) (err error) {
	defer func() {
		if s.err != nil { // without an abort, a panic continues
			_ = recover()
			err = s.err
		}
	}()
	return code()
}

func (s *Scope) changedEntries() bool { return s.editor != nil && s.editor.Changes > 0 }

// readEventTime returns the event time of an event that has waited in its key's state. Only the ordering time was stored, which can
// be later, so the event time is extracted from the record again. If Spec.Timestamp fails, the attempt is aborted.
func (s *Scope) readEventTime() int64 {
	t, spec := s.task, s.env.Spec
	if t.FromLink {
		times, _ := format.ParseRekeyed(format.RekeyedHeader(t.Event)) // it was valid on arrival
		return times.EventTime
	}
	if spec.HasArrivalTime { // Spec.Timestamp would read this member's clock
		return t.OrderTime
	}
	if spec.Timestamp == nil { // another producer has written to a link
		return t.Event.Timestamp.UnixMilli()
	}

	at, decoded, err := spec.extractTime(t.Event)
	if err != nil {
		s.Abort(err)
	}
	t.Decoded = decoded // saves the fold from decoding the event again
	return at.UnixMilli()
}
