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
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// Watchdog watches the partitions of one module. Set the fields up to AfterStuck before use.
type Watchdog struct {
	HandlerTimeout, ProgressTimeout, RevokeTimeout, CommitInterval, FetchMaxWait time.Duration

	StuckChoice fmt.Stringer // for the log
	Logger      *slog.Logger
	Throttling  func() string       // describes the quotas that the brokers enforce, or returns ""
	Partitions  func() []*Partition // returns those that are assigned
	ReadHealth  func()              // takes the locks that a health probe needs
	OnStuck     func(Stuck)         // reports a stuck handler before the handler is told
	AfterStuck  func(*Stuck)        // applies the StuckChoice

	Rebalancing  stall.Section // kgo's rebalance callbacks
	locking      stall.Section // the parts of a check of Run that take the library's locks
	reporting    stall.Section // the part that follows the sample, and logs and calls hooks
	isDeadlocked atomic.Bool   // see ReportBlocking
	histories    stall.Histories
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

// checksPerTimeout is the number of checks in one ProgressTimeout.
const checksPerTimeout = 12

// Run checks all partitions for a stall twelve times per ProgressTimeout, and for a stuck handler four
// times per HandlerTimeout if that is set. It returns when ctx is canceled.
func (w *Watchdog) Run(ctx context.Context) {
	interval := w.ProgressTimeout / checksPerTimeout
	if w.HandlerTimeout > 0 {
		interval = min(interval, w.HandlerTimeout/4)
	}

	wait.Every(ctx, interval, func() {
		samples := w.sample()

		defer w.reporting.Enter()()
		for _, s := range samples {
			if w.HandlerTimeout > 0 && s.hasHandler {
				w.checkHandler(s.partition, s.handler, s.at)
			}
			s.partition.checkStall(s)
		}
	})
}

// sample returns what each partition is doing.
func (w *Watchdog) sample() (samples []partitionSample) {
	defer w.locking.Enter()()
	w.ReadHealth() // a deadlock must be noticed even if it holds up only the probes, or a partition that is not served yet

	for _, p := range w.Partitions() {
		samples = append(samples, p.sample())
	}
	return samples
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
		leave := w.locking.Enter()
		monitor.stuck(stuckItem.since)
		leave()
	}
	w.AfterStuck(stuck)
}

// CheckLeaders looks for readable input that is not being fetched, twice per ProgressTimeout, until ctx is
// canceled. That takes one request for each leader of an idle input.
func (w *Watchdog) CheckLeaders(ctx context.Context) {
	interval := w.ProgressTimeout / 2
	wait.Every(ctx, interval, func() {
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
