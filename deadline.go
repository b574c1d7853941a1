package persistence

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// This file contains the recovery's deadline, which turns an endless wait into an error that names the cause.
//
// A recovery must reach the high watermark (see recovery.go), but a read_committed fetch stops at the first
// open transaction, and a hanging transaction never ends. A limit on the total time would also fail a large
// recovery that is healthy, so RecoveryStallTimeout limits only the time without progress:
//
//  1. A stall clock starts with the lookup of the high watermark, and starts again with the read.
//  2. If a transaction is open below the high watermark, warnIfBlocked logs it immediately.
//  3. The clock restarts whenever the position advances. Time in the caller's callback does not count.
//  4. A fetch that fails or does not advance is retried. Every fetch ends by the deadline, so an unresponsive
//     broker cannot postpone the error.
//  5. At the deadline, the reader asks the brokers about the partition, and newStalledError turns their
//     responses into a RecoveryStalledError with the cause and the remedy. A read that finds the log truncated
//     fails with the same error immediately.
//  6. If isStalledByOutage blames the cluster, the ownership ends with that error, and the next ownership
//     recovers again.
//
// withStallDeadline sets this up for every reader of snapshots. The clock is in
// internal/state/snapshotlog/stall.go, and the loop that consults it is in fetcher.go of the same package. With a
// local store, localcopy.Lease.Sync applies the same timeout to the position of the copy, and fails with the same
// error.

// withStallDeadline returns cfg for a read that fails with a *RecoveryStalledError after timeout without progress.
func withStallDeadline(cfg snapshotlog.Config, timeout time.Duration) snapshotlog.Config {
	cfg.StallTimeout = timeout
	cfg.Hooks.Blocked = warnIfBlocked
	cfg.Hooks.Stalled = newStalledError
	return cfg
}

// warnIfBlocked logs why a recovery is waiting, unless the partition has become readable.
func warnIfBlocked(log *slog.Logger, f diagnose.Facts, timeout time.Duration) {
	if d := diagnose.Explain(f); d.Condition != Readable {
		log.WarnContext(repeats.Limited, "recovery is waiting for the snapshot partition to become readable", "target", f.Target,
			"last_stable_offset", d.LastStableOffset, "waits_at_most", timeout, "condition", d.Condition, "diagnosis", d)
	}
}

func newStalledError(f diagnose.Facts, position int64, stalled time.Duration, cause error) error {
	return &RecoveryStalledError{
		Topic:     f.Topic,
		Partition: f.Partition,
		Target:    f.Target,
		Position:  position,
		Stalled:   stalled,
		Diagnosis: diagnose.ExplainStall(f),
		Cause:     cause,
	}
}

// isStalledByOutage reports whether err is a *RecoveryStalledError that a transient fault of the cluster has caused. Any other
// stall needs an operator, or another producer to end its transaction.
func isStalledByOutage(err error) bool {
	stalled, ok := errors.AsType[*RecoveryStalledError](err)
	if !ok {
		return false
	}

	d := &stalled.Diagnosis
	switch d.Condition {
	case LeaderUnreachable:
		return stalled.Cause == nil || errdefs.IsTransient(stalled.Cause) // rejected credentials also make a leader unreachable
	case TransactionOpen:
		// The coordinator keeps trying to write the markers of a transaction that has ended.
		return len(d.Transactions) > 0 && d.Transactions[0].AwaitsMarkers()
	case ConditionUnknown:
		return errdefs.IsTransient(stalled.Cause)
	}
	return false
}

// RecoveryStalledError reports that a recovery made no progress for [RecoveryStallTimeout], or
// cannot make any. Its Diagnosis gives the cause and the remedy, based on broker lookups at the time
// of the failure.
type RecoveryStalledError struct {
	Topic     string // snapshot topic
	Partition int32
	Target    int64         // offset at which the recovery would have ended; -1 if unknown
	Position  int64         // next offset to read; -1 if reading has not started
	Stalled   time.Duration // time since the last progress
	Diagnosis Diagnosis
	Cause     error // last request error, or nil
}

func (e *RecoveryStalledError) Error() string {
	var b strings.Builder
	d := &e.Diagnosis
	fmt.Fprintf(&b, "persistence: recovery of partition %d of snapshot topic %s made no progress for %v (%v)",
		e.Partition, e.Topic, e.Stalled.Round(time.Millisecond), d.Condition)
	fmt.Fprintf(&b, "\nposition %d, target %d, log start %d, last stable offset %d, high watermark %d",
		e.Position, e.Target, d.LogStart, d.LastStableOffset, d.HighWatermark)
	if e.Cause != nil {
		fmt.Fprintf(&b, "\nlast error: %v", e.Cause)
	}
	fmt.Fprintf(&b, "\n%v", d) // last, because it may end in a command to copy
	return b.String()
}

func (e *RecoveryStalledError) Unwrap() error { return e.Cause }
