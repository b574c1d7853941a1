package stall

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file has the reasons for which a flow or transform waits. The module reports them if the partition stalls.
//
// A function that decides to pause polling or to hold a call back returns one of them, or nil. Each such wait must
// end without another poll: by a commit of events that are dispatched already, or by the return of user code.

func backpressure(what string) *Wait { return &Wait{Reason: Backpressure, For: what} }

// Reasons to pause polling.
var (
	WaitMaxInFlight = backpressure("events to finish, because polling is paused at MaxInFlight")
	WaitEventBytes  = backpressure("events to finish, because polling is paused at the partition's limit on their size")
	WaitMemberLoad  = backpressure("events to finish, because polling is paused at the member's limit on their size; see MemoryBudget")
	WaitChangedKeys = backpressure("changed keys to commit, because polling is paused at the limit on their number")
	WaitLedger      = backpressure("events to commit, because polling is paused at the limit on the size of the ledger")
	WaitOutageScan  = backpressure("the timestamps of the backlog, which ArrivalTime reads first after an outage; " +
		"an open transaction in the input delays this read")
	WaitSourceOffsets = backpressure("the offset to pass the events of evicted keys, because polling is paused while their source offsets fill the cache")
)

// Reasons for which no call begins.
var (
	WaitOutputs      = backpressure("buffered outputs to commit, because processing is paused at the limit on their size")
	WaitOutputKeys   = backpressure("keys with outputs to commit, because a worker is paused at the limit on their number")
	WaitEarlierCalls = &Wait{Reason: Handler, For: "the earlier events and timers of other keys, so that outputs are written in time order"}
	WaitDeletedKeys  = &Wait{Reason: Handler, For: "a stuck call, because the keys that were deleted since it began have reached their limit"}
	WaitEvictedKeys  = backpressure("evicted keys to commit, because a worker is paused while they fill the cache")
	WaitIsolatedKey  = &Wait{Reason: Commit, For: "the previous step of a key to commit, because the brokers have rejected one of its records"}
	WaitStoredKey    = &Wait{Reason: Store, For: "the local store to return a key"}
	WaitStoredTimer  = &Wait{Reason: Store, For: "the local store to return the next timers"}
	WaitTick         = &Wait{Reason: Handler, For: "a tick to end and commit, because it pauses the workers"}
	WaitMissingRows  = &Wait{Reason: Handler, For: "rows to be read again from a table's topic"}
	WaitBackfill     = &Wait{Reason: Handler, For: "a page of a backfill to end and commit"}
	WaitDueTimers    = &Wait{Reason: Handler, For: "due timers, which fire before later events"}
)

// Reasons for which the driver commits no events.
var (
	WaitDispatch      = &Wait{Reason: Handler, For: "polled events to be dispatched, which calls Spec.Key and Spec.Timestamp"}
	WaitStepDispatch  = &Wait{Reason: Handler, For: "polled events to be dispatched, which calls Source.Codec and Source.Time"}
	WaitStoredGarbage = &Wait{Reason: Store, For: "the local store to return the entries of a dropped collection"}
	WaitDeadLettered  = &Wait{Reason: Handler, For: "DeadLettered to return"}
	WaitCleanup       = backpressure("dropped collections to be deleted, because other writes are paused at the limit on their number")
)

// WaitPace is the intended wait of a transaction in steady traffic. It allows the longest TransactionInterval, and as much for a ledger.
var WaitPace = &Wait{Reason: Commit, For: "the next transaction's turn; see TransactionInterval", Allowed: 2 * time.Second}

// CurrentWait holds what one goroutine is waiting for, or nil.
type CurrentWait = atomic.Pointer[Wait]

// Waits has the current waits of one partition. It is safe for concurrent use.
type Waits struct {
	NextCall CurrentWait // why the next call does not begin
	Polling  CurrentWait // why polling is paused
	Loop     CurrentWait // the work of the driver's loop that may block
	Order    CurrentWait // WaitEarlierCalls, if outputs wait for them
	Cleanup  CurrentWait // WaitCleanup, if it applies
	Persist  CurrentWait // the Persist interval, if it alone holds the offset back
	Pace     CurrentWait // WaitPace, if it applies

	TimersAdvancedAt wait.AtomicTime // when a run of due timers was last seen to near its end

	ForSlot atomic.Int32 // number of goroutines that wait for a slot; see package slots

	mu   sync.Mutex
	rare []*Wait // see Begin
}

// Begin adds a wait until end is called. It takes a lock, so it is not for waits that are common.
func (s *Waits) Begin(w *Wait) (end func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rare = append(s.rare, w)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		i := slices.Index(s.rare, w)
		s.rare = slices.Delete(s.rare, i, i+1)
	}
}

// BeginRetry is Begin for the pause before a retry. All retries of a call count as one call of user code, but
// the first backoff is always intended.
func (s *Waits) BeginRetry(err error, firstFailure time.Time, firstBackoff time.Duration) (end func()) {
	return s.Begin(&Wait{Reason: Handler, For: fmt.Sprintf("the retry of a failed call (%.200v)", err), Allowed: firstBackoff, Since: firstFailure})
}

// PersistWait returns the intended wait for the end of a Persist interval that begins now.
func PersistWait(interval time.Duration) *Wait {
	return &Wait{Reason: Commit, For: fmt.Sprintf("the Persist interval of %v", interval), Allowed: interval, Since: time.Now()}
}

// List returns the current waits except Persist and Pace. allowance is partitionapi.Partition.HandlerAllowance, and
// forSlot is the result of slots.Slots.Wait.
//
// A wait for user code whose start is known, such as a retry, may last for at least allowance. For due timers,
// the allowance begins again whenever they are seen to near their end.
func (s *Waits) List(allowance time.Duration, forSlot *Wait) (waits []Wait) {
	all := []*Wait{s.NextCall.Load(), s.Polling.Load(), s.Loop.Load(), s.Order.Load(), s.Cleanup.Load(), forSlot}
	s.mu.Lock()
	all = append(all, s.rare...)
	s.mu.Unlock()

	for _, w := range all {
		if w == nil {
			continue
		}
		current := *w
		switch {
		case w == WaitDueTimers:
			current.Allowed = allowance
			current.Since = s.TimersAdvancedAt.Load()
		case w.Reason == Handler && !w.Since.IsZero():
			current.Allowed = max(w.Allowed, allowance)
		}
		waits = mergeWait(waits, current)
	}
	return waits
}

// mergeWait adds w to waits. Of two waits for the same thing, it keeps the one that is allowed until later.
func mergeWait(waits []Wait, w Wait) []Wait {
	i := slices.IndexFunc(waits, func(other Wait) bool { return other.For == w.For })
	if i < 0 {
		return append(waits, w)
	}
	if w.Since.Add(w.Allowed).After(waits[i].Since.Add(waits[i].Allowed)) {
		waits[i] = w
	}
	return waits
}
