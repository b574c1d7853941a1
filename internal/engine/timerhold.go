package engine

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/format"
)

// After a takeover, the recovered wall-clock timers wait for the backlog, whose events may cancel them. scheduler/timerhold.go decides
// which timer may fire. This file tells the scheduler where the backlog ends, and tells the next owner where the timers' clock stands.
// The end is fixed once after the recovery, so that live traffic cannot hold the timers for ever.
//
// The example of scheduler/timerhold.go looks like this here. The previous owner has committed offset 70 and the time 10:00:30, and
// this owner starts at 10:05:00:
//
//	offset   70    71    72    73              74
//	record   cy    ann   bob   commit marker
//	         ^ resume offset                   ^ last stable offset
//
//	step                                next   remaining   a commit saves
//	begin holds the timers              70     unknown     At and StoppedAt 10:00:30, Lag 0, a Gap from 10:05:00
//	findBacklogEnds gets the end, 74    70     4           the same, and a TimerBacklog: 74 at 10:05:00
//	70 and 71 are offered               72     2           the same
//	72 is offered, and 73 was fetched   73     0           the same; checkBacklog calls EndBacklog
//	all three events have committed                        At and StoppedAt follow the wall clock; no Gap or TimerBacklog
//
// No poll returns the marker, so checkBacklog asks the partition to skip it. If the marker is fetched only after the last event,
// watchBacklog notices that within backlogInterval.
//
// Until the backlog is committed, a commit describes the first stop and not this owner's, so a crash loop counts as one downtime.
// If it saved 10:05:00 and this owner crashed after offset 70, the third owner would fire ann's timer of 10:01:00 before it had read
// offset 71. If it saved the whole backlog as lag, the third owner would let the clock run in it. So the commits also keep the
// TimerLagEnd of the first stop, which is 70.
//
// A service that always lags may move before any owner has finished its own backlog. Say the third owner starts at 10:06:00, when the
// input ends at 90. It inherits the TimerBacklog, and moves the timers' clock to 10:05:00 once offset 74 is committed. Only then does
// it save its own, 90 at 10:06:00. A commit has room for one, so the takeovers in between are skipped, and a timer waits for at most
// two backlogs.

const (
	// stuckBacklogTimeout is how long timers wait for a backlog that makes no progress.
	stuckBacklogTimeout = 5 * time.Minute
	// backlogInterval is how often to look for an end that no event shows, such as a transaction marker.
	backlogInterval = 100 * time.Millisecond
	// staleTimerClock is the age above which a release commits the timers' clock again.
	staleTimerClock = 5 * time.Second
)

// timerHold does the I/O for the scheduler's hold on the recovered timers.
type timerHold struct {
	d       *driver
	backlog *takeoverBacklog // set by begin; nil unless the takeover has recovered wall-clock timers
}

// takeoverBacklog has offsets by input. The runner's lock guards it.
type takeoverBacklog struct {
	next []int64 // after the last record that was dispatched
	ends []int64 // the last stable offsets after the recovery; nil until they are known

	takenAt     int64       // the time of the takeover, which is before ends were read
	previousLag int64       // the number of its offsets that were waiting at the stop
	isOver      atomic.Bool // no timer waits for further records; it needs no lock
}

// recoveredTimers describes the timers that a takeover has found.
type recoveredTimers struct {
	earliest int64     // timer.Never if there are none
	savedAt  time.Time // the timestamp of one of the partition's snapshots
}

// clock returns where the previous owner's timers have stopped. The commit says so, unless it lacks that field, as a tool's does. A time
// at which the owner was running and no recovered timer was due is then the best lower bound, and any older event may be lag.
func (r recoveredTimers) clock(committed format.TimerClock) format.TimerClock {
	if committed.At > 0 {
		return committed
	}
	at := min(r.savedAt.UnixMilli(), r.earliest-1)
	return format.TimerClock{At: at, Lag: math.MaxInt64, StoppedAt: at}
}

func (h *timerHold) wallMillis() int64 { return h.d.f.clock.Wall(h.d.f.clock.Now()).UnixMilli() }

// begin makes the recovered timers of the wall clock wait for the backlog. No call may have run yet.
func (h *timerHold) begin() error {
	d := h.d
	if d.f.spec.Time.HasWatermark() {
		return nil
	}
	recovered, err := d.storage.recoveredTimers()
	if err != nil || recovered.earliest == timer.Never {
		return err
	}

	previous := recovered.clock(d.p.Metadata().Timers())
	gap, err := h.findGap(previous.Gap)
	if err != nil {
		return err
	}

	d.scheduler.HoldTimers(scheduler.Takeover{Previous: previous, LagEnds: h.lagEnds(), Gap: gap, MaxSnapshotBytes: d.p.MaxSnapshotBytes()})
	h.backlog = &takeoverBacklog{takenAt: h.wallMillis(), previousLag: previous.Lag}
	for _, in := range d.store.Inputs.All {
		h.backlog.next = append(h.backlog.next, in.Resume)
	}
	return nil
}

