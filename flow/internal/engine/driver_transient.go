package engine

import (
	"context"
	"time"
)

// retryTransientErrors makes the calls that can be undone retry transient errors until ctx ends or the partition is
// revoked. The workers must not run yet.
func (d *driver) retryTransientErrors(ctx context.Context) {
	failures, log := &d.f.transient, d.p.Logger()
	for _, w := range d.workers {
		w.onTransient = failures.reporter(log, w.rollbackEnabled)
	}
	d.onTransientTick = failures.reporter(log, d.f.spec.TimerPoison.needsRollback())
	pause := func(backoff time.Duration) bool { return sleepUnlessRevoked(ctx, d.p.Revoked(), backoff) }
	d.dispatcher.retry = func(call func() error) {
		_, _ = ErrorPolicy{}.attempt(&d.waits, pause, failures.reporter(log, true), call)
	}
}
