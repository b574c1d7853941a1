// Package answers serves interactive queries over HTTP. Any instance of a service can return the
// committed state of any key, by forwarding the request to the group member that owns the key's
// partition:
//
//	http.Handle("GET /customers/{key...}", &answers.Handler[Customer]{Flow: customers, Module: module})
//
// To serve a named state of a loop, set only State. For the states that a loop stores with Write, set only Module. To serve a job's table, set
// Handler.Table instead of Flow and Module. [Handler.Pages] lists all keys or those with a prefix,
// [Handler.Windows] lists a key's windows, and [Entries] serves a key's collections.
//
// Every member must register the handlers at the same paths and advertise its address with
// [persistence.Address]. A request is forwarded at most once.
//
// The handlers do no authentication or authorization. Wrap them in your own middleware, and list the
// headers that it needs in Handler.Forward. Responses have Cache-Control: no-store, unless the middleware has set that header.
package answers

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/served"
)

// Handler serves GET and HEAD requests for the committed state of one key. It takes the key from the route's
// {key...} wildcard. A plain {key} wildcard also works, but does not match the key "/".
//
// If another member owns the key, the handler forwards the request to that member, without retries. Every
// member therefore needs a [persistence.Address]. The response headers Persistence-Partition and
// Persistence-Offset carry the input partition and offset of the [flow.Answer].
//
// # Status codes
//
//   - 404: the key has no state.
//   - 409: the key of a loop has a state in several partitions.
//   - 502: the owner is unreachable, or its response is incomplete or did not come from this handler.
//   - 503, with Retry-After: the key's partition is being reassigned or recovered.
//   - 401, 403, 429 and 500 are passed through from the owner.
//
// # Keys whose partition is unknown
//
// A key may be in any partition if flow.Spec.Key is set, or if producers do not partition records as
// [persistence.InputPartitioner] declares. The handler then queries all members. If no member has the key,
// the response is a 404 without the partition and offset headers.
//
// # Loops
//
// With State, the handler serves the plain value of each record key, from that key's owner. [Handler.Pages] does not support it.
//
// With only Module, the handler serves the states that the loop has stored with Write. It decodes each
// state from JSON into an S. Use json.RawMessage as S if the states have different types. If S is []byte, states are
// not decoded: the response has the stored bytes, and a page has them in base64. For another encoding, such as
// Protobuf, use []byte with an Encode function that converts the bytes to JSON.
//
// A loop stores a state in the partition of the record that wrote it. So a key such as "seen/17" can be in any
// partition, and each partition can have its own "total". The state of a record key comes from that key's owner. For any
// other key, also an absent one, the handler asks all members, and responds with 502 or 503 while any partition is unavailable.
// If several partitions have the key, the status is 409. Add ?partition=3 to the request to ask only the owner of that partition.
// A state that a handler under Module.Run or a flow has written last counts as that of a record key.
//
// Persistence-Offset is the offset after the state's persistence.Snapshot.SourceOffset. A 404 has neither header.
type Handler[S any] struct {
	Flow   *flow.Flow[S]         // the flow to query; nil for a loop or a Table
	Module *persistence.Module   // the module of the loop, or the only one that Flow runs on; required without State and Table
	State  *persistence.State[S] // the named state to query; set it instead of Flow and Module
	// Encode serializes a state as the response body. The default is JSON.
	Encode func(state S) (body []byte, contentType string, err error)
	// Forward lists request headers to copy when a request is forwarded to another member, such as
	// Authorization. By default only Accept is copied.
	//
	// After a member has crashed, any process may listen on its address. So a request with one of these headers
	// is forwarded only to an https:// address, and otherwise fails with status 502.
	Forward []string
	// TrustsNetwork also sends the headers in Forward over plain HTTP. Set it only if they are not secret, or if the
	// network authenticates the members, as a service mesh with mutual TLS does.
	TrustsNetwork bool
	// Client sends requests to other members. Redirects are never followed. Unless it has a Transport, it
	// connects directly, whatever HTTP_PROXY says.
	Client *http.Client
	// Patience is the timeout for each request, including forwarding. The default is 5 seconds.
	Patience time.Duration
	// Table is the job's table to query; see stream.Table.Serve. Set it instead of Flow and Module. The
	// handler serves each row as a state, and responds with status 400 if the requested key is not of the
	// table's key type. [Entries] does not support tables.
	Table Table[S]
}

// ServeHTTP implements http.Handler.
func (h *Handler[S]) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h.untyped().serveState(w, r)
}

// handler is a Handler without its state type. Each request gets its own, so it needs no lock, and useTable may change it.
type handler struct {
	flow           flowQueries         // reads and encodes this member's states, of a flow or of a table
	module         *persistence.Module // knows the partitions' owners and their addresses
	forwardHeaders []string            // copied to the requests to other members, in addition to Accept
	trustsNetwork  bool                // those headers may go over plain HTTP
	client         *http.Client        // for those requests; may be nil
	timeout        time.Duration       // for the whole request, including forwarding
	table          *served.Table       // converts keys between their text and their stored form; nil for a flow
	loop           decoder             // nil except for a loop, of which the field flow only encodes the states
	servesState    bool                // Handler.State is set
	hasEncode      bool                // Handler.Encode is set
}

