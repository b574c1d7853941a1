package engine

import (
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/wait"
)

// call is one invocation of user code for a key, including its retries.
type call struct {
	key       string
	entry     *entry
	change    *change          // the key's pending change, or nil
	task      *task            // the event; nil for a timer or tick
	timer     string           // stored name of the timer
	clock     int64            // the result of Key.Now for event time, in Unix milliseconds
	sourceSum int64            // for a timer, stateStore.sourceSum before the call
	secondary sourceOffsets    // the key's secondary source offsets before the call
	startedAt wait.AtomicTime  // start of the running attempt; zero between attempts
	rejected  *change          // an earlier change that was rejected during the call; rolled back afterwards
	cause     *deadLetterCause // why the step is dead-lettered; set in advance when a rejected step is replayed

	timerEditor *entries.Editor // not nil if the call has changed a timer.Overflow

	partPolicy partPolicy
	parts      []partResult // of the last attempt, if it has not failed

	scope          CallScope
	k              *Key       // passed to the last attempt
	attempt        *Attempt   // that of k, or of an earlier call in this memory; nil if there was none
	before         checkpoint // the key before the call, if it may have to be rolled back
	version        int        // codec version of the state before the call; 0 if it need not be preserved
	encoded        []byte     // the resulting state, if it was encoded during the call
	encodedVersion int        // codec version of encoded
	attempts       int
	err            error       // error of the last attempt
	fatalErr       error       // codec failure on the existing state; ends the flow
	detached       bool        // the call was stuck, and another goroutine now runs the worker
	returned       atomic.Bool // the detached call has returned
	slotReleased   bool        // the call no longer holds a slot
	parked         []task      // events of the key that arrived while the call was detached
}

// expireKey separates the last attempt's Key from the call, whose memory may then serve another attempt or key.
func (c *call) expireKey() {
	if c.k != nil {
		c.k.Attempt, c.k = nil, nil
	}
}

// release drops the references of a finished call to events and states.
func (c *call) release() {
	c.expireKey()
	*c = call{}
}

// first returns the first event that the committed offset must not pass during the call: its own, or
// an earlier one that will be replayed after it.
func (c *call) first() position {
	first := noPosition
	if c.task != nil {
		first = c.task.position
	}
	if c.rejected != nil {
		first.lower(c.rejected.firstReplayed())
	}
	return first
}

// size estimates the size of the key's snapshot after the call.
func (c *call) size(store *stateStore) int {
	size := len(c.key) + len(c.encoded)
	if len(c.entry.timers()) > 0 {
		size += c.entry.scheduled.HeaderSize(store.collectionsOf(c.entry))
	}
	return size
}

// entryChanges returns the editor of a successful call that has changed a collection, and otherwise nil.
func (c *call) entryChanges() *entries.Editor {
	if c.err != nil || !c.scope.changedEntries() {
		return nil
	}
	return c.scope.editor
}

// readOnly reports whether the call succeeded and Key.Unchanged applies to it. The fold of a waiting event always
// changes the snapshot, which lists that event.
func (c *call) readOnly() bool {
	return c.err == nil && c.k != nil && c.k.readOnly() && c.timer != timer.Waiting
}

// stateUnchanged reports whether the call was read-only, dead-lettered or skipped.
func (c *call) stateUnchanged() bool {
	return c.readOnly() || c.cause != nil || c.k != nil && !c.k.hasEffect()
}

// cloneRecord returns a deep copy of an event, which user code may modify.
func cloneRecord(event *kgo.Record) *kgo.Record {
	clone := *event
	clone.Key, clone.Value = slices.Clone(event.Key), slices.Clone(event.Value)
	clone.Headers = slices.Clone(event.Headers)
	for i := range clone.Headers {
		clone.Headers[i].Value = slices.Clone(clone.Headers[i].Value)
	}
	return &clone
}

func (c *call) describe() string {
	if c.task == nil {
		return fmt.Sprintf("timer %q of key %q", timer.UserName(c.timer), c.key)
	}
	return fmt.Sprintf("folding event %d, key %q", c.task.source.offset, c.key)
}

// activity describes running user code for the watchdog.
type activity struct {
	since       time.Time // zero if nothing is running
	description string
}

// older returns the activity that started first, ignoring one that is not running.
func older(a, b activity) activity {
	if !b.since.IsZero() && (a.since.IsZero() || b.since.Before(a.since)) {
		return b
	}
	return a
}