// lagEnds returns scheduler.Takeover.LagEnds. If the commit has the end of any input, then an input without an end had no lag.
func (h *timerHold) lagEnds() (ends []int64) {
	for input := range h.d.store.Inputs.All {
		ends = append(ends, h.d.p.Metadata().TimerLagEnd(input))
	}
	if slices.Max(ends) == 0 {
		return nil
	}
	return ends
}

// findGap returns the gap for this ownership. That is the previous owner's if a timer is left in it, and otherwise one that begins now.
func (h *timerHold) findGap(previous format.TimerGap) (format.TimerGap, error) {
	if previous != (format.TimerGap{}) {
		due, err := h.d.storage.firstTimerFrom(previous.From)
		if err != nil || previous.Contains(due) {
			return previous, err
		}
	}

	now := h.wallMillis()
	due, err := h.d.storage.firstTimerFrom(now)
	return format.TimerGap{From: now, Until: due}, err
}

// saveClock tells the next owner how long its recovered timers must wait. The caller holds the lock.
func (h *timerHold) saveClock() {
	d := h.d
	hasTimers := h.backlog != nil || d.store.Timers.WasUsed()
	if !hasTimers || d.f.spec.Time.HasWatermark() {
		return
	}

	wall := h.wallMillis()
	takenAt, isCommitted := h.committedTakeover()
	releasedUntil := min(d.scheduler.ReleaseTimers(takenAt), wall)

	saved := d.p.Metadata().Timers()
	saved.At = max(cmp.Or(d.scheduler.CommittedTimerClock(wall), saved.At), releasedUntil)
	saved.Gap = d.scheduler.Status().TimerGap()

	lag, isLagKnown := d.p.KnownLag()
	continuesDowntime := h.backlog != nil && !d.scheduler.Status().HasCommittedBacklog()
	if continuesDowntime {
		saved.StoppedAt = max(saved.StoppedAt, saved.At)
		lag = h.withoutDowntime(lag)
	} else {
		saved.StoppedAt = wall
		h.saveLagEnds()
	}
	if isLagKnown {
		saved.Lag = lag
	}
	d.p.Metadata().SetTimers(saved)

	if !isCommitted { // if each owner saved its own backlog, the timers could wait for ever
		return
	}
	for input := range d.store.Inputs.All {
		var own format.TimerBacklog
		if continuesDowntime && h.backlog.ends != nil {
			own = format.TimerBacklog{TakenAt: h.backlog.takenAt, End: h.backlog.ends[input]}
		}
		d.p.Metadata().SetTimerBacklog(input, own)
	}
}

// saveLagEnds tells the next owner which events are waiting now. An input that this owner has not fetched keeps its inherited end.
func (h *timerHold) saveLagEnds() {
	for input := range h.d.store.Inputs.All {
		h.d.p.Metadata().RaiseTimerLagEnd(input, h.d.p.FetchedEnd(input))
	}
}

// committedTakeover reports whether each input has committed its saved TimerBacklog, and if so returns the time of their takeover.
// That time is 0 if an input has none, for example because it is new.
func (h *timerHold) committedTakeover() (takenAt int64, isCommitted bool) {
	takenAt = math.MaxInt64
	for input := range h.d.store.Inputs.All {
		backlog := h.d.p.Metadata().TimerBacklog(input)
		firstUncommitted := h.d.p.NextEventOffset(input, 0)
		if firstUncommitted < backlog.End {
			return 0, false
		}
		takenAt = min(takenAt, backlog.TakenAt)
	}
	return takenAt, true
}

// withoutDowntime subtracts from a lag the offsets that were written between the stop and the takeover.
func (h *timerHold) withoutDowntime(lag int64) int64 {
	b := h.backlog
	if b.ends == nil { // their number is not known yet
		return min(lag, b.previousLag)
	}

	var size int64
	for input, end := range b.ends {
		size += max(end-max(h.d.store.Inputs.All[input].Resume, 0), 0)
	}
	ofDowntime := max(size-b.previousLag, 0)
	return max(lag-ofDowntime, 0)
}

// saveGap replaces saveClock for the transactions of a tick, whose visits can narrow the gap. The caller holds the lock.
func (h *timerHold) saveGap() {
	saved := h.d.p.Metadata().Timers()
	saved.Gap = h.d.scheduler.Status().TimerGap()
	h.d.p.Metadata().SetTimers(saved)
}

// commitStaleClock is saveClock for a release that has no changes left to commit. The committed clock can be old, because of
// Spec.Persist or a slow call, and the next owner would take the lag that has built up since for downtime. Only then is the clock
// worth another commit.
func (h *timerHold) commitStaleClock() {
	h.saveClock()

	committed := h.d.p.Metadata().CommittedTimers()
	final := h.d.p.Metadata().Timers()
	age := max(final.At-committed.At, final.StoppedAt-committed.StoppedAt)
	if final.Lag > 0 && age > staleTimerClock.Milliseconds() {
		h.d.p.Metadata().MarkChanged()
	}
}

