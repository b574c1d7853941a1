package engine

import (
	"errors"
	"log/slog"
	"math/bits"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/flow/internal/lateness"
	"github.com/kafkafence/persistence/internal/usercode"
	"github.com/kafkafence/persistence/internal/wait"
)

// Stats is the engine's copy of flow.Stats, which has the documentation.
type Stats struct {
	Calls         Durations
	DeadLetters   map[string]uint64
	InFlight      int
	Keys, Unsaved int
	TimersDue     int
	LateEvents    uint64
	Watermark     time.Time
}

// Durations is the engine's copy of flow.Durations, which has the documentation.
type Durations struct {
	Total   time.Duration
	Buckets [13]uint64
}

// Add adds the calls of another histogram.
func (d *Durations) Add(more Durations) {
	d.Total += more.Total
	for i, n := range more.Buckets {
		d.Buckets[i] += n
	}
}

// LowerWatermark returns the earlier of two watermarks. The zero time stands for none.
func LowerWatermark(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

// durationHistogram is a Durations that can be read while it is updated.
type durationHistogram struct {
	total   atomic.Int64
	buckets [len(Durations{}.Buckets)]atomic.Uint64
}

func (h *durationHistogram) observe(d time.Duration) {
	h.total.Add(int64(d))
	h.buckets[min(max(bits.Len64(uint64(max(d-1, 0)/time.Microsecond))-1, 0)/2, len(h.buckets)-1)].Add(1)
}

func (h *durationHistogram) addTo(to *Durations) {
	to.Total += time.Duration(h.total.Load())
	for i := range h.buckets {
		to.Buckets[i] += h.buckets[i].Load()
	}
}

// statsRegistry aggregates Stats over the current and past partitions of a flow or transform. It is safe
// for concurrent use.
type statsRegistry struct {
	mu          sync.Mutex
	released    Durations            // call durations of partitions that are no longer owned
	live        map[int]func(*Stats) // per owned partition, a function that adds its metrics
	nextID      int
	deadLetters map[string]uint64
	logger      deadLetterLogger

	lateEvents  atomic.Uint64
	lateLogged  wait.AtomicTime // when a late event was last logged
	timeNotices timeNotices
	origins     lateness.Origins // of the times that Rekey has forwarded
}

// addPartition includes a partition's metrics until remove is called. Its call durations are kept
// afterwards.
func (f *statsRegistry) addPartition(add func(*Stats)) (remove func()) {
	removeFromLogger := f.logger.addPartition()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.live == nil {
		f.live = make(map[int]func(*Stats))
	}
	id := f.nextID
	f.nextID++
	f.live[id] = add
	return func() {
		defer removeFromLogger()
		f.mu.Lock()
		defer f.mu.Unlock()
		delete(f.live, id)
		var last Stats
		add(&last)
		f.released.Add(last.Calls)
	}
}

var deadLetterCauses = [...]string{"error", "panic", "timer", "no key", "refused"}

// reportDeadLetter counts and logs a committed dead letter, and passes it to the user's callback.
func (f *statsRegistry) reportDeadLetter(log *slog.Logger, callback func(*Failure), e *Failure) {
	f.count(e)
	f.logger.report(log, callback, e)
}

func (f *statsRegistry) count(e *Failure) {
	cause := "error"
	_, panics := errors.AsType[*usercode.PanicError](e.Err)
	_, refused := errors.AsType[unwritableError](e.Err)
	switch {
	case errors.Is(e.Err, ErrNoKey):
		cause = "no key"
	case refused:
		cause = "refused"
	case e.Timer != "":
		cause = "timer"
	case panics:
		cause = "panic"
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.deadLetters == nil {
		f.deadLetters = make(map[string]uint64)
	}
	f.deadLetters[cause]++
}

func (f *statsRegistry) stats() Stats {
	f.mu.Lock()
	defer f.mu.Unlock()
	s := Stats{Calls: f.released, LateEvents: f.lateEvents.Load(), DeadLetters: make(map[string]uint64)}
	for _, cause := range deadLetterCauses {
		s.DeadLetters[cause] = f.deadLetters[cause]
	}
	for _, add := range f.live {
		add(&s)
	}
	return s
}
