package failure

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
)

const (
	minTransientBackoff = 100 * time.Millisecond
	maxTransientBackoff = 5 * time.Second
)

func IsTransient(err error) bool { return errors.Is(err, persistence.ErrTransient) }

// Transient is shared by the partitions of a flow or transform. It is safe for concurrent use.
//
// A call can be retried only if it can be undone, which costs a copy of each state and event. Unless a policy needs those
// anyway, the first transient failure therefore ends its ownership, and the later ownerships make the copies.
type Transient struct {
	Seen     atomic.Bool // a transient error has ended an ownership
	reminder wait.Reminder
}

func (f *Transient) report(log *slog.Logger, err error) {
	if f.reminder.Due(time.Now()) {
		log.Warn("a call has failed with a transient error; retrying until it succeeds", "error", err)
	}
}

// Reporter returns the argument onTransient of Policy.Attempt. It is nil unless canUndo is set, so that Attempt returns the error.
func (f *Transient) Reporter(log *slog.Logger, canUndo bool) func(int, error) {
	if !canUndo {
		return nil
	}
	return func(_ int, err error) { f.report(log, err) }
}

// Retake returns the result of a handler. After a transient error it pauses, and asks for a new takeover.
func (f *Transient) Retake(ctx context.Context, p partitionapi.Partition, err error) error {
	if !IsTransient(err) {
		return err
	}

	f.Seen.Store(true)
	f.report(p.Logger(), err)
	wait.SleepUnlessRevoked(ctx, p.Revoked(), time.Second)
	return errdefs.RetakePartition(err)
}
