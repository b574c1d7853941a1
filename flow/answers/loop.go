package answers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"net/http"
	"slices"
	"strconv"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

// This file serves the states of a loop. A loop stores a state in the partition of the record that wrote it, whatever the state's
// key. So a key such as "seen/17" may be in any partition, and "total" may be in all of them. A lookup first asks the partition
// that has the records of the key. Unless the state there shows that those records have written it, the lookup covers all partitions.

// recordKeyHeader marks the response with the state of a record key.
const recordKeyHeader = "Persistence-Record-Key"

// errNothingToServe is for a Handler without any of its required fields.
var errNothingToServe = &statusError{status: http.StatusInternalServerError,
	error: errors.New("the Handler has nothing to serve; set State or Module for a loop, Flow and Module for a flow, or Table for a job")}

// allPartitions stands for a request without ?partition=.
const allPartitions = -1

// loopSearch is one request for a key of a loop, and what is known about the key so far.
type loopSearch struct {
	*handler
	key      string
	only     int32                               // the partition to search, or allPartitions
	searched []int32                             // the partitions that have answered, with or without a state
	found    map[int32]func(http.ResponseWriter) // writes the response with a partition's state
}

func (h *handler) serveLoopState(w http.ResponseWriter, r *http.Request, key string) {
	if h.module == nil {
		writeError(w, errNothingToServe)
		return
	}
	only, err := h.requestedPartition(r)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), h.timeout)
	defer cancel()
	w.Header().Set(groupHeader, h.escapedGroup())

	s := &loopSearch{handler: h, key: key, only: only, found: make(map[int32]func(http.ResponseWriter))}
	isForwarded := r.Header.Get(forwardedHeader) != ""
	if only == allPartitions && s.answerRecordKey(ctx, w, r, isForwarded) {
		return
	}

	err = s.searchHere(ctx)
	switch {
	case err != nil: // the response will carry no state, so it must not name any partition as searched
	case isForwarded:
		setPartitions(w.Header(), searchedHeader, s.searched)
	default:
		err = s.searchPeers(ctx, r)
	}

	holders := slices.Sorted(maps.Keys(s.found))
	switch {
	case len(holders) > 1: // this is certain, even if some partitions have not answered
		http.Error(w, fmt.Sprintf("key %q has a state in several partitions, including %d and %d; choose one with ?partition=, "+
			"or list all of them with the route for pages", key, holders[0], holders[1]), http.StatusConflict)
	case err != nil:
		writeError(w, err)
	case len(holders) == 1:
		s.found[holders[0]](w)
	case isForwarded: // as in a flow, only the member that combines the answers can say that a key is absent
		writeError(w, fmt.Errorf("key %q was not found in the partitions that this member currently serves", key))
	default:
		writeNotFound(w, key)
	}
}

func (h *handler) requestedPartition(r *http.Request) (int32, error) {
	text := r.URL.Query().Get("partition")
	if text == "" {
		return allPartitions, nil
	}

	id, err := strconv.ParseUint(text, 10, 31)
	count := sealed.Open(h.module).Placement().Partitions() // 0 until the module runs, which results in status 503
	isTooHigh := count > 0 && int(id) >= count
	if err != nil || isTooHigh {
		return 0, fmt.Errorf("partition=%.64q: must be the number of a partition of the input", text)
	}
	return int32(id), nil
}

func (s *loopSearch) excludes(partition int32) bool {
	return s.only != allPartitions && partition != s.only
}

// answerRecordKey responds if the key's expected partition has the state of a record key. Such a lookup then depends on no other
// partition. After any other result it leaves the response to the search, which also reports the errors.
func (s *loopSearch) answerRecordKey(ctx context.Context, w http.ResponseWriter, r *http.Request, isForwarded bool) (hasAnswered bool) {
	if p, err := s.module.Partition(sealed.Open(s.module).Placement().PartitionOf([]byte(s.key))); err == nil {
		state, isOwnState, _ := sealed.Open(p).GetOwnState(ctx, []byte(s.key))
		if isOwnState {
			w.Header().Set(recordKeyHeader, "true")
			keyQuery{handler: s.handler, body: s.loopStateBody}.writeAnswer(ctx, w, loopAnswer(p.ID(), state))
		}
		return isOwnState
	}
	if isForwarded {
		return false
	}

	owner, err := s.module.Locate(ctx, []byte(s.key))
	if err != nil || owner.Here || owner.Address == "" {
		return false
	}
	resp, err := s.queryPeer(ctx, r, owner.Address, s.peerRequest(r))
	if err != nil || resp.header.Get(recordKeyHeader) == "" {
		return false
	}
	resp.relay(w)
	return true
}

func (s *loopSearch) peerRequest(r *http.Request) peerRequest {
	return peerRequest{method: r.Method, uri: requestURI(r), requiredHeader: partitionHeader, searchesAllPartitions: true}
}

func (s *loopSearch) searchHere(ctx context.Context) error {
	for _, p := range s.ownedPartitions() {
		if s.excludes(p.ID()) {
			continue
		}
		state, found, err := p.Get(ctx, []byte(s.key))
		if err != nil {
			return classifyLocalError(ctx, loopError(err))
		}

		s.searched = append(s.searched, p.ID())
		if found {
			s.found[p.ID()] = func(w http.ResponseWriter) {
				keyQuery{handler: s.handler, body: s.loopStateBody}.writeAnswer(ctx, w, loopAnswer(p.ID(), state))
			}
		}
	}
	return nil
}

