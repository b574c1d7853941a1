package answers

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/kafkafence/persistence/internal/engine/served"
)

// Windows returns a handler that lists one key's windows, earliest first. Handler.Table must be a table of
// expiring windows; see stream.FetchWindows. The route's {key} is the grouping key:
//
//	http.Handle("GET /counts/{key}/windows", handler.Windows())
//
//	{"windows": [{"start": "2026-03-01T10:00:00Z", "end": "2026-03-01T11:00:00Z", "state": 3}], "next": "2026-03-01T11:00:00Z"}
//
// ?from= and ?to= select the windows that start between these two times, both inclusive. They are optional, and
// in RFC 3339 format. If "next" is present, request the following page with that time as ?from=. ?limit= and
// Handler.Encode work as for [Handler.Pages].
//
// Forwarding, response headers and status codes are as for [Handler], except that a key without such windows
// has an empty list. The status is 400 for an invalid query.
func (h *Handler[S]) Windows() http.Handler { return windowsHandler{h} }

type windowsHandler struct{ typed typedHandler }

// windowPage is the response body of Handler.Windows. Next is zero on the last page.
type windowPage struct {
	Windows []pageWindow `json:"windows"`
	Next    time.Time    `json:"next,omitzero"`
}

type pageWindow struct {
	Start time.Time       `json:"start"`
	End   time.Time       `json:"end"`
	State json.RawMessage `json:"state"`
}

func (wh windowsHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	text, ok := requestedKey(w, r)
	if !ok {
		return
	}
	h := wh.typed.untyped()
	if !h.servesWindows() {
		http.Error(w, "Windows needs a Handler whose Table is the result of an UpdatingCount or UpdatingAggregate", http.StatusInternalServerError)
		return
	}

	key, err := h.table.Windows.ParseGroupingKey(text)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	from, to, limit, err := parseWindowsQuery(r)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	h.useTable(h.table.SelectWindows(from, to, limit+1))
	body := func(_ context.Context, a answer) ([]byte, string, error) {
		body, err := h.windowsBody(a, limit)
		return body, "application/json", err
	}
	keyQuery{handler: h, body: body, writeAbsent: writeNoWindows}.serve(w, r, key)
}

// parseWindowsQuery returns the zero time for a bound that is missing.
func parseWindowsQuery(r *http.Request) (from, to time.Time, limit int, err error) {
	query, limit, err := parsePageQuery(r)
	if err != nil {
		return from, to, 0, err
	}
	if from, err = parseTime(query, "from"); err != nil {
		return from, to, 0, err
	}
	to, err = parseTime(query, "to")
	return from, to, limit, err
}

func parseTime(query url.Values, name string) (t time.Time, err error) {
	if text := query.Get(name); text != "" && t.UnmarshalText([]byte(text)) != nil {
		err = fmt.Errorf("%s=%.64q: must be a time such as 2026-03-01T10:00:00Z; URL-encode a plus sign as %%2B", name, text)
	}
	return t, err
}

// windowsBody encodes a page. The answer has one window more than the limit if another page follows.
func (h *handler) windowsBody(a answer, limit int) ([]byte, error) {
	var page windowPage
	size := 0
	for _, row := range a.State.([]served.WindowRow) {
		if len(page.Windows) == limit || size > maxPageBytes {
			page.Next = row.Start
			break
		}

		state, err := h.encodeJSON(a.Key, row.Value)
		if err != nil {
			return nil, err
		}
		size += len(state)
		page.Windows = append(page.Windows, pageWindow{row.Start, row.End, state})
	}
	return json.Marshal(page)
}

func writeNoWindows(w http.ResponseWriter) {
	const body = `{"windows":[]}`
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set(lengthHeader, strconv.Itoa(len(body)))
	_, _ = w.Write([]byte(body))
}
