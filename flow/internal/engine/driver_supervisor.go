package engine

import (
	"context"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// supervisor tracks the goroutines of one ownership and receives their first error. It reports running
// user code to the partition's watchdog (persistence.Partition.Watch), and replaces the goroutine of a
// worker whose call is stuck.
type supervisor struct {
	workers   workerSet
	running   sync.WaitGroup  // all goroutines except those in detached calls
	failed    chan error      // holds the first fatal error
	tickStart wait.AtomicTime // when the running Spec.Tick began; zero if none is running

	// stallTimeout is the age of the last call that the watchdog found stuck, and so approximates its
	// timeout. Only the watchdog's goroutine uses it.
	stallTimeout time.Duration
}

// startWorker starts a goroutine for a worker. It counts in running until it ends or its call is
// detached.
func (s *supervisor) startWorker(ctx context.Context, w *worker) {
	s.running.Add(1)
	stopWaiting := sync.OnceFunc(s.running.Done)
	w.exec.stopWaiting = stopWaiting
	go func() {
		defer stopWaiting()
		w.run(ctx)
	}()
}

// fail reports a fatal error without blocking. Only the first error is kept.
func (s *supervisor) fail(err error) {
	select {
	case s.failed <- err:
	default:
	}
}

// oldestCall returns the start and description of the longest-running call or tick, or the zero
// time. A detached call is reported until it returns, unless another call has become stuck and needs
// to be detached too.
func (s *supervisor) oldestCall() (time.Time, string) {
	var running, stuck activity
	if since := s.tickStart.Load(); !since.IsZero() {
		running = activity{since, "a tick"}
	}
	for _, w := range s.workers {
		current, detached := w.activities()
		running, stuck = older(running, current), older(stuck, detached)
	}
	if running.since.IsZero() || !stuck.since.IsZero() && time.Since(running.since) < s.stallTimeout {
		running = stuck
	}
	return running.since, running.description
}

// detachStuckCall detaches the call that started at since, and continues its worker on a new
// goroutine.
func (s *supervisor) detachStuckCall(ctx context.Context, since time.Time) {
	s.stallTimeout = time.Since(since)
	for _, w := range s.workers {
		if stopWaiting := w.exec.stopWaiting; w.detachStuckCall(since, func() { s.startWorker(ctx, w) }) {
			stopWaiting()
			return
		}
	}
}