// searchPeers asks the other members. It fails unless every requested partition has then been searched.
func (s *loopSearch) searchPeers(ctx context.Context, r *http.Request) error {
	locations, err := s.locations(ctx)
	if err != nil {
		return err
	}
	isSettled := func(loc persistence.Location) bool {
		return s.excludes(loc.Partition) || slices.Contains(s.searched, loc.Partition)
	}

	responses, err := queryAllPeers(slices.DeleteFunc(slices.Clone(locations), isSettled), func(address string) (response, error) {
		return s.queryPeer(ctx, r, address, s.peerRequest(r))
	})

	isInFlow := false
	for _, resp := range responses {
		s.searched = append(s.searched, resp.partitions(searchedHeader)...)
		if resp.status != http.StatusOK {
			continue
		}

		// While the service changes between a loop and a flow, the member may run the flow, which has one state per key.
		isInFlow = isInFlow || resp.header.Get(searchedHeader) == ""
		if holder := resp.partitions(partitionHeader); len(holder) == 1 && !s.excludes(holder[0]) {
			s.found[holder[0]] = resp.relay
		}
	}

	unsearched := slices.DeleteFunc(locations, isSettled)
	if err == nil && len(unsearched) > 0 && !isInFlow {
		err = fmt.Errorf("partition %d was not searched: it is recovering or being reassigned, or its owner has no persistence.Address",
			unsearched[0].Partition)
	}
	return err
}

func (h *handler) ownedPartitions() (owned []*persistence.Partition) {
	for id := range int32(sealed.Open(h.module).Placement().Partitions()) {
		if p, err := h.module.Partition(id); err == nil {
			owned = append(owned, p)
		}
	}
	return owned
}

// loopError prepares an error of a partition's read for classifyLocalError.
func loopError(err error) error {
	if errors.Is(err, persistence.ErrNotOwned) {
		return fmt.Errorf("%w: %w", flow.ErrElsewhere, err)
	}
	return fmt.Errorf("reading the states of a loop, because Handler.Flow is not set: %w", err)
}

// loopAnswer returns an answer whose State is the stored bytes.
func loopAnswer(partition int32, s persistence.Snapshot) answer {
	return answer{Key: string(s.Key), State: s.Value, Exists: true, Partition: partition, Offset: max(s.SourceOffset+1, 0)}
}

// decodeState replaces the stored bytes in an answer with a value of the Handler's state type.
func (h *handler) decodeState(a answer) (_ answer, err error) {
	a.State, err = h.loop.decode(a.State.([]byte))
	if err != nil {
		err = &statusError{status: http.StatusInternalServerError, error: fmt.Errorf("the state of key %q is not JSON of the Handler's type: %w; "+
			"for other states, use a Handler[[]byte]", a.Key, err)}
	}
	return a, err
}

// unmarshalState sets the state that target points to.
func unmarshalState(data []byte, target any) error {
	if raw, ok := target.(*[]byte); ok {
		*raw = data
		return nil
	}
	return json.Unmarshal(data, target)
}

func (h *handler) loopStateBody(ctx context.Context, a answer) (body []byte, contentType string, err error) {
	a, err = h.decodeState(a)
	if err != nil {
		return nil, "", err
	}
	if raw, ok := a.State.([]byte); ok && !h.hasEncode {
		return raw, "application/octet-stream", nil
	}
	return h.stateBody(ctx, a)
}

// maxStatesPerRead bounds the memory for a page of large states.
const maxStatesPerRead = 64

// partitionCursor reads a partition's states in key order.
type partitionCursor struct {
	partition *persistence.Partition
	after     []byte                 // the last key that was read
	unlisted  []persistence.Snapshot // read, but not yielded yet
	isAtEnd   bool                   // the partition has no more states than those
}

// fill reads up to n more states if the cursor has none left.
func (c *partitionCursor) fill(ctx context.Context, prefix string, n int) (err error) {
	if len(c.unlisted) > 0 || c.isAtEnd {
		return nil
	}

	c.unlisted, err = c.partition.Page(ctx, []byte(prefix), c.after, n)
	c.isAtEnd = len(c.unlisted) < n
	if !c.isAtEnd {
		c.after = c.unlisted[n-1].Key
	}
	return err
}

// loopStatesAfter is like flowQueries.statesAfter, but yields states until the caller stops, which is expected after about n.
// The states of one key are in the order of their partitions.
func (h *handler) loopStatesAfter(ctx context.Context, prefix, key string, n int) (_ iter.Seq2[answer, error], partitions []int32) {
	var cursors []*partitionCursor
	for _, p := range h.ownedPartitions() {
		cursors = append(cursors, &partitionCursor{partition: p, after: []byte(key)})
		partitions = append(partitions, p.ID())
	}

	return func(yield func(answer, error) bool) {
		for {
			var lowest *partitionCursor
			for _, c := range cursors {
				if err := c.fill(ctx, prefix, min(n/len(cursors)+2, maxStatesPerRead)); err != nil {
					yield(answer{}, loopError(err))
					return
				}
				if len(c.unlisted) > 0 && (lowest == nil || string(c.unlisted[0].Key) < string(lowest.unlisted[0].Key)) {
					lowest = c
				}
			}

			if lowest == nil || !yield(h.decodeState(loopAnswer(lowest.partition.ID(), lowest.unlisted[0]))) {
				return
			}
			lowest.unlisted = lowest.unlisted[1:]
		}
	}, partitions
}
