package binding

import (
	"errors"
	"fmt"

	"github.com/twmb/avro"
)

// withoutValue returns an error of github.com/twmb/avro with only the field and the types in its text, which can otherwise quote
// the value.
func withoutValue(err error) error {
	mismatch, isMismatch := errors.AsType[*avro.SemanticError](err)
	switch {
	case err == nil, isMismatch && mismatch.Err == nil:
		return err
	case !isMismatch:
		return fmt.Errorf("avro: %w", hiddenCause{err})
	}

	hidden := *mismatch
	hidden.Err = hiddenCause{mismatch.Err}
	return &hidden
}

// hiddenCause replaces the text of an error, which errors.Is and errors.As still find.
type hiddenCause struct{ cause error }

func (hiddenCause) Error() string   { return "the value is malformed, or does not fit its type" }
func (e hiddenCause) Unwrap() error { return e.cause }
