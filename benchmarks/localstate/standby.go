package localstate

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// shortSessionTimeout is the shortest that brokers allow by default.
const shortSessionTimeout = 6 * time.Second

// gaps are the figures of one round of the standby case.
type gaps struct{ handover, failover time.Duration }

func (g gaps) String() string {
	return fmt.Sprintf("handover %.0f ms, failover %.0f ms", millis(g.handover), millis(g.failover))
}

// pair is a service with two members, of which only one runs between the measurements.
type pair struct {
	*service
	running, stopped member
}

func measureStandby(ctx context.Context, c *session) error {
	pairs := make(map[*service]*pair)
	if err := c.each(func(s *service) error {
		o := memberOptions{SessionTimeout: shortSessionTimeout, streamThreads: 1}
		pairs[s] = &pair{service: s, running: s.addMember(o), stopped: s.addMember(o)}
		_, err := s.startAndAwait(ctx, pairs[s].running)
		return err
	}); err != nil {
		return err
	}
	all, err := result.WarmRounds(c.contestants, c.Rounds, rounds(c, func(s *service) (g gaps, err error) {
		if g.handover, err = pairs[s].move(ctx, func(m member) error { return m.stop(ctx) }); err != nil {
			return g, fmt.Errorf("handover: %w", err)
		}
		if g.failover, err = pairs[s].move(ctx, func(m member) error { m.kill(); return nil }); err != nil {
			return g, fmt.Errorf("failover: %w", err)
		}
		return g, nil
	}))
	if err != nil {
		return err
	}
	beyond := result.Each(all[onDisk], func(g gaps) float64 { return millis(g.failover - shortSessionTimeout) })
	return errors.Join(
		report(c, metric{"planned handover", "-handover", "ms"}, all, func(g gaps) float64 { return millis(g.handover) }),
		report(c, metric{"failover", "-failover", "ms"}, all, func(g gaps) float64 { return millis(g.failover) }),
		c.Out.Write(result.Measure(c.name, "failover, beyond the session timeout", "ms", beyond)),
	)
}

// move starts the second member, and ends one of the two under load when both are warm. It returns the
// longest gap in a partition's outputs.
func (p *pair) move(ctx context.Context, end func(member) error) (time.Duration, error) {
	if _, err := p.stopped.start(ctx); err != nil {
		return 0, err
	}
	var done atomic.Bool
	var sending sync.WaitGroup
	sending.Go(func() { p.sendWhile(ctx, func() bool { return !done.Load() }) })
	stopSending := func() { done.Store(true); sending.Wait() }
	defer stopSending()

	statuses, err := p.awaitWarm(ctx)
	if err != nil {
		return 0, err
	}
	p.stopped, p.running = p.members[0], p.members[1]
	if statuses[1].active > statuses[0].active {
		p.stopped, p.running = p.running, p.stopped
	}
	if err := p.outputs.awaitServed(ctx); err != nil {
		return 0, err
	}
	p.outputs.takeLongestGap()
	if err := end(p.stopped); err != nil {
		return 0, err
	}
	if err := p.outputs.awaitServed(ctx); err != nil {
		return 0, err
	}
	gap := p.outputs.takeLongestGap()
	stopSending()
	return gap, p.outputs.await(ctx) // a backlog would compete with the next contestant
}

// awaitWarm waits until each partition is active on one member and warm on the other, and the assignment
// has stopped changing.
func (p *pair) awaitWarm(ctx context.Context) (last [2]status, err error) {
	stableFor := scaled(p.env, 2*time.Second, 0)
	var changed time.Time
	err = await(ctx, "warm standbys", 200*time.Millisecond, func() (done bool, err error) {
		var now [2]status
		for i := range now {
			if now[i], err = p.members[i].status(ctx); err != nil {
				return false, err
			}
		}
		if now != last {
			last, changed = now, time.Now()
			return false, nil
		}
		a, b := now[0], now[1]
		return a.active+b.active == partitions && a.warmStandbys == b.active && b.warmStandbys == a.active && time.Since(changed) >= stableFor, nil
	})
	if err != nil {
		return last, fmt.Errorf("%w; the members have %+v", err, last)
	}
	return last, nil
}
