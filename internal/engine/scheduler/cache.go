package scheduler

import (
	"context"
	"iter"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
)

// Cache is the only place where the scheduler meets a local store. It decides which keys are in the keystate.Store, and asks
// Scheduler.Pins before it evicts one.
type Cache interface {
	// LoadKey plans to read the key of an event, and perhaps those of upcoming ones.
	LoadKey(t *call.Task, upcoming iter.Seq[*call.Task]) Load
	// LoadTimers plans to read the keys that may have a timer which is due at now. It returns nil if it has found that the
	// first of them is in memory.
	LoadTimers(now int64) Load
	// Full reports whether no more keys may be changed before a commit.
	Full() bool
	// Use precedes each call. event is the position of its event, or -1.
	Use(e *keystate.Entry, event int64)
	// Advanced says that a key's source offsets have moved.
	Advanced(e *keystate.Entry)
	// NeedsSize reports whether a key's next call should encode the state, which is the only way to learn its size. calls is
	// the number of calls in the key's change including that one, and due says that the change is about to be written.
	NeedsSize(e *keystate.Entry, calls int, due bool) bool
	// Changed follows a call that has added to a key's change. encoded has no data unless the state's encoding is known.
	Changed(e *keystate.Entry, encoded keystate.Encoded)
	// BeginWrite says that a key's change was collected. Its snapshot is optional if the change is read-only.
	BeginWrite(e *keystate.Entry, optional bool)
	// Measured gives the size of the state in a collected change. The key may be busy.
	Measured(e *keystate.Entry, stateBytes int)
	// EndWrite says that a collected change was committed or rejected. written has the entries to free, or is nil.
	EndWrite(e *keystate.Entry, committed bool, written *entries.Write)
	// Committed says that all positions below before are committed.
	Committed(before int64, lastCommittedOffsets []int64)
}

// Load is a read from the local store. Only one is in progress at a time.
type Load interface {
	// Wait returns the reason to report while calls wait for the read.
	Wait() *stall.Wait
	// Read blocks, and may run concurrently with the scheduler's methods.
	Read(ctx context.Context)
	// Install adds what was read to the keystate.Store, or returns the error of the read.
	Install() error
}

// allInMemory is the Cache of a flow without a local store.
type allInMemory struct{}

func (allInMemory) LoadKey(*call.Task, iter.Seq[*call.Task]) Load  { return nil }
func (allInMemory) LoadTimers(int64) Load                          { return nil }
func (allInMemory) Full() bool                                     { return false }
func (allInMemory) Use(*keystate.Entry, int64)                     {}
func (allInMemory) Advanced(*keystate.Entry)                       {}
func (allInMemory) NeedsSize(*keystate.Entry, int, bool) bool      { return false }
func (allInMemory) Changed(*keystate.Entry, keystate.Encoded)      {}
func (allInMemory) BeginWrite(*keystate.Entry, bool)               {}
func (allInMemory) Measured(*keystate.Entry, int)                  {}
func (allInMemory) EndWrite(*keystate.Entry, bool, *entries.Write) {}
func (allInMemory) Committed(int64, []int64)                       {}

// loader reads the keys that calls need from the local store, one load at a time. Its methods need the scheduler's lock, which is
// released for Load.Read.
type loader struct {
	cache Cache
	store *keystate.Store
	wait  *stall.Wait // not nil from begin until end
}

func (l *loader) isLoading() bool { return l.wait != nil }

// isMissing reports whether a call needs a load first.
func (l *loader) isMissing(next *choice) bool {
	if next.entry != nil || !l.store.HasLocalStore { // without a local store, a key that is not in memory does not exist
		return false
	}
	return next.kind == storedTimerCall || len(next.event.Key) > 0 // an event without a key has no state to load
}

// begin plans the read that the chosen call needs, which may include the keys of later events in the inbox. It returns nil if
// the cache finds that there is nothing to read.
func (l *loader) begin(next *choice, in *inbox) (load Load) {
	if next.kind == storedTimerCall {
		load = l.cache.LoadTimers(next.now)
	} else {
		load = l.cache.LoadKey(next.event, in.upcoming)
	}
	if load != nil {
		l.wait = load.Wait()
	}
	return load
}

// end installs a load that has been read, or returns its error.
func (l *loader) end(load Load) error {
	l.wait = nil
	return load.Install()
}
