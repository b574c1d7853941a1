package core

import (
	"context"
	"iter"

	"github.com/kafkafence/persistence/flow/internal/call"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/keystate"
	"github.com/kafkafence/persistence/internal/stall"
)

// Cache is the only place where the core meets a local store. It decides which keys are in the keystate.Store, and asks
// Core.Pins before it evicts one.
type Cache interface {
	// LoadKey plans to read the key of an event, and perhaps those of upcoming ones.
	LoadKey(t *call.Task, upcoming iter.Seq[*call.Task]) Load
	// LoadTimers plans to read the keys that may have a timer which is due at now. It returns nil if it has found that the
	// first of them is in memory.
	LoadTimers(now int64) Load
	// Full reports whether no more keys may be changed before a commit.
	Full() bool
	// Use precedes each step. event is the position of its event, or -1.
	Use(e *keystate.Entry, event int64)
	// Advanced says that a key's source offsets have moved.
	Advanced(e *keystate.Entry)
	// Changed follows a step that has added to a key's change, which has the given number of steps and may be due. If the
	// state is not encoded, the cache may encode it.
	Changed(e *keystate.Entry, encoded *keystate.Encoded, steps int, due bool)
	// BeginWrite says that a key's change was collected. Its snapshot is optional if the change is read-only.
	BeginWrite(e *keystate.Entry, stateBytes int, optional bool)
	// EndWrite says that such a change was committed, with entries that may be nil, or rejected.
	EndWrite(e *keystate.Entry, committed bool, written *entries.Write)
	// Committed says that all positions below before are committed. done has the last committed offset of each input.
	Committed(before int64, done []int64)
}

// Load is a read from the local store. Only one is in progress at a time.
type Load interface {
	// Wait describes it.
	Wait() *stall.Wait
	// Read blocks, and may run concurrently with the core's methods.
	Read(ctx context.Context)
	// Install adds what was read to the keystate.Store, or returns the error of the read.
	Install() error
}

// allInMemory is the Cache of a flow without a local store.
type allInMemory struct{}

func (allInMemory) LoadKey(*call.Task, iter.Seq[*call.Task]) Load         { return nil }
func (allInMemory) LoadTimers(int64) Load                                 { return nil }
func (allInMemory) Full() bool                                            { return false }
func (allInMemory) Use(*keystate.Entry, int64)                            {}
func (allInMemory) Advanced(*keystate.Entry)                              {}
func (allInMemory) Changed(*keystate.Entry, *keystate.Encoded, int, bool) {}
func (allInMemory) BeginWrite(*keystate.Entry, int, bool)                 {}
func (allInMemory) EndWrite(*keystate.Entry, bool, *entries.Write)        {}
func (allInMemory) Committed(int64, []int64)                              {}

// isMissing reports whether a step needs a load first.
func (c *Core) isMissing(next *choice) bool {
	return next.entry == nil && c.Store.Partial && (next.kind == storedTimerStep || len(next.event.Key) > 0)
}

func (c *Core) beginLoad(next *choice) (l Load) {
	if next.kind == storedTimerStep {
		l = c.Cache.LoadTimers(next.now)
	} else {
		l = c.Cache.LoadKey(next.event, c.inbox.upcoming)
	}
	if l != nil {
		c.loading = l.Wait()
	}
	return l
}

// Loaded ends a load that has been read. An error ends the flow.
func (c *Core) Loaded(l Load) error {
	c.loading = nil
	err := l.Install()
	if err != nil {
		c.Fail(err)
	}
	return err
}

// Pins reports whether a key must stay in memory. If the reason is a pending change, it makes that due and sets flushing. It
// does not for a busy key, because a stuck call must not block other keys.
func (c *Core) Pins(key string, e *keystate.Entry) (pinned, flushing bool) {
	if c.running.busy(e) {
		return true, false
	}
	if ch := c.buffer.get(e); ch != nil {
		c.buffer.requestFlush(ch)
		return true, true
	}
	return c.rejections.concerns(key) || c.overdue.has(e), false
}

// ChangedKeys iterates over the keys with a pending change.
func (c *Core) ChangedKeys(yield func(string) bool) {
	for ch := range c.buffer.all {
		if !yield(ch.key) {
			return
		}
	}
}
