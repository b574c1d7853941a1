package deploy

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file lets a job follow a source to which partitions are added.
//
// A step's module counts the source's partitions between the fetch of an event and the announcement of its time. So that time comes
// with a count that includes the partitions that existed then, and the receivers wait for those. A step that cannot grow counts
// after each fetch, so that it stops before it processes an event whose key has moved.

const (
	// countInterval is how often the partitions are counted besides, because only the new ones may have records.
	countInterval = 10 * time.Second
	// firstCountTimeout limits how long one broker that does not respond holds up the records of the others.
	firstCountTimeout = time.Second
)

// errLookup marks a failure that is always retried, as a consumer does with its own metadata requests.
var errLookup = errors.New("counting partitions")

// GrowthWatcher notices partitions that are added to a step's source, and prepares the step for them.
type GrowthWatcher struct {
	deployment *Deployment
	step       definition.Step
	onGrowth   func()
	counter    wire.PartitionCounter
	latency    atomic.Int64 // of the last count, in nanoseconds

	mu         sync.Mutex
	knownCount int32 // the highest count for which the step was prepared since the start
}

// CanGrow reports whether the step goes on if partitions are added.
func (f *GrowthWatcher) CanGrow() bool { return f.step.CanGrow() }

// Count returns the source's partition count once the step is ready for it. It retries until ctx ends or the step cannot grow.
func (f *GrowthWatcher) Count(ctx context.Context) (int, error) {
	timeout := max(firstCountTimeout, 3*time.Duration(f.latency.Load())) // a slow network needs longer
	started := time.Now()
	for range wait.Attempts(ctx, 5*time.Millisecond, time.Second) {
		began := time.Now()
		attempt, cancel := context.WithTimeout(ctx, timeout)
		count, err := f.tryCount(attempt)
		cancel()

		isFinal := err != nil && admin.IsFinal(err) && !errors.Is(err, errLookup)
		if err == nil || isFinal {
			f.latency.Store(int64(time.Since(began)))
			return int(count), err
		}

		if time.Since(started) >= time.Second && ctx.Err() == nil {
			f.deployment.log.WarnContext(repeats.Limited, "checking a source for added partitions failed, so its events wait; retrying",
				"step", f.step.Name, "error", err)
		}
		timeout = min(2*timeout, 30*time.Second)
	}
	return 0, ctx.Err()
}

// tryCount returns the source's partition count if the step is ready for it. Otherwise it starts to grow the state topic, and fails.
func (f *GrowthWatcher) tryCount(ctx context.Context) (int32, error) {
	source := f.step.SourceTopic()
	partitions, err := f.counter.Count(ctx, f.deployment.client, wire.AnyBroker, f.step.InputTopics())
	if err != nil && !errdefs.IsUnknownTopic(err) { // the step's consumer reports a deleted topic
		return 0, fmt.Errorf("%w: %w", errLookup, err)
	}

	// The keys of a co-partitioned step must not move, so none of its sources may grow.
	known := f.raiseKnown(f.deployment.Prepared().Partitions[source])
	for _, in := range f.step.Inputs {
		if f.step.Partitioner != "" && partitions[in.Topic] > known {
			return 0, errResized(in.Topic, partitions[in.Topic], known)
		}
	}
	if partitions[source] <= known {
		return known, nil
	}

	count := partitions[source]
	if partitions, _, err = admin.Topics(ctx, f.deployment.client, f.step.StateTopic); err != nil {
		return 0, fmt.Errorf("%w: %w", errLookup, err)
	}

	// Only a step without state can grow. growStep refuses any other, even if its state topic has grown.
	if partitions[f.step.StateTopic] < count || f.step.Kind != definition.KindSource {
		return 0, f.deployment.growStep(ctx, f.step, known, partitions[f.step.StateTopic], count)
	}

	f.deployment.log.Info("partitions were added to a source; reading them from their start", "topic", source, "partitions", count)
	f.onGrowth()
	return f.raiseKnown(count), nil
}

// Known returns the highest count that Count has found, or 0 before that. It sends no request, and is safe for concurrent use.
func (f *GrowthWatcher) Known() int32 { return f.raiseKnown(0) }

// raiseKnown records a partition count, and returns the highest count so far.
func (f *GrowthWatcher) raiseKnown(count int32) int32 {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.knownCount = max(f.knownCount, count)
	return f.knownCount
}

// Run counts the partitions periodically, until ctx ends or the step cannot grow.
func (f *GrowthWatcher) Run(ctx context.Context) error {
	for wait.Sleep(ctx, countInterval) {
		if _, err := f.Count(ctx); err != nil && ctx.Err() == nil {
			return fmt.Errorf("step %q: %w", f.step.Name, err)
		}
	}
	return nil
}
