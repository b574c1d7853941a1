package watchdog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file reports what holds up a whole member, and possibly the watchdog with it. So nothing here takes a lock.

// ErrDeadlock is the result of Deadlock.
var ErrDeadlock = errors.New("persistence: the member is stalled: one of its locks has not been released within ProgressTimeout; " +
	"take a goroutine dump (SIGQUIT or net/http/pprof) for a bug report, and restart the member")

// Deadlock returns ErrDeadlock while Run has been waiting for a lock for ProgressTimeout.
func (w *Watchdog) Deadlock() error {
	if w.isDeadlocked.Load() {
		return ErrDeadlock
	}
	return nil
}

// BlockedCallback returns an error if the application's code is holding up the whole member, which may have no partition
// that could report it.
func (w *Watchdog) BlockedCallback() error {
	const format = "persistence: the member is stalled: %s has not returned for %v; take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked"

	// A revocation may take RevokeTimeout to flush, so a rebalance callback gets that long if it exceeds the handler's allowance.
	if d := w.Rebalancing.Elapsed(); d-w.HandlerAllowance() > w.ProgressTimeout && d-w.RevokeTimeout > w.ProgressTimeout {
		return fmt.Errorf(format, "a rebalance callback or Trace.GivenUp", d.Round(time.Second))
	}
	if d := w.reporting.Elapsed(); d-w.HandlerAllowance() > w.ProgressTimeout {
		return fmt.Errorf(format, "Trace.HandlerStuck or the logger", d.Round(time.Second))
	}
	return nil
}

// ReportBlocking detects a deadlock, and logs it and blocked callbacks, until ctx is canceled.
func (w *Watchdog) ReportBlocking(ctx context.Context) {
	interval := w.ProgressTimeout / checksPerTimeout
	var blockedChecks int
	var blockedCallback error

	wait.Every(ctx, interval, func() {
		// Counting the checks keeps a pause of the whole process from looking like a deadlock.
		if w.locking.Elapsed() >= interval {
			blockedChecks++
		} else {
			blockedChecks = 0
		}
		w.isDeadlocked.Store(blockedChecks >= checksPerTimeout)
		if blockedChecks == checksPerTimeout {
			w.Logger.Error("the member is deadlocked", "error", ErrDeadlock)
		}

		wasBlocked := blockedCallback != nil
		blockedCallback = w.BlockedCallback()
		if blockedCallback != nil && !wasBlocked {
			w.Logger.Error("a callback is blocking the member", "error", blockedCallback)
		}
	})
}
