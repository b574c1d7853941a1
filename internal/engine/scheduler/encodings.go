package scheduler

import (
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
)

// The scheduler never calls a codec, because its caller holds a lock that all keys need. It hands out a call.Encoding instead, with
// a transaction or the result of a query.

// encodings hands out the encodings of a scheduler's keys. Its methods need the scheduler's lock, and an encoding runs without it.
type encodings struct {
	spec  *call.Spec
	store *keystate.Store

	// pending holds the encodings that read memory which their key's next call may modify. That call runs the encoding first, so
	// a slow codec delays the calls of no other key.
	pending map[*keystate.Entry]pendingEncoding
}

type pendingEncoding struct {
	encoding *call.Encoding
	readers  int // the transactions and queries that have not released it
}

func newEncodings(spec *call.Spec, store *keystate.Store) encodings {
	return encodings{spec: spec, store: store, pending: make(map[*keystate.Entry]pendingEncoding)}
}

// forQuery returns the encoding of a free key's decoded state. Concurrent queries share one, so that a codec never gets one state
// in two goroutines.
func (es *encodings) forQuery(key string, e *keystate.Entry) *call.Encoding {
	encoding := es.pending[e].encoding
	if encoding == nil {
		encoding = es.ofState(key, e)
	}
	es.retain(e, encoding)
	return encoding
}

// forWrite returns what the codecs must do for a change that is being collected, or nil if it is fully encoded.
// If that work reads memory which the key's next call may modify, it is also registered in es.pending, so that
// the call runs the encoding first.
func (es *encodings) forWrite(ch *change, changedEntries *entries.Write) *call.Encoding {
	e := ch.entry
	needsState := e.State != nil && ch.encoded.Data == nil
	needsEntries := changedEntries.NeedsEncoding()
	if !needsState && !needsEntries {
		return nil
	}

	encoding := es.ofState(ch.key, e)
	encoding.Entries = changedEntries
	sharesMemory := needsEntries
	switch {
	case !needsState:
		encoding.State = nil
	case es.store.Codec.ShallowCopySafe: // with a copy, the key's next call need not wait for the state's encoding
		encoding.State = es.spec.Codec.Clone(e.State)
	default:
		sharesMemory = true
	}

	if sharesMemory {
		es.retain(e, encoding)
	}
	return encoding
}

func (es *encodings) ofState(key string, e *keystate.Entry) *call.Encoding {
	return &call.Encoding{Codec: &es.store.Codec, Key: key, State: e.State, NewerVersion: es.store.NewerVersion(e)}
}

// retain adds a reader of a key's encoding.
func (es *encodings) retain(e *keystate.Entry, encoding *call.Encoding) {
	es.pending[e] = pendingEncoding{encoding, es.pending[e].readers + 1}
}

// release records that a transaction or query no longer needs a key's encoding. After the last reader, the
// key's next call need not run the encoding. release does nothing if a call has already taken the encoding.
func (es *encodings) release(e *keystate.Entry, encoding *call.Encoding) {
	pending := es.pending[e]
	if pending.encoding != encoding {
		return
	}

	if pending.readers > 1 {
		es.pending[e] = pendingEncoding{encoding, pending.readers - 1}
	} else {
		delete(es.pending, e)
	}
}

// take removes and returns the encoding that a key's call must run first, or nil.
func (es *encodings) take(e *keystate.Entry) *call.Encoding {
	if len(es.pending) == 0 {
		return nil
	}
	pending, ok := es.pending[e]
	if ok {
		delete(es.pending, e)
	}
	return pending.encoding
}

// Encodings returns what the codecs must do before the transaction can be sent. If there is anything, the caller runs it and
// then calls Scheduler.Encoded.
func (t *Transaction) Encodings() (all []*call.Encoding) {
	for i := range t.writes {
		if encoding := t.writes[i].encoding; encoding != nil {
			all = append(all, encoding)
		}
	}
	return all
}
