package engine

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/retention"
	"github.com/kafkafence/persistence/internal/engine/stats"
)

// This file reports on a partition: to Stats, to the module's watchdog, and in the log.

func (d *driver) addStats(s *stats.Stats) {
	d.runner.Durations.AddTo(&s.Calls)
	wall := d.f.clock.Wall(d.f.clock.Now()).UnixMilli()

	d.runner.Lock()
	defer d.runner.Unlock()
	status := d.scheduler.Status()
	inFlight, unsaved, timersDue := status.Counts(wall)
	s.InFlight += inFlight
	s.Queued += d.dispatcher.Commits.Queued()
	s.Unsaved += unsaved
	s.TimersDue += timersDue
	d.storage.addStats(s, status.Clock(wall))
	hasEventTime := d.f.spec.Time.HasWatermark() && !d.f.spec.Time.HasOnlyRows()
	if hasEventTime { // the rows of tables have no event time
		s.Watermark = stats.LowerWatermark(s.Watermark, time.UnixMilli(d.f.spec.Time.WatermarkAt(status.Clock(wall))))
	}
}

// timeProgress returns how many events of each input have had their turn, and when the earliest timer is due.
func (d *driver) timeProgress() (taken []int64, nextTimer int64) {
	d.runner.Do(func() {
		taken = d.scheduler.Status().EventsTaken()
		nextTimer = d.store.Timers.Earliest()
	})
	return taken, nextTimer
}

// oldestCall returns the start and description of the running tick or the longest-running call, or the zero time.
func (d *driver) oldestCall() (time.Time, string) {
	if since := d.tickStart.Load(); !since.IsZero() {
		return since, "a tick"
	}
	return d.runner.OldestCall()
}

// publishWaits stores what the loop is going to wait for. The caller holds the lock.
func (d *driver) publishWaits(next action) {
	waitIf := func(applies bool, w *stall.Wait) *stall.Wait {
		if applies {
			return w
		}
		return nil
	}
	d.waits.Polling.Store(next.pollLimit)
	d.waits.Pace.Store(waitIf(next.isPaced, stall.WaitPace))
	d.waits.Order.Store(waitIf(d.scheduler.Status().HoldsOutputs(), stall.WaitEarlierCalls))

	// Only a new transaction shows what holds the offset back. Until then, the previous reasons stand.
	if next.commit != nil {
		cleaning := d.cleaner.Len() >= maxCleanupBacklog
		d.waits.Cleanup.Store(waitIf(cleaning, stall.WaitCleanup))
		d.waits.Persist.Store(waitIf(!cleaning && next.commit.AwaitsPersist, d.persistWait))
	}
}

// reportWaits registers the callback through which the module's stall detection learns what the partition is
// waiting for, and whether the partition has made progress since the previous check.
func (d *driver) reportWaits() {
	var eventsBefore, timersBefore int64
	d.p.ReportWaits(func() stall.Flow {
		events, timers, working := d.runner.Progress()

		// Timers move no offset, but can be progress: a series of due ones that nears its end, or the pages of a row's work.
		folding := events != eventsBefore
		draining := working && !folding && timers != timersBefore
		paging := d.f.spec.Time.HasOnlyRows() && timers != timersBefore

		eventsBefore = events
		timersBefore = timers

		switch {
		case draining:
			d.waits.TimersAdvancedAt.Store(time.Now())
		case folding: // the series has ended
			d.waits.TimersAdvancedAt.Store(time.Time{})
		}

		allowance := d.p.HandlerAllowance()
		waits := d.waits.List(allowance, d.slots.Wait(&d.waits, allowance))
		// A long Persist interval must not hide that folding has stopped for another reason.
		calling, _ := d.oldestCall()
		noOtherReason := len(waits) == 0 && calling.IsZero()
		if persist := d.waits.Persist.Load(); persist != nil && (folding || noOtherReason) {
			waits = append(waits, *persist)
		}
		if pace := d.waits.Pace.Load(); pace != nil {
			waits = append(waits, *pace)
		}

		progress := d.dispatcher.Commits.TakeProgress()
		if paging {
			progress = stall.Advanced
		}
		return stall.Flow{Waits: waits, Draining: draining, Progress: progress, PersistInterval: d.f.spec.Persist.Interval()}
	})
}

// logDeletionLimit reports the beginning of a pause. The watchdog would do so only when the call has used up its allowance.
func (d *driver) logDeletionLimit(isReached bool) {
	if isReached && !d.pauseLogged {
		_, oldest := d.runner.OldestCall()
		d.p.Logger().Warn("the partition is paused", "waiting_for", stall.WaitDeletedKeys.For, "call", oldest)
	}
	d.pauseLogged = isReached
}

// orderLogInterval is the minimum time between two of a partition's log lines about lost order.
const orderLogInterval = time.Minute

// logLostOrder does nothing if cause is empty.
func (d *driver) logLostOrder(cause string) {
	if cause == "" || time.Since(d.orderLogged) < orderLogInterval {
		return
	}
	d.orderLogged = time.Now()
	_, oldest := d.runner.OldestCall()
	d.p.Logger().Warn(d.f.spec.Wording.FlowOrJob("outputs are written out of time order, so a downstream step may treat some of them as late; "+
		"list their topic in Spec.Links, or raise that step's grace period",
		"outputs are written out of time order, which affects only the consumers of the topics that To writes"),
		"cause", cause, "oldest_call", oldest)
}

// newRetentionMonitor returns a monitor for the flow's output topics, which ignores managed links.
func newRetentionMonitor(spec *call.Spec) *retention.Monitor {
	if spec.ManagedLinks() {
		return retention.NewMonitor(spec.Links) // those have no retention limit
	}
	return retention.NewMonitor(nil)
}

// warnOfRetention logs the outputs that Kafka would soon delete because of their event time.
func (d *driver) warnOfRetention(ctx context.Context, outputs []*kgo.Record) {
	if !d.f.spec.Time.HasWatermark() {
		return
	}
	d.f.retention.Check(ctx, d.p.Client(), outputs, func(f retention.Finding) {
		log := d.p.Logger().With("output", f.Topic, "timestamp", f.Timestamp.UTC(), "retention.ms", f.RetentionMillis)
		if f.Unknown != nil {
			log = log.With("assumed", "Kafka's default retention; reading the topic's own retention requires the DescribeConfigs ACL", "error", f.Unknown)
		}
		log.Warn("an output's timestamp is past or close to its topic's retention, so Kafka may delete the output before it is read; " +
			"raise the topic's retention.ms, or " +
			d.f.spec.Wording.FlowOrJob("set the record's Timestamp to the current time, unless the topic is a link", "set Output.Time with Stream.ToWith"))
	})
}
