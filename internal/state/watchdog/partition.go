package watchdog

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/ownership"
	"github.com/kafkafence/persistence/internal/state/pollloop"
)

// Partition is the watchdog's view of one ownership. Its exported methods are safe for concurrent use.
type Partition struct {
	Polls stall.Calls // the calls of Partition.Poll

	w                    *Watchdog
	ownership            *ownership.Ownership
	tracker              *pollloop.Tracker
	isWaitingForExternal func() bool

	history     *stall.History // shared with the partition's other ownerships
	observed    stall.Ownership
	stuck       atomic.Pointer[Stuck]
	slowCall    atomic.Pointer[SlowCall]
	workMonitor atomic.Pointer[workMonitor]
	flowWaits   atomic.Pointer[func() stall.Flow] // nil until ReportWaits

	// Only Run uses these fields.
	sampler      consumer.Sampler
	writingSince time.Time // the last sample without pending writes
	reportedWork workItem  // the work item last reported as stuck
}

// NewPartition returns the view of a new ownership. isWaitingForExternal reports whether another system is holding the handler up.
func (w *Watchdog) NewPartition(own *ownership.Ownership, tracker *pollloop.Tracker, isWaitingForExternal func() bool) *Partition {
	return &Partition{w: w, ownership: own, tracker: tracker, isWaitingForExternal: isWaitingForExternal, history: w.histories.Of(own.ID)}
}

// Watch registers the functions that name the handler's oldest background work, and that are told if that work is stuck.
func (p *Partition) Watch(oldest func() (time.Time, string), stuck func(time.Time)) {
	p.workMonitor.Store(&workMonitor{oldest, stuck})
}

// ReportWaits registers the function that says what a flow is waiting for.
func (p *Partition) ReportWaits(waits func() stall.Flow) { p.flowWaits.Store(&waits) }

// NoteRetake notes that the handler has asked for a new takeover.
func (p *Partition) NoteRetake(cause error) {
	p.history.Retake(cause, p.ownership.Inputs.CommittedSum(), p.w.HandlerAllowance())
}

// Stuck returns nil unless the handler is stuck.
func (p *Partition) Stuck() *Stuck { return p.stuck.Load() }

// SlowCall mirrors the root package's SlowCallInfo.
type SlowCall struct {
	Doing   string
	Running time.Duration
}

// SlowCall returns the handler's oldest work item as of the last sample, or nil unless that was slow.
func (p *Partition) SlowCall() *SlowCall {
	if call := p.slowCall.Load(); call != nil {
		return new(*call)
	}
	return nil
}

// noteSlowCall publishes work that has taken long. Its allowance is minutes, so it is not a stall yet.
func (p *Partition) noteSlowCall(work workItem, now time.Time) {
	var call *SlowCall
	if running := now.Sub(work.since); !work.since.IsZero() && running >= p.w.ProgressTimeout/6 {
		call = &SlowCall{Doing: work.description, Running: running}
	}
	p.slowCall.Store(call)
}

// isServed reports whether the handler has polled, and no recovery is running for it.
func (p *Partition) isServed() bool {
	state, polled := p.ownership.Status()
	return polled && state == ownership.Owned && !p.tracker.Loading()
}

// Stall returns the watchdog's last report, unless it no longer applies.
func (p *Partition) Stall() *stall.Report {
	r := p.history.ReportFor(&p.observed, p.ownership.ReleaseReason() != nil)
	if r == nil {
		return nil
	}

	mergeWaitEnded := slices.Contains(r.Reasons, string(stall.Merge)) && !p.ownership.Inputs.Merging.Load()
	if mergeWaitEnded {
		return nil
	}
	return r
}

// workItem identifies one unit of a handler's background work.
type workItem struct {
	since       time.Time // start time; zero if no work is in progress
	description string
}

func (p workItem) equal(other workItem) bool {
	return p.since.Equal(other.since) && p.description == other.description
}

type workMonitor struct {
	oldest func() (time.Time, string)
	stuck  func(time.Time)
}

// progressSample is the watchdog's view of a handler at one moment.
type progressSample struct {
	records        int       // number of records waiting to be polled, or for Done
	waitingSince   time.Time // since when records have been waiting
	lastProgress   time.Time // when the handler last polled, advanced or finished a write
	waitsForOthers bool      // the handler is waiting for a write, a recovery or another system, or in Poll for another input
	work           workItem  // the oldest background work in progress
}

// stalledFor returns how long the handler has left records waiting without making progress. It
// returns 0 if there are no records or the handler is waiting for the library.
func (s progressSample) stalledFor(now time.Time) time.Duration {
	if s.records == 0 || s.waitsForOthers {
		return 0
	}
	return now.Sub(wait.Later(s.lastProgress, s.waitingSince))
}

