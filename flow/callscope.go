package flow

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/flow/internal/entries"
)

// callScope is the part of a call that a Key needs for event time and collections. It does not depend on the
// state's type.
type callScope struct {
	config      *scopeConfig
	key         string
	task        *task        // the event; nil for a timer or tick
	collections *entries.Set // before the call

	// These fields belong to the current attempt.
	editor *entries.Editor // nil until a collection is used
	late   bool            // Key.ReportLate was called
	err    error           // the failure that aborted the attempt
}

// scopeConfig is the same for all calls of an ownership.
type scopeConfig struct {
	clock      Clock
	lateTopic  string
	multiInput bool
	declared   []Collection
	store      entries.Store // nil without a local store
}

// errNotTheEventsFault marks a failure of a call that must end the flow instead of becoming a dead letter.
type errNotTheEventsFault struct{ error }

func (e errNotTheEventsFault) Unwrap() error { return e.error }

func endsTheFlow(err error) bool {
	_, ok := errors.AsType[errNotTheEventsFault](err)
	return ok
}

// edit returns the attempt's editor. It aborts the call if c is not declared.
func (s *callScope) edit(c Collection) *entries.Editor {
	if !slices.Contains(s.config.declared, c) {
		s.abort(errNotTheEventsFault{fmt.Errorf("flow: collection %q is used but not declared; add that Map to Spec.Collections", c.Name())})
	}
	if s.editor == nil {
		s.editor = entries.Edit(s.key, s.collections, s.config.store)
	}
	return s.editor
}

// abort ends the attempt with a panic. The attempt fails with err even if user code recovers.
func (s *callScope) abort(err error) {
	if s.err == nil {
		s.err = err
	}
	panic(err)
}

// checkStored aborts the call if a stored entry could not be read.
func (s *callScope) checkStored(c Collection, err error) {
	if err != nil {
		s.abort(errNotTheEventsFault{fmt.Errorf("flow: key %q: collection %q: %w", s.key, c.Name(), err)})
	}
}

// run calls code, and returns the error of an abort instead of panicking.
func (s *callScope) run(code func() error) (err error) {
	defer func() {
		if s.err != nil {
			_, err = recover(), s.err
		}
	}()
	return code()
}

// changedEntries reports whether the attempt has changed a collection.
func (s *callScope) changedEntries() bool { return s.editor != nil && s.editor.Changes > 0 }
