package persistence

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/wait"
)

// RecoveryStalledError reports that a recovery made no progress for [RecoveryStallTimeout], or
// cannot make any. Its Diagnosis gives the cause and the remedy, based on broker lookups at the time
// of the failure.
type RecoveryStalledError struct {
	Topic     string // snapshot topic
	Partition int32
	Target    int64         // high watermark when the recovery began; -1 if unknown
	Position  int64         // next offset to read; -1 if reading has not started
	Stalled   time.Duration // time since the last progress
	Diagnosis Diagnosis
	Cause     error // last request error, or nil
}

func (e *RecoveryStalledError) Error() string {
	var b strings.Builder
	d := &e.Diagnosis
	fmt.Fprintf(&b, "persistence: recovery of partition %d of snapshot topic %s made no progress for %v (%v)\nposition %d, target %d, log start %d, last stable offset %d, high watermark %d",
		e.Partition, e.Topic, e.Stalled.Round(time.Millisecond), d.Condition, e.Position, e.Target, d.LogStart, d.LastStableOffset, d.HighWatermark)
	if e.Cause != nil {
		fmt.Fprintf(&b, "\nlast error: %v", e.Cause)
	}
	fmt.Fprintf(&b, "\n%v", d) // last, because it may end in a command to copy
	return b.String()
}

func (e *RecoveryStalledError) Unwrap() error { return e.Cause }

// warnIfBlocked logs why a recovery is waiting, unless the partition has become readable.
func warnIfBlocked(log *slog.Logger, f diagnose.Facts, timeout time.Duration) {
	if d := conclude(f); d.Condition != Readable {
		log.Warn("recovery is waiting for the snapshot partition to become readable", "target", f.Target,
			"last_stable_offset", d.LastStableOffset, "waits_at_most", timeout, "condition", d.Condition, "diagnosis", d)
	}
}

// newStalledError returns a *RecoveryStalledError with a diagnosis of the facts.
func newStalledError(f diagnose.Facts, position int64, stalled time.Duration, cause error) error {
	d := conclude(f)
	if d.Condition == Readable {
		d.Condition = ConditionUnknown
		d.Finding += " now; the cause of the stall is unknown"
	}
	return &RecoveryStalledError{Topic: f.Topic, Partition: f.Partition, Target: f.Target, Position: position, Stalled: stalled, Diagnosis: d, Cause: cause}
}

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
	if c < 0 || int(c) >= len(stuckChoices) {
		return fmt.Sprintf("StuckChoice(%d)", int(c))
	}
	return stuckChoices[c]
}

var stuckChoices = [...]string{"Report", "EndRun"}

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
	since := fmt.Sprintf("%d records are waiting, and it has not polled, advanced or written for %v", e.Records, stuck)
	if e.Doing != "" {
		since = fmt.Sprintf("%s has taken %v so far", e.Doing, stuck)
	}
	return fmt.Sprintf("persistence: the handler of partition %d of %s is stuck: %s; "+
		"take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked", e.Partition, e.Topic, since)
}

// workItem identifies one unit of a handler's background work.
type piece struct {
	since time.Time // start time; zero if no work is in progress
	what  string
}

func (p piece) is(other piece) bool { return p.since.Equal(other.since) && p.what == other.what }

// workMonitor holds the callbacks passed to Partition.Watch.
type beside struct {
	oldest func() (time.Time, string)
	stuck  func(time.Time)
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
// called without HandlerTimeout, or while the partition is being released. Call Watch at most once
// per handle, before the first Poll.
func (p *Partition) Watch(oldest func() (since time.Time, what string), stuck func(since time.Time)) {
	p.beside.Store(&beside{oldest, stuck})
}

// progressSample is the watchdog's view of a handler at one moment.
type signs struct {
	records int       // number of records waiting to be polled
	waiting time.Time // since when records have been waiting
	last    time.Time // when the handler last polled, advanced or finished a write
	waits   bool      // the handler is waiting for a write, or in Poll for another input
	work    piece     // the oldest background work in progress
}

// stalledFor returns how long the handler has left records waiting without making progress. It
// returns 0 if there are no records or the handler is waiting for the library.
func (s signs) stuck(now time.Time) time.Duration {
	if s.records == 0 || s.waits {
		return 0
	}
	return now.Sub(wait.Later(s.last, s.waiting))
}

// markProgress records that the handler has just made progress.
func (p *Partition) moves() { p.moved.Store(time.Now().UnixNano()) }

func (p *Partition) signs() signs {
	s := signs{last: time.Unix(0, p.moved.Load()), waits: p.writes.Load() > 0 || p.inputs.Merging.Load()}
	s.records, s.waiting = p.inputs.Backlog()
	if b := p.beside.Load(); b != nil {
		s.work.since, s.work.what = b.oldest()
	}
	return s
}

// watchdogLoop checks all handlers four times per HandlerTimeout until ctx is canceled. It returns
// at once if that option is not set.
func (m *Module) watchLoop(ctx context.Context) {
	if m.cfg.handlerTimeout == 0 {
		return
	}
	wait.Every(ctx, m.cfg.handlerTimeout/4, func() {
		for _, p := range m.assigned.Handles() {
			if p.giveUpReason() == nil {
				m.watch(p, p.signs(), time.Now())
			}
		}
	})
}

// checkHandler updates the stuck status of a handler, and applies the StuckChoice once for each new
// stall.
func (m *Module) watch(p *Partition, s signs, now time.Time) {
	stuck, found := s.stuck(now), piece{}
	if !s.work.since.IsZero() && now.Sub(s.work.since) >= m.cfg.handlerTimeout {
		stuck, found = now.Sub(s.work.since), s.work
	}
	if stuck < m.cfg.handlerTimeout {
		if p.stuck.Swap(nil) != nil {
			p.log.Info("the handler is no longer stuck")
		}
		return
	}
	e := &HandlerStuckError{Topic: p.Topic(), Partition: p.id, Records: s.records, Stuck: stuck, Doing: found.what}
	if p.stuck.Swap(e) != nil && found.is(p.found) {
		return // already reported
	}
	p.found = found
	p.log.Error("the handler is stuck", "records", s.records, "for", stuck.Round(time.Millisecond), "doing", found.what, "then", m.cfg.stuckChoice)
	m.cfg.trace.HandlerStuck(*e)
	if b := p.beside.Load(); b != nil && b.stuck != nil && !found.since.IsZero() {
		b.stuck(found.since)
	}
	if m.cfg.stuckChoice == EndRun {
		m.fail(e)
	}
}
