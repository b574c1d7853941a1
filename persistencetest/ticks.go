package persistencetest

import (
	"context"
	"fmt"
	"slices"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/extension"
)

// This file lets Settle wait for a loop's ticks and expiries, and gives every run of Check the same ones.
//
// On a quiet topic, a partition's time follows the wall clock. A scenario that paused between an order and its payment would thus
// expire the order, unlike a run without faults. So under Check only the events advance that time, until the last event is
// produced. The wall clock of the ticks then moves to a time that depends only on the Service.

// longestScenario exceeds the virtual time of any scenario.
const longestScenario = time.Hour

// newTickClock returns a clock that stands at the end of a run once isSet is closed. start is the virtual time when the run begins.
func newTickClock(s Service, start time.Time, isSet <-chan struct{}) *extension.TickClock {
	end := start.Add(time.Duration(len(s.Events)) * time.Millisecond) // after the default timestamps
	for _, e := range s.Events {
		isFuture := e.Timestamp.After(start.AddDate(1, 0, 0)) // as in a Bubble
		if !isFuture && e.Timestamp.After(end) {
			end = e.Timestamp
		}
	}
	if s.Rest > 0 {
		end = end.Add(longestScenario + s.Rest) // a call may count a deadline from time.Now
	}

	return &extension.TickClock{PastUntil: end, Await: func(ctx context.Context, from time.Time) (time.Time, bool) {
		reached := isSet
		if end.Before(from) {
			reached = nil
		}
		select {
		case <-reached:
			return end, true
		case <-ctx.Done():
			return time.Time{}, false
		}
	}}
}

// wrapTick is extension.Settings.WrapTick for a member of the run.
func (r *scenarioRun) wrapTick(calls *callInterceptor, fn func(*kgo.Record) error, index int) func(*kgo.Record) error {
	name := fmt.Sprintf("call %d of OnTick", index+1)
	r.tickHasRun.LoadOrStore(name, false)
	return func(tick *kgo.Record) error {
		r.tickHasRun.Store(name, true)
		return calls.callTick(tick, name, func() error { return fn(tick) })
	}
}

// wrapExpiry is extension.Settings.WrapExpiry for a member of the run.
func (r *scenarioRun) wrapExpiry(calls *callInterceptor, fn func(*kgo.Record, string) error, state string) func(*kgo.Record, string) error {
	name := fmt.Sprintf("OnExpiry of the state %q", state)
	r.tickHasRun.LoadOrStore(name, false)
	return func(expiry *kgo.Record, id string) error {
		r.tickHasRun.Store(name, true)
		value := format.NamedKey{State: state, Owner: string(expiry.Key), ID: id}
		return calls.callTick(expiry, value.String(), func() error { return fn(expiry, id) })
	}
}

func (r *scenarioRun) logUntestedTicks() {
	r.Helper()
	for name, hasRun := range r.tickHasRun.Range {
		if hasRun == false {
			r.Logf("the function of %s is NOT tested, because it is never due; set Service.Rest to at least its interval or deadline", name)
		}
	}
}

func isDueBy(h *persistence.TickHealth, until time.Time) bool {
	if h.Next.IsZero() {
		return h.Reason != "" // or else no value has a deadline
	}
	return !h.Next.After(until)
}

// hasTicks reports whether any member has started a loop with ticks or deadlines.
func (c *Cluster) hasTicks() bool { return slices.ContainsFunc(c.members, (*Member).hasTicks) }

func (m *Member) hasTicks() bool { return m.ticking.Load() != nil }

// ticksHaveCommitted reports whether each partition has run its ticks up to a time, and has committed their writes. It asks the
// members, because a tick that writes nothing leaves no trace in the cluster.
func (c *Cluster) ticksHaveCommitted(members []*Member, until time.Time) bool {
	if !c.hasTicks() || countRunning(members) == 0 {
		return true
	}
	synctest.Wait() // Health reads its fields one after another

	// Such a member may own any partition, whose ticks then do not run.
	lacksTicks := func(m *Member) bool { return countRunning([]*Member{m}) > 0 && !m.isStarting() && !m.hasTicks() }
	if slices.ContainsFunc(members, lacksTicks) {
		return true
	}

	finished := make(map[int32]bool)
	commits := c.commitsOf(step{env: c.env})
	for _, m := range c.members {
		if !m.hasTicks() {
			continue
		}
		for _, p := range m.ticking.Load().Health().Partitions {
			isIdle := p.Stage == persistence.StageServing && p.Waiting == 0 && p.Tick != nil && !isDueBy(p.Tick, until)
			// A partition with frequent ticks may never be idle.
			isPast := commits.metadata(p.Topic, p.Partition).Ticks.Time > until.UnixMilli()
			if isIdle || isPast {
				finished[p.Partition] = true
			}
		}
	}
	return len(finished) == int(c.env.Partitions)
}
