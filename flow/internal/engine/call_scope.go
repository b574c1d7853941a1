package engine

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/link"
)

// CallScope is the part of a call that a Key needs for event time and collections. It does not depend on the
// state's type.
type CallScope struct {
	config      *scopeConfig
	key         string
	task        *task        // the event; nil for a timer or tick
	timer       string       // the stored name of the timer that has fired
	collections *entries.Set // before the call

	// These fields belong to the current attempt.
	editor *entries.Editor // nil until a collection is used
	late   bool            // Key.ReportLate was called
	err    error           // the failure that aborted the attempt
}

// scopeConfig is the same for all calls of an ownership.
type scopeConfig struct {
	spec       *Spec
	clock      Clock
	lateTopic  string
	links      *link.Outputs // nil without Spec.Links
	multiInput bool
	declared   []Collection
	store      entries.Store // nil without a local store

	foldsAtOnce bool // see Spec.foldsAtOnce
}

// errNotTheEventsFault marks a failure of a call that must end the flow instead of becoming a dead letter.
type errNotTheEventsFault struct{ error }

func (e errNotTheEventsFault) Unwrap() error { return e.error }

func endsTheFlow(err error) bool {
	_, ok := errors.AsType[errNotTheEventsFault](err)
	return ok
}

// Edit returns the attempt's editor. It aborts the call if m is not declared.
func (s *CallScope) Edit(m Map) *entries.Editor {
	if !slices.ContainsFunc(s.config.declared, func(c Collection) bool { return c.Map == m }) {
		s.Abort(errNotTheEventsFault{fmt.Errorf("flow: collection %q is used but not declared; add that Map to %s", m.Name(),
			s.config.spec.Step.Say("Spec.Collections", "the option stream.Collections"))})
	}
	if s.editor == nil {
		s.editor = entries.Edit(s.key, s.collections, s.config.store)
	}
	return s.editor
}

// Abort ends the attempt with a panic. The attempt fails with err even if user code recovers.
func (s *CallScope) Abort(err error) {
	if s.err == nil {
		s.err = err
	}
	panic(err)
}

// CheckStored aborts the call if a stored entry could not be read.
func (s *CallScope) CheckStored(m Map, err error) {
	if err != nil {
		s.Abort(errNotTheEventsFault{fmt.Errorf("flow: key %q: collection %q: %w", s.key, m.Name(), err)})
	}
}

// run calls code, and returns the error of an abort instead of panicking.
func (s *CallScope) run(code func() error) (err error) {
	defer func() {
		if s.err != nil {
			_, err = recover(), s.err
		}
	}()
	return code()
}

// changedEntries reports whether the attempt has changed a collection.
func (s *CallScope) changedEntries() bool { return s.editor != nil && s.editor.Changes > 0 }
