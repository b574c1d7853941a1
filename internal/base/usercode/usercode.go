// Package usercode holds what flows, views and jobs share about calls of user code: the conversion of panics, and the
// error that must not turn an event into a dead letter.
package usercode

import (
	"errors"
	"fmt"
	"runtime/debug"
)

// ErrViewUnavailable is exported and documented by package flow.
var ErrViewUnavailable = errors.New("the view cannot be read")

// Guard runs call and converts a panic into an error. It also catches a panic in the returned
// error's Error method, as with a typed nil pointer.
func Guard(call func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = &PanicError{r, debug.Stack()}
		}
	}()
	if err = call(); err != nil {
		_ = err.Error()
	}
	return err
}

// PanicError is a panic that Guard has recovered.
type PanicError struct {
	value any
	stack []byte
}

func (e *PanicError) Error() string { return fmt.Sprintf("panic: %v\n%s", e.value, e.stack) }

// Is matches ErrViewUnavailable, with which the reads of a view panic. No other error counts, because a panic is not transient.
func (e *PanicError) Is(target error) bool {
	cause, _ := e.value.(error)
	return target == ErrViewUnavailable && errors.Is(cause, target)
}
