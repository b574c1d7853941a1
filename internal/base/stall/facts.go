package stall

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// Flow is what a flow or a transform reports about a partition.
type Flow struct {
	Waits           []Wait
	Draining        bool // see Sample.Draining
	Progress        Progress
	PersistInterval time.Duration
}

// Facts is what the watchdog has observed about a served partition at one moment.
type Facts struct {
	Inputs Sample // the progress of the inputs, with the waits for fetches and for the merge

	Timeout          time.Duration // ProgressTimeout
	HandlerAllowance time.Duration // how long the application's code may take
	CommitInterval   time.Duration

	Work      string    // describes the handler's oldest background work
	WorkSince time.Time // when Work began; zero if there is none
	Flow      Flow

	// UnfinishedTopic is an input with a fetched record that the handler has not finished. It is empty if there is
	// none, and for a flow or a transform.
	UnfinishedTopic  string
	UnfinishedOffset int64
	HandlerBlocked   bool      // the handler is waiting for the library
	HandlerProgress  time.Time // when the handler last polled, advanced or finished a write
	PollingPaused    bool      // MaxOutstandingRecords is reached
	Polling          bool      // the application has been in Poll within Timeout

	Writes           int       // the number of pending writes
	WritingSince     time.Time // the last sample without pending writes
	LastCommit       time.Time
	UncommittedSince time.Time // when a committable offset began to wait for its commit; zero if none does
	CopyBlocked      bool      // the local copy cannot read the committed snapshots back
}

// Sample returns the partition's progress, and everything that it is waiting for. Each wait says how long it
// may last before it counts toward a stall. A partition without pending input cannot be stalled, so Sample
// adds no waits for it.
func (f Facts) Sample(now time.Time) Sample {
	s := f.Inputs
	if !s.Pending {
		return s
	}
	s.Waits = slices.Clip(s.Waits)
	add := func(w Wait, format string, args ...any) {
		w.For = fmt.Sprintf(format, args...)
		s.Waits = append(s.Waits, w)
	}
	if !f.WorkSince.IsZero() {
		add(Wait{Reason: Handler, Allowed: f.HandlerAllowance, Since: f.WorkSince}, "%s, which began %v ago", f.Work, now.Sub(f.WorkSince).Round(time.Second))
	}
	s.Waits = append(s.Waits, f.Flow.Waits...)
	s.Working, s.Draining = !f.WorkSince.IsZero(), f.Flow.Draining
	if f.UnfinishedTopic != "" {
		allowed := f.HandlerAllowance
		if f.HandlerBlocked && now.Sub(f.HandlerProgress) > f.Timeout/12 {
			allowed = 0 // the handler is waiting for the library
		}
		add(Wait{Reason: Handler, Allowed: allowed}, "the handler to finish offset %d of %s", f.UnfinishedOffset, f.UnfinishedTopic)
		s.Working = true
		if f.PollingPaused {
			add(Wait{Reason: Backpressure}, "records to finish, because polling is paused at MaxOutstandingRecords")
		} else {
			s.Consuming = allowed > 0 && (f.Polling || now.Sub(f.HandlerProgress) < f.Timeout)
		}
	}
	if f.Writes > 0 {
		add(Wait{Reason: Commit, Overdue: now.Sub(wait.Later(f.WritingSince, f.LastCommit)) > f.Timeout/6}, "%d writes to commit", f.Writes)
	} else if !f.UncommittedSince.IsZero() {
		add(Wait{Reason: Commit, Allowed: f.CommitInterval, Since: f.UncommittedSince}, "the offset to be committed")
	}
	if f.CopyBlocked {
		add(Wait{Reason: Store}, "the local copy to read the committed snapshots back")
	}
	s.Budget = f.budget()
	s.Progress = f.progress(s.Waits, now)
	return s
}

// progress returns Flow.Progress, unless that would hide a fetch, a merge or a commit that is held up, which the flow cannot see.
func (f Facts) progress(waits []Wait, now time.Time) Progress {
	offsetIsOverdue := !f.UncommittedSince.IsZero() && now.Sub(f.UncommittedSince) > f.CommitInterval
	isHeldUp := offsetIsOverdue || slices.ContainsFunc(waits, func(w Wait) bool { return w.Overdue || w.Reason == Merge })
	if f.Flow.Progress == Advanced && isHeldUp {
		return ByOffsets
	}
	return f.Flow.Progress
}

// budget returns how long the partition may work without progress. That is the longest way of an event to its
// commit: a tick or a backoff before it, the event's own call, the Persist interval and the commit interval.
// The sum saturates instead of overflowing.
func (f Facts) budget() (total time.Duration) {
	before := f.HandlerAllowance
	for _, w := range f.Flow.Waits {
		if w.Reason == Handler {
			before = max(before, w.Allowed)
		}
	}
	for _, d := range []time.Duration{before, f.HandlerAllowance, f.Flow.PersistInterval, f.CommitInterval} {
		total += min(d, math.MaxInt64-total)
	}
	return total
}
