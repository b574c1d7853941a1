package answers

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/kafka/placement"
)

// Headers of the protocol between members.
const (
	partitionHeader  = "Persistence-Partition"
	offsetHeader     = "Persistence-Offset"
	forwardedHeader  = "Persistence-Forwarded"  // the request must not be forwarded again
	partitionsHeader = "Persistence-Partitions" // the partitions that a page covers, or that a flow has searched for a key
	groupHeader      = "Persistence-Group"      // the sender's consumer group, in requests and responses
	lengthHeader     = "Persistence-Length"     // size of the encoded state; unlike Content-Length, it survives proxies and compression
	searchHeader     = "Persistence-Search"     // the request is for all of the member's partitions
	searchedHeader   = "Persistence-Searched"   // the partitions that were searched; in a flow, without finding the key
	entriesHeader    = "Persistence-Entries"    // the response is from Entries, not from another route that matches the path
	prefixHeader     = "Persistence-Prefix"     // a member of release 0.12 refuses a forwarded ?prefix= without it

	maxBody = 64 << 20
)

// directTransport uses no proxy, which would see the forwarded credentials and the states.
var directTransport = &http.Transport{ForceAttemptHTTP2: true, IdleConnTimeout: 90 * time.Second}

type peerRequest struct {
	method, uri           string
	requiredHeader        string // a response without this header did not come from this handler
	searchesAllPartitions bool
	isForEntries          bool // the response must have entriesHeader
}

type response struct {
	status int
	header http.Header
	body   []byte
}

func (h *handler) escapedGroup() string {
	if h.module == nil {
		return ""
	}
	group, _ := sealed.Open(h.module).Client().OptValue(kgo.ConsumerGroup).(string)
	return url.QueryEscape(group)
}

// requestURI is the URI as the client sent it, before any prefix was stripped.
func requestURI(r *http.Request) string {
	if strings.HasPrefix(r.RequestURI, "/") {
		return r.RequestURI
	}
	return r.URL.RequestURI()
}

// queryPeer sends a request to another member on behalf of r and validates the response. If the
// error is nil, the status is 200, 404 or 503.
func (h *handler) queryPeer(ctx context.Context, r *http.Request, member string, q peerRequest) (response, error) {
	resp, err := h.roundTrip(ctx, r, member, q)
	if err == nil {
		err = resp.validate(q, h.escapedGroup())
	}
	if err == nil {
		return resp, nil
	}
	if _, classified := errors.AsType[*statusError](err); !classified {
		err = &statusError{status: http.StatusBadGateway, error: err}
	}
	return response{}, fmt.Errorf("the member at %s: %w", member, err)
}

func (h *handler) roundTrip(ctx context.Context, r *http.Request, member string, q peerRequest) (response, error) {
	base, err := placement.AddressURL(member)
	if err != nil {
		return response{}, err
	}
	request, err := http.NewRequestWithContext(ctx, q.method, base.String()+q.uri, nil)
	if err != nil {
		return response{}, err
	}

	copyHeaders(request.Header, r.Header, h.forwardHeaders...)
	if len(request.Header) > 0 && base.Scheme != "https" && !h.trustsNetwork {
		return response{}, errors.New("the headers in Handler.Forward are not sent over plain HTTP, which cannot tell a member from another process " +
			"at its address; use https:// in persistence.Address, or set Handler.TrustsNetwork if the network authenticates the members")
	}

	copyHeaders(request.Header, r.Header, "Accept")
	request.Header.Del("Accept-Encoding") // the transport decompresses only what it asked for itself
	request.Header.Set(forwardedHeader, "1")
	request.Header.Set(groupHeader, h.escapedGroup())
	request.Header.Set(prefixHeader, "1")
	if q.searchesAllPartitions {
		request.Header.Set(searchHeader, "1")
	}

	client := *cmp.Or(h.client, new(http.Client))
	if client.Transport == nil {
		client.Transport = directTransport
	}
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	resp, err := client.Do(request)
	if err != nil {
		return response{}, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxBody+1))
	if err != nil {
		return response{}, fmt.Errorf("reading the response: %w", err)
	}
	return response{resp.StatusCode, resp.Header, body}, nil
}

