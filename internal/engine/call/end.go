package call

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
)

// This file has the rules that apply once event time has reached format.EndOfTime.

// ErrAfterEnd fails an event that would otherwise be late, like every later one.
var ErrAfterEnd = fmt.Errorf("%w: %w", ErrTimestamp,
	errors.New("the time of its input has ended with a bounded run; to process more events, rebuild this step (see docs/flows/chains.md#bounded-runs)"))

// maxTimerChain is how often the timers of one key may set another timer after the newest event, once time has ended.
const maxTimerChain = 1000

// EndOfTime says whether a partition's clock has ended, and stops the timers that would then fire for ever. It is safe
// for concurrent use.
type EndOfTime struct {
	Reached atomic.Bool
	Newest  atomic.Int64 // the highest event time that is known

	mu        sync.Mutex
	chains    map[string]int // by key; see maxTimerChain
	followUps map[string]int // by key, the rest of the allowance of maxFollowUps
}

// checkTimerChain fails a successful timer call that continues an endless chain of timers. A call that removes an entry
// from a collection cannot be repeated for ever and does not count. Neither does one that sets Attempt.TimersEnd.
func (end *EndOfTime) checkTimerChain(k *Key) error {
	if !end.Reached.Load() || k.now <= end.Newest.Load() {
		return nil // up to the newest event, the timers would also have fired without the end
	}

	// Every call uses up the allowance, also one that sets no timer.
	allowed := end.spendFollowUp(k)
	continuesChain := !k.deleted && !k.TimersEnd && k.setsReachableTimer() && !k.scope.removedEntries()
	if allowed || !continuesChain {
		return nil
	}

	end.mu.Lock()
	defer end.mu.Unlock()

	if end.chains == nil {
		end.chains = make(map[string]int)
	}
	end.chains[k.key]++
	if end.chains[k.key] <= maxTimerChain {
		return nil
	}
	return fmt.Errorf("the input has ended, but the key's timers keep setting new ones, "+
		"%d times after the newest event and now at %s; keep the time of the key's last event in its state, "+
		"and stop setting the timer some time after that event", maxTimerChain, time.UnixMilli(k.now).UTC().Format(time.RFC3339))
}

// removedEntries reports whether the attempt has lowered the number of entries in the key's collections.
func (s *Scope) removedEntries() bool { return s.editor != nil && s.editor.Added < 0 }

// maxFollowUps is how many further timers each of a key's many timers may set after the newest event, on average,
// before maxTimerChain applies.
const maxFollowUps = 100

// spendFollowUp counts a timer call against the allowance of a key whose timers overflow, and reports whether any was left.
// The allowance is fixed at the key's first such call, so timers that multiply still fail.
func (end *EndOfTime) spendFollowUp(k *Key) bool {
	if !timer.Overflows(k.scope.collections) {
		return false
	}

	end.mu.Lock()
	defer end.mu.Unlock()

	left, known := end.followUps[k.key]
	if !known {
		editor := entries.Edit(k.key, k.scope.collections, nil)
		left = maxFollowUps * timer.OverflowOf(editor, false).Len()
	}

	if end.followUps == nil {
		end.followUps = make(map[string]int)
	}
	end.followUps[k.key] = max(left-1, 0)
	return left > 0
}
