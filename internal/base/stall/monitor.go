package stall

import (
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// Report describes a stalled partition.
type Report struct {
	Stalled     time.Duration // how long input has been pending without progress
	Reasons     []string      // the distinct Reasons of the waits, sorted
	WaitingFor  string        // the descriptions of the waits
	Consuming   bool          // see Sample.Consuming
	sharedUntil time.Time     // how long the report outlasts its ownership
	owner       *Ownership
}

// reminderInterval is the time between two notifications about the same stall.
const reminderInterval = 5 * time.Minute

// Monitor publishes the reports of a partition. One goroutine publishes, and any may call Current. The zero
// value is ready for use.
type Monitor struct {
	notified time.Time
	current  atomic.Pointer[Report]
}

// Current returns the report of the last sample, or nil if the partition is not stalled.
func (m *Monitor) Current() *Report { return m.current.Load() }

// publish sets the result of Current. notify is true when a stall begins or ends, and every few minutes while it lasts.
func (m *Monitor) publish(r *Report, now time.Time) (notify bool) {
	if r == nil {
		return m.current.Swap(nil) != nil
	}
	if notify = m.current.Swap(r) == nil || now.Sub(m.notified) >= reminderInterval; notify {
		m.notified = now
	}
	return notify
}

// newReport describes a stall that has lasted for idle, from the waits in a sample. If a wait is overdue, the
// report is not marked as Consuming, because more than the application's unfinished records holds the offset
// back.
func newReport(s Sample, idle time.Duration) *Report {
	if len(s.Waits) == 0 {
		s.Waits = []Wait{{Reason: Unknown, For: "an unknown cause; take a goroutine dump (SIGQUIT or net/http/pprof) and report it"}}
	}
	var reasons, descriptions []string
	for _, w := range s.Waits {
		s.Consuming = s.Consuming && !w.Overdue
		reasons, descriptions = append(reasons, string(w.Reason)), append(descriptions, w.For)
	}
	slices.Sort(reasons)

	waitingFor := strings.Join(descriptions, ", and for ")
	if s.Throttling != "" {
		waitingFor += "; " + s.Throttling
	}
	return &Report{Stalled: idle, Reasons: slices.Compact(reasons), WaitingFor: waitingFor, Consuming: s.Consuming}
}

// Calls tracks the calls of a blocking function. The zero value is ready for concurrent use.
type Calls struct {
	running  atomic.Int32
	returned wait.AtomicTime
}

func (c *Calls) Begin() { c.running.Add(1) }

func (c *Calls) End() {
	c.returned.Store(time.Now())
	c.running.Add(-1)
}

func (c *Calls) Running() bool { return c.running.Load() > 0 }

// Within reports whether a call is running, or has returned less than d ago.
func (c *Calls) Within(d time.Duration) bool {
	return c.Running() || time.Since(c.returned.Load()) < d
}

// Section times code that one goroutine runs at a time. The zero value is ready, and any goroutine may call Elapsed.
type Section struct{ entered atomic.Pointer[time.Time] }

// Enter starts the clock, until leave is called.
func (s *Section) Enter() (leave func()) {
	now := new(time.Now())
	s.entered.Store(now)
	return func() { s.entered.CompareAndSwap(now, nil) }
}

// Elapsed returns how long the code has been running, or 0 if it is not.
func (s *Section) Elapsed() time.Duration {
	if entered := s.entered.Load(); entered != nil {
		return time.Since(*entered)
	}
	return 0
}
