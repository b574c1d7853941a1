package answers

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/ordered"
)

// Pages returns a handler that lists the states of all keys across all members, paginated and sorted
// by key bytes:
//
//	http.Handle("GET /customers", handler.Pages())
//
//	{"states": [{"key": "ann", "partition": 3, "offset": 1042, "state": {...}}], "next": "ann"}
//
// If "next" is present, request the following page with ?after=ann. ?limit= sets the maximum page
// size, from 1 to 1,000; the default is 100. Pages are not a consistent snapshot: keys and states
// can change between requests. Handler.Encode must return JSON. A key that is not valid UTF-8 is
// returned in "key_base64"; "key" and "next" then hold a cursor that ?after= accepts.
//
// A loop's key is listed once for each partition that has it. All of these states are on the same page, even if the page then
// exceeds the limit.
//
// Status codes are as for [Handler], plus 400 for an invalid query and 500 for a state that cannot
// be decoded or is not JSON.
//
// # Prefixes
//
// ?prefix= lists only the keys that begin with the given bytes. Send it with each page's request. The cost of a page does not
// depend on the number of other keys. A table accepts a prefix only if its keys are strings without a text encoding of their own.
func (h *Handler[S]) Pages() http.Handler { return pagesHandler{h} }

type pagesHandler struct{ typed typedHandler }

func (h pagesHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h.typed.untyped().servePage(w, r)
}

// Page is the JSON response body of [Handler.Pages]. Next is empty on the last page.
type Page struct {
	States []State `json:"states"`
	Next   string  `json:"next,omitempty"`

	partitions []int32 // the partitions that the page covers
}

// State is one key's entry in a [Page]. Partition and Offset are as in flow.Answer.
type State struct {
	Key       string          `json:"key"`
	Partition int32           `json:"partition"`
	Offset    int64           `json:"offset"`
	State     json.RawMessage `json:"state"`
	BinaryKey []byte          `json:"key_base64,omitempty"` // the key, if it is not UTF-8
}

const (
	maxPageStates = 1000
	maxPageBytes  = 8 << 20 // a member ends its page once the encoded states exceed this size
)

func (h *handler) servePage(w http.ResponseWriter, r *http.Request) {
	if !admit(w, r) {
		return
	}
	if h.loop != nil && h.module == nil {
		writeError(w, errNothingToServe)
		return
	}
	if h.servesState {
		writeError(w, errStateHasNoPages)
		return
	}
	query, limit, err := parsePageQuery(r)
	if h.servesWindows() && (query.Has("from") || query.Has("to")) {
		err = errors.New("from and to: this route lists all windows of all keys; only the route for one key's windows selects by time")
	}
	prefix := query.Get("prefix")
	if prefix != "" && h.table != nil && !h.table.StoresKeysAsText {
		err = errors.New("prefix: the table's keys are not plain strings, so they are not sorted by their text; list all rows, or use string keys")
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), h.timeout)
	defer cancel()
	w.Header().Set(groupHeader, h.escapedGroup())
	after, forwarded := query.Get("after"), r.Header.Get(forwardedHeader) != ""
	if !forwarded { // members send each other the key itself, not a cursor
		after, err = h.storedCursor(decodeCursor(after))
	}
	if err != nil {
		http.Error(w, "after: "+err.Error(), http.StatusBadRequest)
		return
	}

	// A few keys can lie between this cursor and the prefix. They are dropped from the merged page.
	after = max(after, ordered.Before(prefix))
	p, err := h.localPage(ctx, prefix, after, limit)
	if err == nil && !forwarded {
		p, err = h.addPeerPages(ctx, r, withAfter(requestURI(r), query, after), p, limit)
	}
	if err == nil && !forwarded {
		err = h.formatKeys(p)
		p.States = slices.DeleteFunc(p.States, func(s State) bool { return !strings.HasPrefix(s.Key, prefix) })
	}
	if err != nil {
		writeError(w, err)
		return
	}

	p.encodeKeys()
	setPartitions(w.Header(), partitionsHeader, p.partitions)
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(p) // it fails only if the client has left
}

func parsePageQuery(r *http.Request) (query url.Values, limit int, err error) {
	if query, err = url.ParseQuery(r.URL.RawQuery); err != nil { // ignoring a malformed cursor would return the first page forever
		return nil, 0, fmt.Errorf("invalid query string: %w; URL-encode the parameters", err)
	}
	if limit, err = strconv.Atoi(cmp.Or(query.Get("limit"), "100")); err != nil || limit < 1 || limit > maxPageStates {
		return nil, 0, fmt.Errorf("limit=%s: must be between 1 and %d", query.Get("limit"), maxPageStates)
	}
	return query, limit, nil
}

