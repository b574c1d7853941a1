package persistence

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// This file holds the watchdog, which enforces the deadlines of a served partition: HandlerTimeout for a
// stuck handler, and ProgressTimeout for a stall of any cause (see internal/stall).
//
// A stuck handler would keep its partition indefinitely, because kgo keeps sending heartbeats and has
// no max.poll.interval.ms. The watchdog therefore samples each partition. A handler is stuck if records
// are waiting and it has not polled, advanced or written for HandlerTimeout, or if background work
// reported through Partition.Watch has run for that long. Waiting for a write or a recovery does not
// count, because those have their own timeouts.

// StuckChoice selects what [HandlerTimeout] does about a stuck handler.
type StuckChoice int

const (
	// Report logs an error, calls Trace.HandlerStuck, and makes Health.Alive fail.
	Report StuckChoice = iota
	// EndRun does the same as Report, and also shuts Run down with a *HandlerStuckError. All partitions
	// are released, because a member cannot return a single partition to the group.
	EndRun
)

func (c StuckChoice) String() string {
	if c < 0 || int(c) >= len(stuckChoiceNames) {
		return fmt.Sprintf("StuckChoice(%d)", int(c))
	}
	return stuckChoiceNames[c]
}

var stuckChoiceNames = [...]string{"Report", "EndRun"}

// HandlerStuckError reports that a handler made no progress for [HandlerTimeout].
type HandlerStuckError struct {
	Topic     string
	Partition int32
	Records   int           // lower bound on the number of records waiting for the handler
	Stuck     time.Duration // time since the last progress, or since the work in Doing began
	Doing     string        // the stuck background work (see Partition.Watch), or empty
}

func (e *HandlerStuckError) Error() string {
	stuck := e.Stuck.Round(time.Millisecond)
	detail := fmt.Sprintf("%d records are waiting, and it has not polled, advanced or written for %v", e.Records, stuck)
	if e.Doing != "" {
		detail = fmt.Sprintf("%s has taken %v so far", e.Doing, stuck)
	}
	return fmt.Sprintf("persistence: the handler of partition %d of %s is stuck: %s; "+
		"take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked", e.Partition, e.Topic, detail)
}

// Watch extends [HandlerTimeout] to work that the handler runs in the background. Without it, a
// handler that keeps polling looks healthy even if its workers are stuck.
//
// oldest returns the start time and a description of the oldest work item in progress, such as
// "folding event 12", or the zero time if there is none. stuck, which may be nil, is called once for
// each item that exceeds the timeout, so that the handler can continue without it. An item is
// identified by its start time and description, so consecutive stuck items are each reported.
//
// Both functions are called sequentially from another goroutine and must not block. They are not
// called while the partition is being released, nor without HandlerTimeout unless the handler is a
// flow. Call Watch at most once per handle, before the first Poll.
//
// Watch is a hook for frameworks built on this package. Package flow calls it for its users.
func (p *Partition) Watch(oldest func() (since time.Time, description string), stuck func(since time.Time)) {
	p.workMonitor.Store(&workMonitor{oldest, stuck})
}

// workItem identifies one unit of a handler's background work.
type workItem struct {
	since       time.Time // start time; zero if no work is in progress
	description string
}

func (p workItem) equal(other workItem) bool {
	return p.since.Equal(other.since) && p.description == other.description
}

// workMonitor holds the callbacks passed to Partition.Watch.
type workMonitor struct {
	oldest func() (time.Time, string)
	stuck  func(time.Time)
}

// progressSample is the watchdog's view of a handler at one moment.
type progressSample struct {
	records      int       // number of records waiting to be polled, or for Done
	waitingSince time.Time // since when records have been waiting
	lastProgress time.Time // when the handler last polled, advanced or finished a write
	blocked      bool      // the handler is waiting for a write, a recovery or another system, or in Poll for another input
	queueMoved   time.Time // see consumer.LoopQueue.MovedAt
	work         workItem  // the oldest background work in progress
}

// stalledFor returns how long the handler has left records waiting without making progress. It
// returns 0 if there are no records or the handler is waiting for the library.
func (s progressSample) stalledFor(now time.Time) time.Duration {
	if s.records == 0 || s.blocked {
		return 0
	}
	return now.Sub(wait.Later(wait.Later(s.lastProgress, s.queueMoved), s.waitingSince))
}

// markProgress records that the handler has just made progress.
func (p *Partition) markProgress() { p.lastProgress.Store(time.Now()) }

