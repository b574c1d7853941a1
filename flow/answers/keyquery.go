package answers

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// keyQuery routes a request about one key to the member that has the key.
type keyQuery struct {
	*handler
	// body returns the response on that member, if the key has a state. Its error goes to writeError.
	body func(context.Context, answer) (body []byte, contentType string, err error)
	// writeAbsent, if not nil, replaces the response for a key that has no state.
	writeAbsent  func(http.ResponseWriter)
	isForEntries bool
}

func (h keyQuery) serve(w http.ResponseWriter, r *http.Request, key string) {
	ctx, cancel := context.WithTimeout(r.Context(), h.timeout)
	defer cancel()
	w.Header().Set(groupHeader, h.escapedGroup())
	a, err := h.flow.get(ctx, key)
	isForwarded, isSearch := r.Header.Get(forwardedHeader) != "", r.Header.Get(searchHeader) != ""
	switch {
	case isForwarded && errors.Is(err, flow.ErrElsewhere), isSearch && err == nil && !a.Exists:
		h.searchForPeer(ctx, w, r, key)
	case errors.Is(err, persistence.ErrPartitioner):
		h.search(ctx, w, r, key)
	case errors.Is(err, flow.ErrElsewhere):
		h.forward(ctx, w, r, key)
	case err != nil:
		writeError(w, classifyLocalError(ctx, err))
	default:
		h.writeAnswer(ctx, w, a)
	}
}

func (h keyQuery) writeAnswer(ctx context.Context, w http.ResponseWriter, a answer) {
	w.Header().Set(partitionHeader, strconv.Itoa(int(a.Partition)))
	w.Header().Set(offsetHeader, strconv.FormatInt(a.Offset, 10))
	if !a.Exists {
		h.answerAbsent(w, a.Key)
		return
	}
	body, contentType, err := h.body(ctx, a)
	if err != nil {
		writeError(w, err)
		return
	}
	w.Header().Set("Content-Type", contentType)
	w.Header().Set(lengthHeader, strconv.Itoa(len(body)))
	_, _ = w.Write(body)
}

func (h keyQuery) answerAbsent(w http.ResponseWriter, key string) {
	if h.writeAbsent != nil {
		h.writeAbsent(w)
	} else {
		writeNotFound(w, key)
	}
}

func writeNotFound(w http.ResponseWriter, key string) {
	http.Error(w, fmt.Sprintf("key %q has no state", key), http.StatusNotFound)
}

// forward handles a key that Flow.Get did not find on this member, by querying the owner of the
// partition that the partitioner chooses for it.
func (h keyQuery) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, key string) {
	switch loc, err := h.module.Locate(ctx, []byte(key)); {
	case errors.Is(err, persistence.ErrPartitioner):
		h.search(ctx, w, r, key)
	case err != nil:
		writeError(w, err)
	case loc.Here:
		if _, served := h.flow.statesAfter(ctx, "", "", 0); slices.Contains(served, loc.Partition) { // the key is not where the partitioner puts it
			h.search(ctx, w, r, key)
		} else {
			writeError(w, fmt.Errorf("partition %d is recovering or being reassigned", loc.Partition))
		}
	case loc.Address == "":
		writeError(w, fmt.Errorf("partition %d is unassigned, or its owner has no persistence.Address", loc.Partition))
	default:
		h.queryOwner(ctx, w, r, key, loc)
	}
}

// queryOwner forwards the request to a partition's owner and relays the response. If the response
// shows that the key may be in another partition, it searches all members instead.
func (h keyQuery) queryOwner(ctx context.Context, w http.ResponseWriter, r *http.Request, key string, loc persistence.Location) {
	switch resp, err := h.queryPeer(ctx, r, loc.Address, peerRequest{method: r.Method, uri: requestURI(r), requiredHeader: partitionHeader, isForEntries: h.isForEntries}); {
	case err != nil:
		writeError(w, err)
	case slices.Contains(resp.partitions(searchedHeader), loc.Partition):
		h.search(ctx, w, r, key)
	default:
		resp.relay(w)
	}
}

// searchForPeer answers another member's request for a key that Get did not find.
func (h keyQuery) searchForPeer(ctx context.Context, w http.ResponseWriter, r *http.Request, key string) {
	switch a, searched, err := h.flow.find(ctx, key); {
	case err != nil:
		writeError(w, classifyLocalError(ctx, err))
	case a.Exists && r.Header.Get(searchHeader) != "":
		h.writeAnswer(ctx, w, a)
	default:
		setPartitions(w.Header(), searchedHeader, searched)
		setPartitions(w.Header(), partitionsHeader, searched)
		writeError(w, fmt.Errorf("key %q was not found in the partitions that this member currently serves", key))
	}
}

// search queries all members for a key. It responds with 404 only if every partition was searched.
func (h keyQuery) search(ctx context.Context, w http.ResponseWriter, r *http.Request, key string) {
	local, searched, err := h.flow.find(ctx, key)
	if err != nil {
		writeError(w, classifyLocalError(ctx, err))
		return
	}
	if local.Exists {
		h.writeAnswer(ctx, w, local)
		return
	}

	locations, err := h.module.Locations(ctx)
	if err != nil {
		writeError(w, err)
		return
	}
	responses, err := queryAllPeers(locations, func(address string) (response, error) {
		return h.queryPeer(ctx, r, address, peerRequest{
			method:                r.Method,
			uri:                   requestURI(r),
			requiredHeader:        partitionHeader,
			isForEntries:          h.isForEntries,
			searchesAllPartitions: true,
		})
	})

	for _, resp := range responses {
		hasKeyButNotEntry := h.isForEntries && resp.status == http.StatusNotFound
		if resp.status == http.StatusOK || hasKeyButNotEntry {
			resp.relay(w)
			return
		}
		searched = append(searched, resp.partitions(searchedHeader)...)
	}

	unsearched := slices.IndexFunc(locations, func(loc persistence.Location) bool { return !slices.Contains(searched, loc.Partition) })
	switch {
	case err != nil:
		writeError(w, fmt.Errorf("searching for key %q: %w", key, err))
	case unsearched >= 0:
		writeError(w, fmt.Errorf("partition %d was not searched: it is being reassigned, or its owner has no persistence.Address",
			locations[unsearched].Partition))
	default:
		h.answerAbsent(w, key)
	}
}
