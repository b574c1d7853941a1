package views

import (
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file calls Config.Changed, in order per key and without holding the lock.

// rowChange holds the arguments for one call of Config.Changed.
type rowChange struct {
	key    string
	state  codecs.Pointer
	exists bool
}

// queueChange queues a change for Config.Changed; the caller holds mu. If another partition's
// goroutine is already reporting the key, that goroutine reports this change too, which keeps the
// key's changes in order.
func (v *Memory) queueChange(key string, state codecs.Pointer, exists bool) {
	if v.cfg.Changed == nil || !wait.IsClosed(v.loaded) { // see endFirstLoad
		return
	}

	c := rowChange{key, state, exists}
	if waiting, busy := v.notifying[key]; busy {
		v.notifying[key] = append(waiting, c)
	} else {
		v.notifying[key], v.pendingChanges = nil, append(v.pendingChanges, c)
	}
}

// notify calls Config.Changed for a change and for any further changes of that key that are queued
// meanwhile. The caller must not hold mu, because Changed may call Get. Calls stop once the view has
// failed, because a panic may have left one of the user's mutexes locked.
func (v *Memory) notify(c rowChange) {
	for more := true; more && v.failureCtx.Err() == nil; c, more = v.nextChange(c.key) {
		if err := v.guard("Changed", c.key, func() error { v.cfg.Changed(c.key, c.state, c.exists); return nil }); err != nil {
			v.fail("Changed", c.key, err)
		}
	}
}

// nextChange dequeues a change of key that arrived while Config.Changed was running for it. If there
// is none, it marks the key as idle.
func (v *Memory) nextChange(key string) (c rowChange, more bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	waiting := v.notifying[key]
	if len(waiting) == 0 {
		delete(v.notifying, key)
		return c, false
	}
	v.notifying[key] = waiting[1:]
	return waiting[0], true
}
