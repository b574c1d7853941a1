package serde

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/failure"
)

// ErrSetup is exported and documented by package registry. Its text begins the messages.
var ErrSetup = failure.Fatal(errors.New("registry"))

// Setupf returns an error that matches ErrSetup.
func Setupf(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrSetup, fmt.Errorf(format, args...))
}

// Registry sends the requests of codecs. It does not retry, because a codec has no context that could end the wait.
type Registry struct {
	client    *sr.Client
	isOffline bool

	schemas cache[schemaID, ruledSchema]
	unknown unknownIDs

	versionListings flights[target, []int]
	versions        cache[version, sr.SubjectSchema]
	subjects        sync.Map // from a subject to its *subjectHistory
	listings        cache[string, map[int]sr.SubjectSchema]
}

// NewRegistry returns a Registry that looks schemas up with a client, and caches them.
func NewRegistry(client *sr.Client) *Registry { return &Registry{client: client} }

// Offline returns a Registry for tests, which sends no requests.
func Offline() *Registry { return &Registry{isOffline: true} }

const requestTimeout = 10 * time.Second

// errNoAnswer is for a successful response that lacks what each registry sends.
var errNoAnswer = errors.New("the response has no result")

// request calls send with a timeout. Any error that it returns is either transient or matches ErrSetup, and
// includes what as a description of the request. isAnswer tells a real result from unrelated JSON that
// happened to decode.
func request[T any](what string, isAnswer func(T) bool, send func(context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()

	result, err := send(ctx)
	if err == nil && !isAnswer(result) {
		err = errNoAnswer
	}
	if err != nil {
		err = classify(what, err)
	}
	return result, err
}

// classify turns the error of a registry request into a transient error if a retry may succeed, and otherwise
// into an ErrSetup with advice. what describes the request.
func classify(what string, err error) error {
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return Setupf("%s: %w; check the URL and sr.DialTLSConfig", what, err)
	}
	if isNotFromRegistry(err) { // transient, because a page that announces maintenance looks the same
		return fmt.Errorf("registry: %s: %w: %v; if the error persists, check the URL of the sr.Client, and whether a proxy asks for a login",
			what, persistence.ErrTransient, err)
	}
	response, ok := errors.AsType[*sr.ResponseError](err)
	if !ok { // not wrapped, because a timeout must not look like the end of the caller's context
		return fmt.Errorf("registry: %s: %w: %v", what, persistence.ErrTransient, err)
	}

	status := response.StatusCode
	remedy := "check the URL of the sr.Client"
	switch {
	case status >= 500, status == http.StatusRequestTimeout, status == http.StatusTooManyRequests:
		return fmt.Errorf("registry: %s: %w: status %d: %.200v", what, persistence.ErrTransient, status, err)
	case status == http.StatusUnauthorized, status == http.StatusForbidden, status == http.StatusProxyAuthRequired:
		remedy = "check the credentials of the sr.Client, and their permissions"
	case status == http.StatusConflict, status == http.StatusUnprocessableEntity:
		remedy = "correct the schema, or the subject's mode or compatibility"
	case isMissing(err):
		remedy = "restore it in the registry, or give the sr.Client the permission for it"
	}
	return Setupf("%s: status %d: %.500w; %s", what, status, err, remedy)
}

// isNotFromRegistry reports whether a successful response is not that of a registry.
func isNotFromRegistry(err error) bool {
	_, isNoJSON := errors.AsType[*json.SyntaxError](err)
	_, isOtherJSON := errors.AsType[*json.UnmarshalTypeError](err)
	return isNoJSON || isOtherJSON || errors.Is(err, errNoAnswer)
}

// isUnauthenticated reports whether the credentials were rejected, which says nothing about the subject of the request.
func isUnauthenticated(err error) bool {
	response, ok := errors.AsType[*sr.ResponseError](err)
	return ok && (response.StatusCode == http.StatusUnauthorized || response.StatusCode == http.StatusProxyAuthRequired)
}

var missingCodes = []int{sr.ErrSubjectNotFound.Code, sr.ErrVersionNotFound.Code, sr.ErrSchemaNotFound.Code}

// isMissing reports whether the registry itself has said that something does not exist. Karapace says the same about what the
// client may not access. A wrong URL also has status 404, but none of these codes.
func isMissing(err error) bool {
	response, ok := errors.AsType[*sr.ResponseError](err)
	return ok && response.StatusCode == http.StatusNotFound && slices.Contains(missingCodes, response.ErrorCode)
}
