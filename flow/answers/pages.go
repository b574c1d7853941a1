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
)

// Pages answers GET with the states of all keys, whichever members have them, in the order of the keys' bytes:
//
//	http.Handle("GET /customers", handler.Pages())
//
//	{"states": [{"key": "ann", "partition": 3, "offset": 1042, "state": {...}}], "next": "ann"}
//
// With next there are more, for ?after=ann. ?limit= says how many come at most: 100 by default, and up to 1,000. States
// change from page to page, and so may keys. Encode has to make JSON. A key that is not UTF-8 has its bytes in
// "key_base64"; "key" and "next" then hold a cursor that ?after= accepts.
//
// Status: as for Handler; 500 for a state that cannot be read or is not JSON.
func (h *Handler[S]) Pages() http.Handler { return pages[S]{h} }

type pages[S any] struct{ *Handler[S] }

// Page is the body.
type Page struct {
	States []State `json:"states"`
	Next   string  `json:"next,omitempty"`

	partitions []int32 // that are in it
}

// State is one key's.
type State struct {
	Key       string          `json:"key"`
	Partition int32           `json:"partition"`
	Offset    int64           `json:"offset"`
	State     json.RawMessage `json:"state"`
	BinaryKey []byte          `json:"key_base64,omitempty"` // the key, if it is not UTF-8
}

const (
	mostStates = 1000
	pageBytes  = 8 << 20 // then a page ends
)

func (h pages[S]) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	query, unreadable := url.ParseQuery(r.URL.RawQuery)
	limit, err := strconv.Atoi(cmp.Or(query.Get("limit"), "100"))
	switch {
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.Header().Set("Allow", "GET, HEAD")
		http.Error(w, "only GET is allowed", http.StatusMethodNotAllowed)
		return
	case unreadable != nil: // else the first page would come again and again
		http.Error(w, fmt.Sprintf("invalid query string: %v; URL-encode the parameters", unreadable), http.StatusBadRequest)
		return
	case err != nil || limit < 1 || limit > mostStates:
		http.Error(w, fmt.Sprintf("limit=%s: must be between 1 and %d", query.Get("limit"), mostStates), http.StatusBadRequest)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), h.patience())
	defer cancel()
	w.Header().Set(groupHeader, h.group())
	after, forwarded := query.Get("after"), r.Header.Get(forwardedHeader) != ""
	if !forwarded { // members send each other the key itself, which legacy members understand too
		after = decodeCursor(after)
	}
	p, err := h.own(ctx, after, limit)
	if err == nil && !forwarded {
		p, err = h.join(ctx, r, withAfter(requestURI(r), query, after), p, limit)
	}
	if err != nil {
		writeError(w, err)
		return
	}
	if binary := p.encodeKeys(); binary && forwarded && r.Header.Get(groupHeader) == "" {
		http.Error(w, "a key is not UTF-8, and the requesting member's release cannot list it; ask an upgraded member", http.StatusInternalServerError)
		return
	}
	setPartitions(w.Header(), partitionsHeader, p.partitions)
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(p)
}

// withAfter returns a URI with its after parameter replaced.
func withAfter(uri string, query url.Values, after string) string {
	if query.Get("after") == after {
		return uri
	}
	query.Set("after", after)
	path, _, _ := strings.Cut(uri, "?")
	return path + "?" + query.Encode()
}

// own is this member's page.
func (h pages[S]) own(ctx context.Context, after string, limit int) (p Page, err error) {
	p.States = []State{}
	states, partitions := h.Flow.After(ctx, after, limit+1)
	p.partitions = partitions
	size := 0
	for a, err := range states {
		if err != nil {
			return p, localFailure(ctx, err)
		}
		if len(p.States) == limit || size > pageBytes {
			p.Next = p.States[len(p.States)-1].Key
			break
		}
		body, _, err := h.encode(a.State)
		if err == nil && body != nil && !json.Valid(body) { // nil is null
			err = errors.New("Handler.Encode returned invalid JSON")
		}
		if err != nil {
			return p, &failure{status: http.StatusInternalServerError, error: fmt.Errorf("the state of key %q cannot be encoded: %w", a.Key, err)}
		}
		size += len(body)
		p.States = append(p.States, State{Key: a.Key, Partition: a.Partition, Offset: a.Offset, State: body})
	}
	return p, nil
}

// join adds the pages of all other members.
func (h pages[S]) join(ctx context.Context, r *http.Request, uri string, own Page, limit int) (Page, error) {
	all, err := h.Module.Locations(ctx)
	if err == nil && len(all) == 0 {
		err = errors.New("the module is not running yet")
	}
	if err != nil {
		return own, err
	}
	got, err := askAll(all, func(address string) (Page, error) { return h.page(ctx, r, address, uri) })
	if err != nil {
		return own, err
	}
	return merge(append(got, own), all, limit)
}

// page fetches another member's own page.
func (h pages[S]) page(ctx context.Context, r *http.Request, address, uri string) (p Page, err error) {
	got, err := h.ask(ctx, r, address, peerRequest{method: http.MethodGet, uri: uri, proof: partitionsHeader})
	if err != nil {
		return p, err
	}
	if got.status != http.StatusOK {
		return p, fmt.Errorf("the member at %s: %w", address, got.asError())
	}
	if err = json.Unmarshal(got.body, &p); err == nil && p.States == nil {
		err = errors.New(`the response lacks "states"`)
	}
	if err != nil {
		return p, &failure{status: http.StatusBadGateway, error: fmt.Errorf("the member at %s: %w", address, err)}
	}
	p.partitions = got.partitions(partitionsHeader)
	if !got.isLegacy() {
		p.decodeKeys()
	}
	return p, nil
}

// merge makes one page of the members'. What comes after the end of any of theirs waits for the next one.
func merge(got []Page, all []persistence.Location, limit int) (p Page, err error) {
	p.States = []State{}
	for _, one := range got {
		p.States, p.partitions = append(p.States, one.States...), append(p.partitions, one.partitions...)
		if one.Next != "" && (p.Next == "" || one.Next < p.Next) {
			p.Next = one.Next
		}
	}
	for _, at := range all {
		if !slices.Contains(p.partitions, at.Partition) {
			return p, fmt.Errorf("partition %d is being reassigned", at.Partition)
		}
	}
	slices.Sort(p.partitions)
	slices.SortFunc(p.States, func(a, b State) int { return cmp.Or(cmp.Compare(a.Key, b.Key), cmp.Compare(b.Offset, a.Offset)) })
	p.States = slices.CompactFunc(p.States, func(a, b State) bool { return a.Key == b.Key }) // of a partition that has moved meanwhile
	if p.Next != "" {
		p.States = slices.DeleteFunc(p.States, func(s State) bool { return s.Key > p.Next })
	}
	if len(p.States) > limit {
		p.States = p.States[:limit]
		p.Next = p.States[limit-1].Key
	}
	return p, nil
}
