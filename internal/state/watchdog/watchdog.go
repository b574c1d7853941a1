// Package watchdog enforces the deadlines of a served partition: HandlerTimeout for a
// stuck handler, and ProgressTimeout for a stall of any cause (see internal/base/stall).
//
// A stuck handler would keep its partition indefinitely, because kgo keeps sending heartbeats and has
// no max.poll.interval.ms. The watchdog therefore samples each partition. A handler is stuck if records
// are waiting and it has not polled, advanced or written for HandlerTimeout, or if background work
// reported through [Partition.Watch] has run for that long. Waiting for a write or a recovery does not
// count, because those have their own timeouts.
//
// The package also logs when a member first becomes ready, and when it has stopped.
package watchdog

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/pollloop"
)

// Watchdog watches the partitions of one module. Set the fields up to AfterStuck before use.
type Watchdog struct {
	HandlerTimeout, ProgressTimeout, RevokeTimeout, CommitInterval, FetchMaxWait time.Duration

	StuckChoice fmt.Stringer // for the log
	Logger      *slog.Logger
	Loop        *pollloop.Loop
	Throttling  func() string       // describes the quotas that the brokers enforce, or returns ""
	Partitions  func() []*Partition // returns those that are assigned
	OnStuck     func(Stuck)         // reports a stuck handler before the handler is told
	AfterStuck  func(*Stuck)        // applies the StuckChoice

	Rebalancing stall.Section // kgo's rebalance callbacks
	watching    stall.Section // one check of Run
	histories   stall.Histories
}

// Stuck mirrors the root package's HandlerStuckError.
type Stuck struct {
	Topic     string
	Partition int32
	Records   int
	Stuck     time.Duration
	Doing     string
}

// HandlerAllowance returns how long the application's code may take before the time counts toward a stall.
// Without HandlerTimeout, it is the default of Kafka's max.poll.interval.ms.
func (w *Watchdog) HandlerAllowance() time.Duration { return cmp.Or(w.HandlerTimeout, 5*time.Minute) }

// Run checks all partitions for a stall twelve times per ProgressTimeout, and for a stuck handler four
// times per HandlerTimeout if that is set. It returns when ctx is canceled.
func (w *Watchdog) Run(ctx context.Context) {
	interval := w.ProgressTimeout / 12
	if w.HandlerTimeout > 0 {
		interval = min(interval, w.HandlerTimeout/4)
	}

	var queue consumer.LoopQueue
	wait.Every(ctx, interval, func() {
		defer w.watching.Enter()()

		// A partition's records can wait behind those of others in the poll loop, so all are sampled before any is judged.
		handles := w.Partitions()
		outstanding := make([]*consumer.Outstanding, len(handles))
		for i, p := range handles {
			outstanding[i] = p.tracker.Outstanding
		}
		queue.Sample(outstanding, time.Now())

		for _, p := range handles {
			// An ownership that has ended has no handler to judge. Its history is still sampled, because a stall can span several takeovers.
			if p.ownership.ReleaseReason() != nil {
				p.checkStall(progressSample{}, time.Now())
				continue
			}

			s, now := p.sampleProgress(), time.Now()
			s.queueMoved = queue.MovedAt(p.tracker.Outstanding)
			if w.HandlerTimeout > 0 {
				w.checkHandler(p, s, now)
			}
			p.checkStall(s, now)
		}
	})
}

// checkHandler updates the stuck status of a handler, and applies the StuckChoice once for each new
// stall.
func (w *Watchdog) checkHandler(p *Partition, s progressSample, now time.Time) {
	stalledFor, stuckItem := s.stalledFor(now), workItem{}
	isWorkStuck := !s.work.since.IsZero() && now.Sub(s.work.since) >= w.HandlerTimeout
	if isWorkStuck {
		stalledFor, stuckItem = now.Sub(s.work.since), s.work
	}
	if stalledFor < w.HandlerTimeout {
		if p.stuck.Swap(nil) != nil {
			p.ownership.Log.Info("the handler is no longer stuck")
		}
		return
	}
	stuck := &Stuck{Topic: p.ownership.Inputs.Primary.Topic.Name, Partition: p.ownership.ID, Records: s.records, Stuck: stalledFor, Doing: stuckItem.description}
	if p.stuck.Swap(stuck) != nil && stuckItem.equal(p.reportedWork) {
		return // already reported
	}
	p.reportedWork = stuckItem
	p.ownership.Log.Error("the handler is stuck", "records", s.records, "for", stalledFor.Round(time.Millisecond), "doing", stuckItem.description, "then", w.StuckChoice)
	w.OnStuck(*stuck)
	if monitor := p.workMonitor.Load(); monitor != nil && monitor.stuck != nil && !stuckItem.since.IsZero() {
		monitor.stuck(stuckItem.since)
	}
	w.AfterStuck(stuck)
}

// BlockedCallback returns an error if the application's code is holding up the whole member, which may have no partition
// that could report it.
func (w *Watchdog) BlockedCallback() error {
	const format = "persistence: the member is stalled: %s has not returned for %v; take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked"

	// A revocation may take RevokeTimeout to flush, so a rebalance callback gets that long if it exceeds the handler's allowance.
	if d := w.Rebalancing.Elapsed(); d-w.HandlerAllowance() > w.ProgressTimeout && d-w.RevokeTimeout > w.ProgressTimeout {
		return fmt.Errorf(format, "a rebalance callback or Trace.GivenUp", d.Round(time.Second))
	}
	if d := w.watching.Elapsed(); d-w.HandlerAllowance() > w.ProgressTimeout {
		return fmt.Errorf(format, "Trace.HandlerStuck or the logger", d.Round(time.Second))
	}
	return nil
}

// CheckLeaders looks for readable input that is not being fetched, twice per ProgressTimeout, until ctx is
// canceled. That takes one request for each leader of an idle input. It also logs blocked callbacks, which can block the watchdog.
func (w *Watchdog) CheckLeaders(ctx context.Context) {
	interval := w.ProgressTimeout / 2
	var blocked error
	wait.Every(ctx, interval, func() {
		before := blocked
		blocked = w.BlockedCallback()
		if blocked != nil && before == nil {
			w.Logger.Error("a callback is blocking the member", "error", blocked)
		}
		ctx, cancel := context.WithTimeout(ctx, interval)
		defer cancel()
		var checks sync.WaitGroup
		for _, p := range w.Partitions() {
			if p.isServed() {
				for _, in := range p.ownership.Inputs.All {
					checks.Go(func() { in.CheckLeader(ctx) })
				}
			}
		}
		checks.Wait()
	})
}
