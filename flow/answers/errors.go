package answers

import (
	"context"
	"errors"
	"net/http"

	"github.com/kafkafence/persistence/flow"
)

// statusError is an error with an HTTP status. All other errors are transient and result in 503.
type statusError struct {
	status int
	header http.Header // headers of the peer response that caused the error, if any
	error
}

func (e *statusError) Unwrap() error { return e.error }

// classifyLocalError gives an error from this member's flow the status 500, unless it is transient:
// the partition has moved or the request has timed out.
func classifyLocalError(ctx context.Context, err error) error {
	if errors.Is(err, flow.ErrElsewhere) || ctx.Err() != nil {
		return err
	}
	return &statusError{status: http.StatusInternalServerError, error: err}
}

func writeError(w http.ResponseWriter, err error) {
	if f, ok := errors.AsType[*statusError](err); ok {
		copyHeaders(w.Header(), f.header, "Retry-After", "WWW-Authenticate")
		http.Error(w, err.Error(), f.status)
		return
	}
	w.Header().Set("Retry-After", "1")
	http.Error(w, err.Error(), http.StatusServiceUnavailable)
}
