package engine

import (
	"context"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// workerSet is the workers of one partition. Each key belongs to one of them, by its hash.
type workerSet []*worker

// forKey returns the worker that owns a key.
func (ws workerSet) forKey(key []byte) *worker { return ws[shard(key, len(ws))] }

func (ws workerSet) addStats(s *Stats) {
	for _, w := range ws {
		w.addStats(s)
	}
}

// keysPerWorker returns each worker's share of maxKeysPerCommit.
func (ws workerSet) keysPerWorker() int { return maxKeysPerCommit/len(ws) + 1 }

// idle reports whether no worker has an event queued or being folded, apart from detached calls.
func (ws workerSet) idle() bool {
	return !slices.ContainsFunc(ws, func(w *worker) bool { return !w.idle() })
}

// hasChanges reports whether any worker has a change that waits to be collected.
func (ws workerSet) hasChanges() bool { return slices.ContainsFunc(ws, (*worker).hasChanges) }

// pause stops all workers between steps. It returns false if ctx ends first. While it waits for a
// slow worker, the others keep running.
func (ws workerSet) pause(ctx context.Context) bool {
	for timeout := 10 * time.Millisecond; ; timeout *= 2 {
		slow := ws.tryPause(ctx, timeout)
		switch {
		case ctx.Err() != nil:
			return false
		case slow == nil:
			return true
		}
		select {
		case slow.exec.turn <- struct{}{}:
			<-slow.exec.turn
		case <-ctx.Done():
			return false
		}
		if slow.hasDetachedCalls() {
			select {
			case <-time.After(min(timeout, time.Second)):
			case <-ctx.Done():
				return false
			}
		}
	}
}

// tryPause takes the turns of all workers and returns nil. If a worker has a detached call or does
// not yield in time, it releases all turns and returns that worker.
func (ws workerSet) tryPause(ctx context.Context, timeout time.Duration) (slow *worker) {
	limit := time.NewTimer(timeout)
	defer limit.Stop()
	for i, w := range ws {
		select {
		case w.exec.turn <- struct{}{}:
			if !w.hasDetachedCalls() {
				continue
			}
			<-w.exec.turn
		case <-limit.C:
		case <-ctx.Done():
		}
		for _, w := range ws[:i] {
			<-w.exec.turn
		}
		return w
	}
	return nil
}

// resume lets the workers continue after pause.
func (ws workerSet) resume() {
	for _, w := range ws {
		<-w.exec.turn
		wait.Notify(w.wake) // the tick may have set timers
	}
}
