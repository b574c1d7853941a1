package pollloop

import (
	"fmt"

	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// sharedStateRemedy completes the errors about a state that several record keys update.
const sharedStateRemedy = "use ProcessSequentially, under which the records of a partition can share states; " +
	"or keep a separate state per record key by including the record key in the state key, " +
	"repartition the input by the state key, " +
	"or set MaxConcurrentCalls(1) if all records that share the state are in one partition; " +
	"do not reset the offsets, because this record could then be skipped"

// conflictError refuses a write that could lose an update. It matches keyorder.ErrRule.
type conflictError struct {
	stateKey    string
	wasOnlyRead bool
	cause       string // what another record has done with the state
	refused     string // "batch" or "call"
}

// concurrentWrite returns the cause of a conflictError. otherWriter describes the record whose write has come first.
func concurrentWrite(otherWriter string) string {
	return "the call for " + otherWriter + " has written it concurrently, so an update would be lost"
}

// batchConflict returns the error that refuses a batch. otherWriter is the record key of the write that has come first. It is empty for a write
// outside any call, too. isOutside says that the batch itself belongs to no running call.
func batchConflict(stateKey, otherWriter string, isOutside bool) error {
	conflict := &conflictError{stateKey: stateKey, cause: concurrentWrite(fmt.Sprintf("record key %.64q", otherWriter)), refused: "batch"}
	if otherWriter == "" {
		conflict.cause = "a write outside any call or " + conflict.cause
	}
	if otherWriter == "" || isOutside {
		return fmt.Errorf("%w; if one of the two writes is made outside any call, send that change as an input record instead", conflict)
	}
	return conflict
}

func (e *conflictError) Error() string {
	problem := "cannot write state key"
	if e.wasOnlyRead {
		problem = "cannot rely on state key"
	}
	return fmt.Sprintf("%s %.64q: %s; no part of this %s was written; %s", problem, e.stateKey, e.cause, e.refused, sharedStateRemedy)
}

func (e *conflictError) Unwrap() error { return keyorder.ErrRule }