// validate rejects a response that is an error, is incomplete, or is not from this handler in this group.
func (r response) validate(q peerRequest, group string) error {
	if len(r.body) > maxBody {
		return fmt.Errorf("the response exceeds %d MiB", maxBody>>20)
	}
	if other := r.header.Get(groupHeader); other != "" && other != group {
		return fmt.Errorf("it belongs to group %s, not %s; check persistence.Address", other, group)
	}
	reachedHandler := r.status == http.StatusOK || r.status == http.StatusNotFound || len(r.header.Values(searchedHeader))+len(r.header.Values(partitionsHeader)) > 0
	if q.isForEntries && reachedHandler && r.header.Get(entriesHeader) == "" {
		return fmt.Errorf("status %d without the header %s: it does not serve entries at this path; register answers.Entries on every member", r.status, entriesHeader)
	}
	switch r.status {
	case http.StatusServiceUnavailable:
		return nil
	case http.StatusUnauthorized, http.StatusForbidden:
		return &statusError{r.status, r.header, fmt.Errorf("status %d; if it needs the caller's credentials, list their headers in Handler.Forward", r.status)}
	case http.StatusInternalServerError, http.StatusConflict, http.StatusTooManyRequests:
		return &statusError{r.status, r.header, r.asError()}
	case http.StatusOK, http.StatusNotFound:
		// These are answers, if the headers below show that they come from the handler.
	default:
		return fmt.Errorf("unexpected status %d; check persistence.Address, Handler.Forward and any proxy between members", r.status)
	}
	if len(r.header.Values(q.requiredHeader)) == 0 {
		return fmt.Errorf("status %d without the header %s: it does not serve this handler at this path, or a proxy answered", r.status, q.requiredHeader)
	}
	if want := r.header.Get(lengthHeader); want != "" && q.method != http.MethodHead && want != strconv.Itoa(len(r.body)) {
		return fmt.Errorf("the response has %d bytes instead of %s", len(r.body), want)
	}
	return nil
}

func (r response) asError() error {
	return fmt.Errorf("status %d: %.1000s", r.status, bytes.TrimSpace(r.body))
}

func (r response) relay(w http.ResponseWriter) {
	copyHeaders(w.Header(), r.header, "Content-Type", "Retry-After", partitionHeader, offsetHeader)
	w.WriteHeader(r.status)
	_, _ = w.Write(r.body)
}

// partitions parses a header that setPartitions wrote.
func (r response) partitions(header string) (partitions []int32) {
	for id := range strings.SplitSeq(r.header.Get(header), ",") {
		if n, err := strconv.ParseInt(id, 10, 32); err == nil {
			partitions = append(partitions, int32(n))
		}
	}
	return partitions
}

func setPartitions(h http.Header, name string, partitions []int32) {
	var ids []string
	for _, id := range partitions {
		ids = append(ids, strconv.Itoa(int(id)))
	}
	h.Set(name, strings.Join(ids, ","))
}

func copyHeaders(to, from http.Header, names ...string) {
	for _, name := range names {
		if values := from.Values(name); len(values) > 0 {
			to[http.CanonicalHeaderKey(name)] = values
		}
	}
}

// queryAllPeers calls query concurrently for every other member that has an address. It returns the
// successful results and the first error.
func queryAllPeers[A any](locations []persistence.Location, query func(address string) (A, error)) (results []A, err error) {
	peers := make(map[string]bool)
	for _, loc := range locations {
		if !loc.Here && loc.Address != "" {
			peers[loc.Address] = true
		}
	}

	var mu sync.Mutex
	var wg sync.WaitGroup
	for address := range peers {
		wg.Go(func() {
			result, queryErr := query(address)

			mu.Lock()
			defer mu.Unlock()
			err = cmp.Or(err, queryErr)
			if queryErr == nil {
				results = append(results, result)
			}
		})
	}
	wg.Wait()
	return results, err
}
