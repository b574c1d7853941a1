package flow

import (
	"errors"
	"log/slog"
	"math/bits"
	"sync"
	"sync/atomic"
	"time"
)

// Stats are figures of a flow or a transform, over all partitions that it serves in this process.
type Stats struct {
	// Calls are those of the user's code for an event or a timer, since the start of the process. The
	// retries of an event, and the pauses between them, are one call.
	Calls Durations
	// DeadLetters are those that were committed since the start of the process, by cause: "error",
	// "panic", "timer", "no key", and "refused" by the brokers. Each is there, also while it is 0.
	DeadLetters map[string]uint64
	// InFlight is how many events were taken and are not done: not folded, or, by a transform, not
	// committed.
	InFlight int
	// Keys is how many keys are in memory, and Unsaved how many of them have changes that are not
	// committed yet. Both are 0 for a transform.
	Keys, Unsaved int
	// TimersDue is how many keys have a timer whose time has come, and that was not called yet.
	TimersDue int
}

// Durations counts calls by how long they took.
type Durations struct {
	Total time.Duration
	// Buckets has the calls that took up to each Bound, and in the end the longer ones. Each call is in one.
	Buckets [13]uint64
}

// Count is how many calls there were.
func (d Durations) Count() (n uint64) {
	for _, b := range d.Buckets {
		n += b
	}
	return n
}

// Bound is what the calls of a bucket took at most: 4 µs for the first, and 4 times as much for each next
// one, up to 17 s. The last bucket has none.
func (d Durations) Bound(bucket int) time.Duration { return 4 * time.Microsecond << (2 * bucket) }

func (d *Durations) add(more Durations) {
	d.Total += more.Total
	for i, n := range more.Buckets {
		d.Buckets[i] += n
	}
}

// Add adds the figures of another flow.
func (s *Stats) Add(more Stats) {
	s.Calls.add(more.Calls)
	for cause, n := range more.DeadLetters {
		if s.DeadLetters == nil {
			s.DeadLetters = make(map[string]uint64)
		}
		s.DeadLetters[cause] += n
	}
	s.InFlight += more.InFlight
	s.Keys += more.Keys
	s.Unsaved += more.Unsaved
	s.TimersDue += more.TimersDue
}

// durationHistogram counts the calls of one goroutine after the other.
type durationHistogram struct {
	total   atomic.Int64
	buckets [len(Durations{}.Buckets)]atomic.Uint64
}

func (t *durationHistogram) observe(d time.Duration) {
	t.total.Add(int64(d))
	t.buckets[min(max(bits.Len64(uint64(max(d-1, 0)/time.Microsecond))-1, 0)/2, len(t.buckets)-1)].Add(1)
}

func (t *durationHistogram) addTo(to *Durations) {
	to.Total += time.Duration(t.total.Load())
	for i := range t.buckets {
		to.Buckets[i] += t.buckets[i].Load()
	}
}

// figures are what Stats needs from partitions that come and go.
type figures struct {
	mu          sync.Mutex
	released    Durations // of those that went
	live        map[int]func(*Stats)
	nextID      int
	deadLetters map[string]uint64
	logger      deadLetterLogger // of them
}

// addPartition has a partition's figures added to the others', until it is over.
func (f *figures) addPartition(add func(*Stats)) (remove func()) {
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
		f.released.add(last.Calls)
	}
}

var deadLetterCauses = [...]string{"error", "panic", "timer", "no key", "refused"}

// reportDeadLetter counts a dead letter, and tells people of it.
func (f *figures) reportDeadLetter(log *slog.Logger, callback func(*FoldError), e *FoldError) {
	f.count(e)
	f.logger.report(log, callback, e)
}

func (f *figures) count(e *FoldError) {
	cause := "error"
	_, panics := errors.AsType[*panicError](e.Err)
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

func (f *figures) stats() Stats {
	f.mu.Lock()
	defer f.mu.Unlock()
	s := Stats{Calls: f.released, DeadLetters: make(map[string]uint64)}
	for _, cause := range deadLetterCauses {
		s.DeadLetters[cause] = f.deadLetters[cause]
	}
	for _, add := range f.live {
		add(&s)
	}
	return s
}

// Stats returns the flow's present figures. It does not wait for folds.
func (f *Flow[S]) Stats() Stats { return f.figures.stats() }

// Stats returns the transform's present figures. It does not wait for Each.
func (t *Transformer) Stats() Stats { return t.figures.stats() }
