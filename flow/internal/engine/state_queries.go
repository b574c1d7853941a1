package engine

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/internal/usercode"
)

// ErrElsewhere is flow.ErrElsewhere.
var ErrElsewhere = errors.New("the key's partition is not served by this member")

// queryErrorOf converts an error of a lease, which means that the ownership is ending, for the caller of a
// query. It returns nil for nil.
func queryErrorOf(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("flow: %w: %w", ErrElsewhere, err)
}

// queryQueue holds the queries that wait until the committed state of their key is known. It is guarded
// by worker.mu.
//
// A query is answered at once if no transaction is in flight and its key has neither a running call nor
// an uncommitted change. Otherwise it is answered from the key's snapshot in the next transaction that
// commits. If that has none, the key is checked again before the following transaction begins.
type queryQueue struct {
	waiting         []query
	commitInFlight  bool  // changes were collected and may not be committed yet
	tickRunning     bool  // a tick is accessing the keys without the lock
	closed          bool  // the ownership has ended or failed
	committedOffset int64 // all events of the primary input below this offset are committed
}

// blocked reports whether the states in memory may differ from the committed ones even for keys without
// a pending change.
func (qq *queryQueue) blocked() bool { return qq.commitInFlight || qq.tickRunning }

// submit queues a query unless answer can answer it now. A closed queue closes the result channel.
func (qq *queryQueue) submit(q query, answer func(query) bool) {
	if qq.closed {
		close(q.result)
	} else if !answer(q) {
		qq.waiting = append(qq.waiting, q)
	}
}

// cancel removes the query with the given result channel.
func (qq *queryQueue) cancel(result chan<- queryResult) {
	qq.waiting = slices.DeleteFunc(qq.waiting, func(q query) bool { return q.result == result })
}

// endCommit records that no transaction is in flight and that all events below offset are committed.
func (qq *queryQueue) endCommit(offset int64) {
	qq.commitInFlight = false
	qq.committedOffset = max(qq.committedOffset, offset)
}

// retry calls answer for each waiting query, and keeps those for which it returns false. It runs
// after every step, so it skips the scan while a transaction is in flight and no query can be
// answered.
func (qq *queryQueue) retry(answer func(query) bool) {
	if qq.commitInFlight && !qq.closed {
		return
	}
	remaining := qq.waiting[:0]
	for _, q := range qq.waiting {
		if !answer(q) {
			remaining = append(remaining, q)
		}
	}
	clear(qq.waiting[len(remaining):])
	qq.waiting = remaining
}

// close ends all waiting and future queries without a result.
func (qq *queryQueue) close() {
	qq.closed = true
	qq.retry(func(q query) bool { close(q.result); return true })
}

// query is a request for a key's committed state. Its channel has capacity one, and is closed if the
// ownership ends first.
type query struct {
	key    string
	result chan<- queryResult
}

// queryResult is a committed state, either decoded (copied) or encoded. Several results may share it, so it is never
// modified. It contains all of the key's events below offset.
type queryResult struct {
	stored      bool // the key is not cached, so the receiver must read it from the local store
	exists      bool
	copied      codecs.Pointer
	encoded     *encodedState
	collections *entries.Set // valid only without a local store
	offset      int64
	err         error
}

// size returns the length of the encoded state, or 0 if it is not encoded.
func (r queryResult) size() int {
	if r.encoded == nil {
		return 0
	}
	return len(r.encoded.data)
}

// state returns the state, which must exist, decoding it if necessary.
func (r queryResult) state(codec codecs.Untyped) (state codecs.Pointer, err error) {
	if r.copied != nil {
		return r.copied, nil
	}
	err = usercode.Guard(func() (err error) {
		state, err = codec.Decode(r.encoded.data, r.encoded.version)
		return err
	})
	return state, err
}

// committedStates holds the committed state of a worker's keys whose entries may differ from it. It is guarded by
// worker.mu, and is used only without a local store.
//
// Invariant: once keys is not nil, it has every key that is in a call, or has a change that is not committed.
type committedStates struct {
	keys map[string]committedState
}

type committedState struct {
	known   bool // false if the key was changed before tracking began, or its state could not be encoded
	changed bool // a change of the key is not committed yet
	source  int64
	state   codecs.Pointer // see checkpoint
	encoded *encodedState  // never modified
}
