package answers

import (
	"context"
	"errors"
	"net/http"

	"github.com/kafkafence/persistence/flow"
)

// failure is an error with an HTTP status. All other errors are transient, and answered with 503.
type failure struct {
	status int
	header http.Header // of the member's response that caused it, if any
	error
}

func (e *failure) Unwrap() error { return e.error }

// localFailure classifies an error of this member's flow.
func localFailure(ctx context.Context, err error) error {
	if errors.Is(err, flow.ErrElsewhere) || ctx.Err() != nil {
		return err
	}
	return &failure{status: http.StatusInternalServerError, error: err}
}

func writeError(w http.ResponseWriter, err error) {
	if f, ok := errors.AsType[*failure](err); ok {
		copyHeaders(w.Header(), f.header, "Retry-After", "WWW-Authenticate")
		http.Error(w, err.Error(), f.status)
		return
	}
	w.Header().Set("Retry-After", "1")
	http.Error(w, err.Error(), http.StatusServiceUnavailable)
}