// typedHandler is a *Handler of any state type.
type typedHandler interface {
	untyped() *handler
	source() flow.Source
}

func (h *Handler[S]) source() flow.Source { return h.Flow }

func (h *Handler[S]) untyped() *handler {
	untyped := &handler{flow: typedQueries[S]{h}, module: h.Module, forwardHeaders: h.Forward, client: h.Client,
		trustsNetwork: h.TrustsNetwork, timeout: cmp.Or(h.Patience, 5*time.Second), hasEncode: h.Encode != nil}
	if h.Table != nil {
		untyped.useTable(served.Open[S](h.Table))
	} else if h.State != nil {
		untyped.useState(sealed.Open(h.State))
	} else if h.Flow == nil {
		untyped.loop = typedQueries[S]{h}
	}
	return untyped
}

func (h *handler) serveState(w http.ResponseWriter, r *http.Request) {
	text, ok := requestedKey(w, r)
	if !ok {
		return
	}
	if h.loop != nil {
		h.serveLoopState(w, r, text)
		return
	}

	query := keyQuery{handler: h, body: h.stateBody}
	key, err := h.storedKey(text)
	if err == nil && h.servesWindows() {
		key, err = h.selectWindow(key)
		query.writeAbsent = func(w http.ResponseWriter) { writeNotFound(w, text) }
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	query.serve(w, r, key)
}

func (h *handler) stateBody(_ context.Context, a answer) (body []byte, contentType string, err error) {
	body, contentType, err = h.flow.encode(a.State)
	if err != nil {
		err = &statusError{status: http.StatusInternalServerError, error: fmt.Errorf("the state of key %q cannot be encoded: %w", a.Key, err)}
	}
	return body, contentType, err
}

func (h *handler) useTable(table *served.Table) {
	h.flow = tableQueries{table: table, encoder: h.flow}
	h.module = table.Module
	h.table = table
}

func (h *handler) servesWindows() bool { return h.table != nil && h.table.Windows != nil }

// storedKey returns the form in which the members store the key of a request.
func (h *handler) storedKey(text string) (string, error) {
	if h.table == nil {
		return text, nil
	}
	return h.table.ParseKey(text)
}

// selectWindow makes the handler query only the window whose key has the given stored form. It returns the
// grouping key, which routes the request.
func (h *handler) selectWindow(stored string) (groupingKey string, _ error) {
	w, err := served.ParseCursor(stored)
	h.useTable(h.table.SelectWindow(w))
	return w.Key, err
}

// storedCursor is storedKey for the start of a page, which may also be a Page.Next.
func (h *handler) storedCursor(after string) (string, error) {
	if h.table == nil || after == "" {
		return after, nil
	}
	if _, err := h.table.FormatKey(after); err == nil { // it is in the stored form already
		return after, nil
	}
	return h.table.ParseKey(after)
}

// formatKeys reverses storedKey for the states of a page. Page.Next is only a cursor, and stays as it is.
func (h *handler) formatKeys(p Page) error {
	if h.table == nil {
		return nil
	}

	for i, s := range p.States {
		text, err := h.table.FormatKey(s.Key)
		if err != nil {
			return &statusError{status: http.StatusInternalServerError, error: fmt.Errorf("key %q cannot be encoded: %w", s.Key, err)}
		}
		p.States[i].Key = text
	}
	return nil
}

func (h *handler) encodeJSON(key string, state any) (json.RawMessage, error) {
	body, _, err := h.flow.encode(state)
	if err == nil && body != nil && !json.Valid(body) { // nil is null
		err = errors.New("Handler.Encode returned invalid JSON")
	}
	if err != nil {
		return nil, &statusError{status: http.StatusInternalServerError, error: fmt.Errorf("the state of key %q cannot be encoded: %w", key, err)}
	}
	return body, nil
}

// requestedKey returns the {key} of a valid request, and responds to any other.
func requestedKey(w http.ResponseWriter, r *http.Request) (key string, ok bool) {
	if !admit(w, r) {
		return "", false
	}
	if key = r.PathValue("key"); key == "" {
		http.Error(w, "a key is required: the handler's pattern needs {key}", http.StatusBadRequest)
	}
	return key, key != ""
}

// admit reports whether a request is a GET or HEAD, and responds to any other. It keeps caches from storing the response,
// unless the user's middleware has decided on that.
func admit(w http.ResponseWriter, r *http.Request) bool {
	if w.Header().Get("Cache-Control") == "" {
		w.Header().Set("Cache-Control", "no-store")
	}
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		return true
	}
	w.Header().Set("Allow", "GET, HEAD")
	http.Error(w, "only GET is allowed", http.StatusMethodNotAllowed)
	return false
}