func (p *Partition) sampleProgress() progressSample {
	isInterrupted := p.isWaitingForExternal() // read before lastProgress, which the end of an outage sets first
	s := progressSample{lastProgress: p.lastProgress.Load(), blocked: p.activeCalls.Load() > 0 || p.submitter.Pending() || p.inputs.Merging.Load()}
	s.blocked = p.m.blockingRecovers.Running() || isInterrupted || s.blocked
	s.lastProgress = wait.Later(s.lastProgress, p.m.blockingRecovers.LastReturn())
	s.records, s.waitingSince = p.inputs.Backlog()
	if n, since := p.outstanding.Len(); n > 0 {
		s.records, s.waitingSince = s.records+n, since
	}
	if monitor := p.workMonitor.Load(); monitor != nil && (p.m.cfg.handlerTimeout > 0 || p.progress.flowWaits.Load() != nil) {
		s.work.since, s.work.description = monitor.oldest()
	}
	return s
}

// watchdogLoop checks all partitions for a stall twelve times per ProgressTimeout, and for a stuck handler four
// times per HandlerTimeout if that is set. It returns when ctx is canceled.
func (m *Module) watchdogLoop(ctx context.Context) {
	interval := m.cfg.progressTimeout / 12
	if m.cfg.handlerTimeout > 0 {
		interval = min(interval, m.cfg.handlerTimeout/4)
	}
	var queue consumer.LoopQueue
	wait.Every(ctx, interval, func() {
		defer m.watching.Enter()()
		handles := m.assigned.Handles()
		outstanding := make([]*consumer.Outstanding, len(handles))
		for i, p := range handles {
			outstanding[i] = p.outstanding
		}
		queue.Sample(outstanding, time.Now())
		for _, p := range handles {
			if p.releaseReason() != nil {
				p.checkStall(progressSample{}, time.Now())
				continue
			}
			s, now := p.sampleProgress(), time.Now()
			s.queueMoved = queue.MovedAt(p.outstanding)
			if m.cfg.handlerTimeout > 0 {
				m.checkHandler(p, s, now)
			}
			p.checkStall(s, now)
		}
	})
}

// checkHandler updates the stuck status of a handler, and applies the StuckChoice once for each new
// stall.
func (m *Module) checkHandler(p *Partition, s progressSample, now time.Time) {
	stalledFor, stuckItem := s.stalledFor(now), workItem{}
	if !s.work.since.IsZero() && now.Sub(s.work.since) >= m.cfg.handlerTimeout {
		stalledFor, stuckItem = now.Sub(s.work.since), s.work
	}
	if stalledFor < m.cfg.handlerTimeout {
		if p.stuck.Swap(nil) != nil {
			p.log.Info("the handler is no longer stuck")
		}
		return
	}
	e := &HandlerStuckError{Topic: p.Topic(), Partition: p.id, Records: s.records, Stuck: stalledFor, Doing: stuckItem.description}
	if p.stuck.Swap(e) != nil && stuckItem.equal(p.reportedWork) {
		return // already reported
	}
	p.reportedWork = stuckItem
	p.log.Error("the handler is stuck", "records", s.records, "for", stalledFor.Round(time.Millisecond), "doing", stuckItem.description, "then", m.cfg.stuckChoice)
	m.cfg.trace.HandlerStuck(*e)
	if monitor := p.workMonitor.Load(); monitor != nil && monitor.stuck != nil && !stuckItem.since.IsZero() {
		monitor.stuck(stuckItem.since)
	}
	if m.cfg.stuckChoice == EndRun {
		m.fail(e)
	}
}

// progressState is the state of a partition's stall detection.
type progressState struct {
	history   *stall.History // shared with the partition's other ownerships
	ownership stall.Ownership
	polls     stall.Calls                       // the calls of Partition.Poll
	flowWaits atomic.Pointer[func() stall.Flow] // nil unless the handler is a flow or a transform

	// Only the watchdog uses these fields.
	inputs       consumer.Sampler
	writingSince time.Time // the last sample without pending writes
}

// handlerAllowance returns how long the application's code may take before the time counts toward a stall.
// Without HandlerTimeout, it is the default of Kafka's max.poll.interval.ms.
func (c *config) handlerAllowance() time.Duration { return cmp.Or(c.handlerTimeout, 5*time.Minute) }

// recordAllowance is how long a handler without HandlerTimeout may take for each record of a large poll. Nothing shows its
// progress if it finishes them all together.
const recordAllowance = 100 * time.Millisecond

// blockedCallback returns an error if the application's code is holding up the whole member, which may have no partition
// that could report it.
func (m *Module) blockedCallback() error {
	const format = "persistence: the member is stalled: %s has not returned for %v; take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked"
	cfg := &m.cfg
	if d := m.rebalancing.Elapsed(); d-cfg.handlerAllowance() > cfg.progressTimeout && d-cfg.revokeTimeout > cfg.progressTimeout {
		return fmt.Errorf(format, "a rebalance callback or Trace.GivenUp", d.Round(time.Second))
	}
	if d := m.watching.Elapsed(); d-cfg.handlerAllowance() > cfg.progressTimeout {
		return fmt.Errorf(format, "Trace.HandlerStuck, a function of Partition.Watch or the logger", d.Round(time.Second))
	}
	return nil
}

