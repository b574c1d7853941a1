package localstate

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// restore has the figures of a member's first start.
type restore struct {
	took       time.Duration
	peakMemory int64 // bytes
}

func (r restore) String() string {
	return fmt.Sprintf("restored in %.0f ms, peak memory %.0f MiB", millis(r.took), child.MiB(r.peakMemory))
}

// restarts has the figures of one round of a recovery case.
type restarts struct {
	afterStop, afterKill time.Duration
	memory               int64 // resident bytes before the kill
}

func (r restarts) String() string {
	return fmt.Sprintf("after a graceful stop %.0f ms, after SIGKILL %.0f ms, memory %.0f MiB", millis(r.afterStop), millis(r.afterKill), child.MiB(r.memory))
}

func measureRecovery(ctx context.Context, c *session) error {
	restores, err := result.WarmRounds(c.contestants, 1, rounds(c, func(s *service) (restore, error) { return startEmpty(ctx, s) }))
	if err != nil {
		return err
	}
	all, err := result.WarmRounds(c.contestants, c.Rounds, rounds(c, func(s *service) (restarts, error) { return restartTwice(ctx, s) }))
	if err != nil {
		return err
	}
	return errors.Join(
		report(c, metric{"restore on an empty disk", "-restore", "ms"}, restores, func(r restore) float64 { return millis(r.took) }),
		report(c, metric{"peak resident memory, with the restore", "-peak-memory", "MiB"}, restores, func(r restore) float64 { return child.MiB(r.peakMemory) }),
		report(c, metric{"resident memory under load", "-memory", "MiB"}, all, func(r restarts) float64 { return child.MiB(r.memory) }),
		report(c, metric{"recovery after a graceful stop", "-after-stop", "ms"}, all, func(r restarts) float64 { return millis(r.afterStop) }),
		report(c, metric{"recovery after SIGKILL", "-after-sigkill", "ms"}, all, func(r restarts) float64 { return millis(r.afterKill) }),
	)
}

// loadBeforeKill is half of the interval at which the store is flushed, so a kill leaves the average
// amount to read again. It also fills the cache.
const loadBeforeKill = 5 * time.Second

// serve sends events for a time and waits for their outputs, so that no backlog counts as recovery.
func serve(ctx context.Context, s *service, d time.Duration) error {
	s.sendFor(ctx, scaled(s.env, d, 50*time.Millisecond))
	return s.outputs.await(ctx)
}

// startEmpty starts the service's member on an empty disk, and leaves it running.
func startEmpty(ctx context.Context, s *service) (r restore, err error) {
	m := s.addMember(memberOptions{SessionTimeout: defaultSessionTimeout, Static: true, streamThreads: 2, smallHeap: true})
	if r.took, err = s.startAndAwait(ctx, m); err != nil {
		return r, err
	}
	if err = serve(ctx, s, loadBeforeKill); err != nil {
		return r, err
	}
	_, r.peakMemory, err = m.memory()
	return r, err
}

// restartTwice restarts the running member. The graceful stop comes first, because Kafka Streams wipes a
// store that is killed between its restore and the first flush of its offsets.
func restartTwice(ctx context.Context, s *service) (r restarts, err error) {
	m := s.members[0]
	if err = serve(ctx, s, time.Second); err != nil {
		return r, err
	}
	if err = m.stop(ctx); err != nil {
		return r, err
	}
	if r.afterStop, err = s.startAndAwait(ctx, m); err != nil {
		return r, fmt.Errorf("after a graceful stop: %w", err)
	}
	if err = serve(ctx, s, loadBeforeKill); err != nil {
		return r, err
	}
	if r.memory, _, err = m.memory(); err != nil {
		return r, err
	}
	s.sendFor(ctx, 3*persistInterval/2) // so that the kill can interrupt a transaction
	m.kill()
	if r.afterKill, err = s.startAndAwait(ctx, m); err != nil {
		return r, fmt.Errorf("after SIGKILL: %w", err)
	}
	return r, nil
}
