package flow

import (
	"context"
	"hash/crc32"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// workerSet is the workers of one partition. Each key belongs to one of them, by its hash.
type workerSet[S any] []*worker[S]

// forKey returns the worker that owns a key.
func (ws workerSet[S]) forKey(key []byte) *worker[S] { return ws[shard(key, len(ws))] }

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// shard spreads keys over n, each time in the same way, so that what goes wrong can be told again.
// Kafka's partitioners have another hash: a partition's keys are in all shards.
func shard(key []byte, n int) int { return int(crc32.Checksum(key, castagnoli) % uint32(n)) }

func (ws workerSet[S]) addStats(s *Stats) {
	for _, w := range ws {
		w.addStats(s)
	}
}

// keysPerWorker is a worker's share of that.
func (ws workerSet[S]) keysPerWorker() int { return maxKeysPerCommit/len(ws) + 1 }

func (ws workerSet[S]) idle() bool {
	return !slices.ContainsFunc(ws, func(w *worker[S]) bool { return !w.idle() })
}

// hasChanges reports whether something is not persisted.
func (ws workerSet[S]) hasChanges() bool { return slices.ContainsFunc(ws, (*worker[S]).hasChanges) }

// pause stops all workers between two steps, and reports whether it has. One that is at
// something slow is waited for without the others.
func (ws workerSet[S]) pause(ctx context.Context) bool {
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

// tryPause takes all workers' turns, or none, and returns the one that it has waited for in vain.
func (ws workerSet[S]) tryPause(ctx context.Context, timeout time.Duration) (slow *worker[S]) {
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

// resume has the workers go on after a pause.
func (ws workerSet[S]) resume() {
	for _, w := range ws {
		<-w.exec.turn
		wait.Notify(w.wake) // it may have timers now
	}
}
