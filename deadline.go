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

// RecoveryStalledError means that a recovery made no progress for
// RecoveryStallTimeout, or cannot make any. Its Diagnosis was made from live
// look-ups when the error was.
type RecoveryStalledError struct {
	Topic     string // snapshot topic
	Partition int32
	Target    int64         // the high watermark captured when the recovery began; -1: not captured
	Position  int64         // the next offset to read; -1: none yet
	Stalled   time.Duration // since the last progress
	Diagnosis Diagnosis
	Cause     error // the last error of a request, if any
}

func (e *RecoveryStalledError) Error() string {
	var b strings.Builder
	d := &e.Diagnosis
	fmt.Fprintf(&b, "persistence: recovery of partition %d of snapshot topic %s made no progress for %v (%v)\nposition %d, target %d, log start %d, last stable offset %d, high watermark %d",
		e.Partition, e.Topic, e.Stalled.Round(time.Millisecond), d.Condition, e.Position, e.Target, d.LogStart, d.LastStableOffset, d.HighWatermark)
	if e.Cause != nil {
		fmt.Fprintf(&b, "\nlast error: %v", e.Cause)
	}
	fmt.Fprintf(&b, "\n%v", d) // last, since it may end in a command
	return b.String()
}

func (e *RecoveryStalledError) Unwrap() error { return e.Cause }

// warnIfBlocked logs why a recovery has to wait, unless the cause has gone in the meantime.
func warnIfBlocked(log *slog.Logger, f diagnose.Facts, timeout time.Duration) {
	if d := conclude(f); d.Condition != Readable {
		log.Warn("recovery is waiting for the snapshot partition to become readable", "target", f.Target,
			"last_stable_offset", d.LastStableOffset, "waits_at_most", timeout, "condition", d.Condition, "diagnosis", d)
	}
}

func newStalledError(f diagnose.Facts, position int64, stalled time.Duration, cause error) error {
	d := conclude(f)
	if d.Condition == Readable {
		d.Condition = ConditionUnknown
		d.Finding += " now; the cause of the stall is unknown"
	}
	return &RecoveryStalledError{Topic: f.Topic, Partition: f.Partition, Target: f.Target, Position: position, Stalled: stalled, Diagnosis: d, Cause: cause}
}

// A handler that is stuck, in a deadlock or a call that never returns, would keep
// its partition for ever: the group hears only heartbeats, and kgo has no
// max.poll.interval.ms. The watchdog looks at each partition now and then:
// records wait for the handler, and for a while it has neither polled, nor
// advanced, nor had a write under way. A write that takes long is no sign of it:
// that has deadlines of its own. A handler that works beside Poll says how long
// that has taken.

// StuckChoice is what HandlerTimeout does about a handler that is stuck.
type StuckChoice int

const (
	// Report logs it as an error, calls Trace.HandlerStuck, and makes
	// Health.Alive fail.
	Report StuckChoice = iota
	// EndRun does so, and Run gives all partitions up and ends with a
	// *HandlerStuckError: one partition alone cannot be given back to a group.
	EndRun
)

func (c StuckChoice) String() string {
	if c < 0 || int(c) >= len(stuckChoices) {
		return fmt.Sprintf("StuckChoice(%d)", int(c))
	}
	return stuckChoices[c]
}

var stuckChoices = [...]string{"Report", "EndRun"}

// HandlerStuckError says that a handler makes no progress.
type HandlerStuckError struct {
	Topic     string
	Partition int32
	Records   int           // that wait for it, at least
	Stuck     time.Duration // since its last sign of progress, or since it began with Doing
	Doing     string        // what it has done since, if it does that beside Poll: see Partition.Watch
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

// piece is one piece of the work that a handler does beside Poll.
type piece struct {
	since time.Time // zero: there is none
	what  string
}

func (p piece) is(other piece) bool { return p.since.Equal(other.since) && p.what == other.what }

// beside is how a handler tells of that work.
type beside struct {
	oldest func() (time.Time, string)
	stuck  func(time.Time)
}

// Watch has HandlerTimeout look at work that the handler does beside Poll as well: a handler that polls
// all the time looks alive, whatever became of the records. oldest says since when the oldest piece
// of it is under way and what it is, for people ("folding event 12, key \"k\""); the zero time: none is.
// stuck, which may be nil, is called once for a piece that has been under way for longer than the
// timeout, so that the handler can go on without it. Pieces that stand still one after another are
// each found; two are the same if since and what are.
//
// Both are called by another goroutine, not at the same time, and must not block. Without
// HandlerTimeout, and while the partition is being given up, they are not called. Watch is called at
// most once for a handle, before the first Poll.
func (p *Partition) Watch(oldest func() (since time.Time, what string), stuck func(since time.Time)) {
	p.beside.Store(&beside{oldest, stuck})
}

// signs are a handler's last signs of progress.
type signs struct {
	records int       // that wait
	waiting time.Time // since when there are some
	last    time.Time // progress
	waits   bool      // for a write, or in Poll for another input
	work    piece     // the oldest beside Poll
}

// stuck is how long a handler has made no progress; 0 if there is none to make.
func (s signs) stuck(now time.Time) time.Duration {
	if s.records == 0 || s.waits {
		return 0
	}
	return now.Sub(wait.Later(s.last, s.waiting))
}

// moves notes a sign of progress.
func (p *Partition) moves() { p.moved.Store(time.Now().UnixNano()) }

func (p *Partition) signs() signs {
	s := signs{last: time.Unix(0, p.moved.Load()), waits: p.writes.Load() > 0 || p.inputs.Merging.Load()}
	s.records, s.waiting = p.inputs.Backlog()
	if b := p.beside.Load(); b != nil {
		s.work.since, s.work.what = b.oldest()
	}
	return s
}

// watchLoop looks at all handlers.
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

// watch judges one handler.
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
		return // told already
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
