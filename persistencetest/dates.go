package persistencetest

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
)

// This file decides whether and when the virtual clock moves from the year 2000 to the date of a test's events.
// Cluster.adoptDate and newScenarioRun move it.
//
// The clock moves at most once, and only while no broker, client or member is running. Each of their tickers would otherwise fire
// for all the years between.

const dateAdvice = "To move the virtual clock to the date of your events, set each record's Timestamp to its event's date. " +
	"In a Bubble, produce the first event before Cluster.Kafka, and before or directly after Cluster.Start"

// presentDayOf returns the date that the clock must reach so that no event is in the future. found is false unless the first
// event with a timestamp is dated in the present day, because any other test is written for a clock in 2000.
func presentDayOf(events []*kgo.Record) (latest time.Time, found bool) {
	first := slices.IndexFunc(events, hasTimestamp)
	if first < 0 || !timing.IsPresentDay(events[first].Timestamp) {
		return time.Time{}, false
	}

	for _, e := range events {
		if timing.IsPresentDay(e.Timestamp) {
			latest = wait.Later(latest, e.Timestamp.UTC()) // UTC drops the reading of the real monotonic clock
		}
	}
	return latest, true
}

func hasTimestamp(e *kgo.Record) bool { return !e.Timestamp.IsZero() }

// clockGate keeps members from starting while the clock moves, and the clock from moving afterwards. It is safe for concurrent use.
type clockGate struct {
	lock        chan struct{} // guards isDateFinal; virtual time does not pass while a goroutine waits for a mutex
	isDateFinal bool
}

func newClockGate() *clockGate { return &clockGate{lock: make(chan struct{}, 1)} }

// setDateOnce calls move and returns true, unless the date is already final. A concurrent call waits until move has returned.
func (g *clockGate) setDateOnce(move func()) (wasFree bool) {
	g.lock <- struct{}{}
	defer func() { <-g.lock }()

	if g.isDateFinal {
		return false
	}
	g.isDateFinal = true
	move()
	return true
}

func (g *clockGate) keepCurrentDate() { g.setDateOnce(func() {}) }

func (g *clockGate) canSetDate() bool {
	g.lock <- struct{}{}
	defer func() { <-g.lock }()
	return !g.isDateFinal
}