// serve starts the goroutines that end the wait of the recovered timers, if there are any.
func (h *timerHold) serve(ctx context.Context) {
	if h.backlog != nil {
		h.d.goroutines.Go(func() { h.findBacklogEnds(ctx) })
		h.d.goroutines.Go(func() { h.watchBacklog(ctx) })
	}
}

// findBacklogEnds asks the inputs' leaders until they have answered, or ctx ends. The events behind an open transaction are no part of
// the backlog, because a running service would not have seen them either.
func (h *timerHold) findBacklogEnds(ctx context.Context) {
	inputs := h.d.store.Inputs.All
	var ends []int64
	for len(ends) < len(inputs) {
		end, err := h.d.p.InputEnd(ctx, inputs[len(ends)].Topic, true)
		if err == nil {
			ends = append(ends, end)
		} else if !wait.Sleep(ctx, time.Second) {
			return
		}
	}

	h.d.runner.Do(func() {
		h.backlog.ends = ends
		h.checkBacklog()
	})
}

// offsetsAfter returns the value of takeoverBacklog.next after the dispatch of polled records, or nil if no timer waits for them.
func (h *timerHold) offsetsAfter(records []*kgo.Record) []int64 {
	if h.backlog == nil || h.backlog.isOver.Load() {
		return nil
	}

	next := slices.Clone(h.backlog.next) // only the caller's goroutine changes it
	for _, r := range records {
		next[h.d.store.Inputs.Index(r.Topic)] = r.Offset + 1
	}
	return next
}

// advanceBacklog takes the result of offsetsAfter, once the records have been offered.
func (h *timerHold) advanceBacklog(next []int64) {
	if next == nil {
		return
	}
	h.d.runner.Do(func() {
		h.backlog.next = next
		h.checkBacklog()
	})
}

// checkBacklog tells the scheduler if the whole backlog has been offered, and otherwise returns the number of offsets that are left, as
// far as it is known. The caller holds the lock.
func (h *timerHold) checkBacklog() (remaining int64) {
	b := h.backlog
	for input, end := range b.ends {
		remaining += max(end-h.d.p.NextEventOffset(input, b.next[input]), 0)
	}
	if b.ends != nil && remaining == 0 {
		h.d.scheduler.EndBacklog()
	}
	return remaining
}

// watchBacklog blocks until the recovered timers no longer wait, or ctx ends. It reports their wait, and ends it if the backlog is stuck.
func (h *timerHold) watchBacklog(ctx context.Context) {
	d := h.d
	defer h.backlog.isOver.Store(true)
	defer d.p.ReportTimerWait("")

	progress := backlogProgress{remaining: -1}
	hasWarnedOfGrowth := false
	for wait.Sleep(ctx, backlogInterval) {
		d.runner.Lock()
		remaining := h.checkBacklog()
		status := d.scheduler.Status()
		awaitsPolls := !status.HasBacklogEnded()
		isWaiting, isDue := status.HoldsTimers(h.wallMillis())
		folded, _ := status.Progress()
		queued, _ := status.Unfinished()
		hasFiredForGrowth := status.HasFiredForGrowth()
		d.runner.Unlock()

		if hasFiredForGrowth && !hasWarnedOfGrowth {
			hasWarnedOfGrowth = true
			d.p.Logger().Warn("a timer from before the takeover has not waited for the backlog, because the state of its key " +
				"was growing toward the size limit of a record; an unread event may have canceled the timer")
		}

		progress.observe(remaining, folded, queued, time.Now())
		switch {
		case !isWaiting:
			d.wake() // for saveClock
			return
		case awaitsPolls && time.Since(progress.at) >= stuckBacklogTimeout:
			d.runner.Do(d.scheduler.EndBacklog)
			d.p.Logger().Warn("timers from before the takeover no longer wait for the backlog, because the partition is stuck; "+
				"a timer may fire although an unread event would have canceled it", "stuck_for", stuckBacklogTimeout)
		case isDue:
			d.p.ReportTimerWait(fmt.Sprintf("timers from before the takeover are due, and are waiting for the backlog, "+
				"whose events may cancel them; about %d events are left", remaining+int64(queued)))
		default:
			d.p.ReportTimerWait("")
		}
	}
}

// backlogProgress remembers when a backlog last became shorter. The live events of another input do not count.
type backlogProgress struct {
	at        time.Time
	remaining int64 // the offsets that are not offered yet
	folded    int64 // the number of events that have finished
	offered   int64 // the value of folded once the backlog's offered events have finished
}

func (p *backlogProgress) observe(remaining, folded int64, queued int, now time.Time) {
	if remaining != p.remaining {
		p.offered = folded + int64(queued)
		p.at = now
	} else if folded != p.folded && p.folded < p.offered {
		p.at = now
	}
	p.remaining = remaining
	p.folded = folded
}

// awaitsRecoveredTimers reports whether a bounded run, whose inputs are processed, has yet to fire the timers that have waited for them.
func (h *timerHold) awaitsRecoveredTimers() bool {
	h.d.runner.Lock()
	defer h.d.runner.Unlock()
	h.d.scheduler.EndBacklog() // the run can end before the inputs do
	return h.d.scheduler.Status().HasOverdueRecoveredTimers()
}
