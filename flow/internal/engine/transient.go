package engine

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence"
)

// This file retries the calls that fail with persistence.ErrTransient.

const (
	minTransientBackoff = 100 * time.Millisecond
	maxTransientBackoff = 5 * time.Second
)

func isTransient(err error) bool { return errors.Is(err, persistence.ErrTransient) }

// transientFailures is shared by the partitions of a flow or transform. It is safe for concurrent use.
//
// A call can be retried only if it can be undone, which costs a copy of each state and event. Unless a policy needs those
// anyway, the first transient failure therefore ends its ownership, and the later ownerships make the copies.
type transientFailures struct {
	seen     atomic.Bool
	reminder reminder
}

func (f *transientFailures) report(log *slog.Logger, err error) {
	if f.reminder.due(time.Now()) {
		log.Warn("a call has failed with a transient error; retrying until it succeeds", "error", err)
	}
}

// reporter returns the argument onTransient of ErrorPolicy.attempt.
func (f *transientFailures) reporter(log *slog.Logger, canUndo bool) func(error) {
	if !canUndo {
		return nil
	}
	return func(err error) { f.report(log, err) }
}

// retake returns the result of a handler. After a transient error it pauses, and asks for a new takeover.
func (f *transientFailures) retake(ctx context.Context, p partition, err error) error {
	if !isTransient(err) {
		return err
	}
	f.seen.Store(true)
	f.report(p.Logger(), err)
	sleepUnlessRevoked(ctx, p.Revoked(), time.Second)
	return persistence.RetakePartition(err)
}