// checkStall updates the partition's stall status, and logs changes.
func (p *Partition) checkStall(handler progressSample, now time.Time) {
	var s *stall.Sample
	if p.isServed() {
		s = new(p.stallFacts(handler, now).Sample(now))
	}
	switch r, notify := p.progress.history.Observe(&p.progress.ownership, s, now, p.m.cfg.progressTimeout); {
	case !notify:
	case r == nil:
		p.log.Info("the partition is no longer stalled")
	case r.Consuming:
		p.log.Warn("the committed offset is stalled while the handler keeps polling; if it holds records back on purpose, raise ProgressTimeout",
			"for", r.Stalled.Round(time.Second), "waiting_for", r.WaitingFor)
	default:
		p.log.Error("the partition is stalled: it has input but makes no progress", "for", r.Stalled.Round(time.Second), "waiting_for", r.WaitingFor)
	}
}

// currentStall returns the watchdog's last report, unless it no longer applies.
func (p *Partition) currentStall() *stall.Report {
	r := p.progress.history.ReportFor(&p.progress.ownership, p.releaseReason() != nil)
	if r == nil || slices.Contains(r.Reasons, string(stall.Merge)) && !p.inputs.Merging.Load() {
		return nil
	}
	return r
}

// isServed reports whether the handler has polled, and no recovery is running for it.
func (p *Partition) isServed() bool {
	loading := p.cache.Loading()
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.polled && p.mu.state == stateOwned && !loading
}

// stallFacts collects the progress of a served partition, and everything that it could be waiting for.
func (p *Partition) stallFacts(handler progressSample, now time.Time) stall.Facts {
	m, cfg := p.m, &p.m.cfg
	inputs, writes := p.progress.inputs.Sample(p.outstanding, cfg.user.InputFetchWait(cfg.mergeWait), now), p.pendingWrites()
	if writes == 0 || p.progress.writingSince.IsZero() {
		p.progress.writingSince = now
	}
	if !inputs.Pending {
		return stall.Facts{Inputs: inputs.Sample}
	}
	f := stall.Facts{
		Inputs: inputs.Sample, Timeout: cfg.progressTimeout, HandlerAllowance: cfg.handlerAllowance(), CommitInterval: cfg.commitInterval,
		Work: handler.work.description, WorkSince: handler.work.since,
		HandlerBlocked: handler.blocked, HandlerProgress: handler.lastProgress, QueueMoved: handler.queueMoved,
		PollingPaused: p.outstanding.Full(), Polling: m.polls.Within(cfg.progressTimeout) || p.progress.polls.Within(cfg.progressTimeout),
		LoopRecovering: m.blockingRecovers.Running(), RecoveringPartition: m.blockingPartition.Load(),
		Writes: writes, WritingSince: p.progress.writingSince, LastCommit: p.commit.LastCommit(), UncommittedSince: inputs.UncommittedSince,
	}
	if flowWaits := p.progress.flowWaits.Load(); flowWaits != nil {
		f.Flow = (*flowWaits)()
	} else if in := inputs.Unfinished; in != nil {
		f.UnfinishedTopic, f.UnfinishedOffset = in.Topic.Name, in.Offsets.Committable().Offset
		if cfg.handlerTimeout == 0 && !p.progress.polls.Running() {
			f.HandlerAllowance = max(f.HandlerAllowance, time.Duration(p.outstanding.UnfinishedPoll())*recordAllowance)
		}
	}
	if lease := p.lease.Load(); lease != nil {
		f.CopyBlocked = lease.Blocked() != nil
	}
	return f
}

// leaderCheckLoop looks for readable input that is not being fetched, twice per ProgressTimeout, until ctx is
// canceled. That takes one request for each leader of an idle input. It also logs blocked callbacks, which can block the watchdog.
func (m *Module) leaderCheckLoop(ctx context.Context) {
	interval := m.cfg.progressTimeout / 2
	var blocked error
	wait.Every(ctx, interval, func() {
		before := blocked
		if blocked = m.blockedCallback(); blocked != nil && before == nil {
			m.cfg.logger.Error("a callback is blocking the member", "error", blocked)
		}
		ctx, cancel := context.WithTimeout(ctx, interval)
		defer cancel()
		var checks sync.WaitGroup
		for _, p := range m.assigned.Handles() {
			if p.isServed() {
				for _, in := range p.inputs.All {
					checks.Go(func() { in.CheckLeader(ctx) })
				}
			}
		}
		checks.Wait()
	})
}