func withAfter(uri string, query url.Values, after string) string {
	if query.Get("after") == after {
		return uri
	}
	query.Set("after", after)
	path, _, _ := strings.Cut(uri, "?")
	return path + "?" + query.Encode()
}

func (h *handler) localPage(ctx context.Context, prefix, after string, limit int) (p Page, err error) {
	p.States = []State{}
	statesAfter := h.flow.statesAfter
	if h.loop != nil {
		statesAfter = h.loopStatesAfter
	}
	states, partitions := statesAfter(ctx, prefix, after, limit+1)
	p.partitions = partitions
	size := 0
	for a, err := range states {
		if ordered.IsPast(a.Key, prefix) { // before the error, because this key's state need not be readable
			break
		}
		if err != nil {
			return p, classifyLocalError(ctx, err)
		}
		isFull := len(p.States) >= limit || size > maxPageBytes
		continuesKey := isFull && h.loop != nil && a.Key == p.States[len(p.States)-1].Key // the next page would skip this state
		if isFull && !continuesKey {
			p.Next = p.States[len(p.States)-1].Key
			break
		}
		body, err := h.encodeJSON(a.Key, a.State)
		if err != nil {
			return p, err
		}
		size += len(body)
		p.States = append(p.States, State{Key: a.Key, Partition: a.Partition, Offset: a.Offset, State: body})
	}
	return p, nil
}

// locations returns the owner of every partition. It fails if the partitions are not known yet.
func (h *handler) locations(ctx context.Context) ([]persistence.Location, error) {
	locations, err := h.module.Locations(ctx)
	if err == nil && len(locations) == 0 {
		err = errors.New("the module is not running yet")
	}
	return locations, err
}

func (h *handler) addPeerPages(ctx context.Context, r *http.Request, uri string, local Page, limit int) (Page, error) {
	locations, err := h.locations(ctx)
	if err != nil {
		return local, err
	}
	peerPages, err := queryAllPeers(locations, func(address string) (Page, error) { return h.fetchPage(ctx, r, address, uri) })
	if err != nil {
		return local, err
	}
	return h.mergePages(append(peerPages, local), locations, limit)
}

func (h *handler) fetchPage(ctx context.Context, r *http.Request, address, uri string) (p Page, err error) {
	resp, err := h.queryPeer(ctx, r, address, peerRequest{method: http.MethodGet, uri: uri, requiredHeader: partitionsHeader})
	if err != nil {
		return p, err
	}
	if resp.status != http.StatusOK {
		return p, fmt.Errorf("the member at %s: %w", address, resp.asError())
	}
	if err = json.Unmarshal(resp.body, &p); err == nil && p.States == nil {
		err = errors.New(`the response lacks "states"`)
	}
	if err != nil {
		return p, &statusError{status: http.StatusBadGateway, error: fmt.Errorf("the member at %s: %w", address, err)}
	}
	p.partitions = resp.partitions(partitionsHeader)
	p.decodeKeys()
	return p, nil
}

// mergePages combines the members' pages into one, and fails unless they cover every partition. The
// result ends no later than the lowest Next, because that member's keys beyond it are not known yet.
func (h *handler) mergePages(memberPages []Page, locations []persistence.Location, limit int) (p Page, err error) {
	p.States = []State{}
	for _, page := range memberPages {
		p.States, p.partitions = append(p.States, page.States...), append(p.partitions, page.partitions...)
		if page.Next != "" && (p.Next == "" || page.Next < p.Next) {
			p.Next = page.Next
		}
	}
	for _, loc := range locations {
		if !slices.Contains(p.partitions, loc.Partition) {
			return p, fmt.Errorf("partition %d is being reassigned", loc.Partition)
		}
	}
	slices.Sort(p.partitions)

	// A partition that just moved may be listed by two members. The newer state is kept.
	slices.SortFunc(p.States, func(a, b State) int { return cmp.Or(h.compareStates(a, b), cmp.Compare(b.Offset, a.Offset)) })
	p.States = slices.CompactFunc(p.States, func(a, b State) bool { return h.compareStates(a, b) == 0 })

	if len(p.States) > limit {
		lastKey := p.States[limit-1].Key
		hasLaterKey := p.States[len(p.States)-1].Key > lastKey
		if hasLaterKey && (p.Next == "" || lastKey < p.Next) {
			p.Next = lastKey
		}
	}
	if p.Next != "" {
		p.States = slices.DeleteFunc(p.States, func(s State) bool { return s.Key > p.Next })
	}
	return p, nil
}

// compareStates orders the states of a page. It returns 0 for two versions of the same state.
func (h *handler) compareStates(a, b State) int {
	if h.loop != nil && a.Key == b.Key { // each partition of a loop has its own states
		return cmp.Compare(a.Partition, b.Partition)
	}
	return cmp.Compare(a.Key, b.Key)
}