// sampleProgress returns what the handler has left to do, and whether it is free to do that.
func (p *Partition) sampleProgress() progressSample {
	// The end of an outage first sets LastProgress. In the other order, a sample could have the old progress without the outage,
	// and blame the handler for all of it.
	waitsForExternal := p.isWaitingForExternal()
	lastProgress := p.ownership.LastProgress.Load()

	waitsForLibrary := p.ownership.ActiveCalls.Load() > 0 || p.tracker.HasSubmitted() || p.ownership.Inputs.Merging.Load()
	s := progressSample{waitsForOthers: waitsForExternal || waitsForLibrary, lastProgress: lastProgress}

	// Records that are polled but not done came before those in the backlog, so their time counts.
	s.records, s.waitingSince = p.ownership.Inputs.Backlog()
	if unfinished, since := p.tracker.Outstanding.Len(); unfinished > 0 {
		s.records += unfinished
		s.waitingSince = since
	}

	// Only HandlerTimeout and a flow's reports use the oldest work, so no other handler is asked for it.
	isWorkWatched := p.w.HandlerTimeout > 0 || p.flowWaits.Load() != nil
	if monitor := p.workMonitor.Load(); monitor != nil && isWorkWatched {
		s.work.since, s.work.description = monitor.oldest()
	}
	return s
}

// partitionSample is the watchdog's view of a partition at one moment.
type partitionSample struct {
	partition  *Partition
	at         time.Time
	hasHandler bool           // false once the ownership has ended
	handler    progressSample // zero without a handler
	served     *stall.Sample  // nil unless the partition is served
}

// sample also covers an ownership that has ended, because a stall can span several takeovers.
func (p *Partition) sample() partitionSample {
	s := partitionSample{partition: p, hasHandler: p.ownership.ReleaseReason() == nil}
	if s.hasHandler {
		s.handler = p.sampleProgress()
	}

	s.at = time.Now()
	if p.isServed() {
		s.served = new(p.stallFacts(s.handler, s.at).Sample(s.at))
		s.served.Throttling = p.w.Throttling()
	}
	return s
}

// checkStall updates the partition's stall status, and logs changes.
func (p *Partition) checkStall(s partitionSample) {
	p.noteSlowCall(s.handler.work, s.at)

	switch r, notify := p.history.Observe(&p.observed, s.served, s.at, p.w.ProgressTimeout); {
	case !notify: // there is no news, and logging at each check would flood the log
	case r == nil:
		p.ownership.Log.Info("the partition is no longer stalled")
	case r.Consuming:
		p.ownership.Log.Warn("the committed offset is stalled while the handler keeps polling; if it holds records back on purpose, raise ProgressTimeout",
			"for", r.Stalled.Round(time.Second), "waiting_for", r.WaitingFor)
	default:
		p.ownership.Log.ErrorContext(repeats.Limited, "the partition is stalled: it has input but makes no progress", "for", r.Stalled.Round(time.Second), "waiting_for", r.WaitingFor)
	}
}

// recordAllowance is how long a handler without HandlerTimeout may take for each record of a large poll. Nothing shows its
// progress if it finishes them all together.
const recordAllowance = 100 * time.Millisecond

// stallFacts collects the progress of a served partition, and everything that it could be waiting for.
func (p *Partition) stallFacts(handler progressSample, now time.Time) stall.Facts {
	w := p.w
	inputs, writes := p.sampler.Sample(p.tracker.Outstanding, w.FetchMaxWait, now), p.tracker.PendingWrites()

	// This precedes the early return, or the next write would seem to have been pending for the whole idle time.
	if writes == 0 || p.writingSince.IsZero() {
		p.writingSince = now
	}
	if !inputs.Pending { // without pending input, no wait is a stall
		return stall.Facts{Inputs: inputs.Sample}
	}

	f := stall.Facts{
		Inputs: inputs.Sample, Timeout: w.ProgressTimeout, HandlerAllowance: w.HandlerAllowance(), CommitInterval: w.CommitInterval,
		Work: handler.work.description, WorkSince: handler.work.since,
		HandlerBlocked: handler.waitsForOthers, HandlerProgress: handler.lastProgress,
		PollingPaused: p.tracker.Outstanding.Full(), Polling: p.Polls.Within(w.ProgressTimeout),
		Writes: writes, WritingSince: p.writingSince, LastCommit: p.ownership.Commit.LastCommit(), UncommittedSince: inputs.UncommittedSince,
	}

	// A handler that reports its own waits knows why a record is unfinished. For any other, only the offset can be named.
	if flowWaits := p.flowWaits.Load(); flowWaits != nil {
		f.Flow = (*flowWaits)()
	} else if in := inputs.Unfinished; in != nil {
		f.UnfinishedTopic, f.UnfinishedOffset = in.Topic.Name, in.Offsets.Committable().Offset

		// A handler that is in Poll again is no longer working through its last poll, so it gets no extra time for that.
		if w.HandlerTimeout == 0 && !p.Polls.Running() {
			f.HandlerAllowance = max(f.HandlerAllowance, time.Duration(p.tracker.Outstanding.UnfinishedPoll())*recordAllowance)
		}
	}

	if lease := p.ownership.Lease.Load(); lease != nil {
		f.CopyBlocked = lease.Blocked() != nil
	}
	return f
}
