package stats

import (
	"log/slog"
	"sync"
	"time"

	"github.com/kafkafence/persistence/flow/internal/failure"
	"github.com/kafkafence/persistence/internal/usercode"
)

// DeadLetterLogger logs dead letters, with one summary line per deadLetterLogInterval. It is safe
// for concurrent use.
type DeadLetterLogger struct {
	AsError func(*failure.Failure) error // see call.Spec.AsError

	mu         sync.Mutex
	nextLog    time.Time
	unlogged   int
	logLatest  func()      // logs the latest dead letter and the unlogged count
	flushTimer *time.Timer // calls Flush at the end of the interval
	partitions int         // number of partitions being processed
}

const deadLetterLogInterval = 10 * time.Second

// report passes a dead letter to the user's callback, which may be nil, and logs it now or in the
// next summary.
func (l *DeadLetterLogger) report(log *slog.Logger, callback func(*failure.Failure), e *failure.Failure) {
	if callback != nil {
		if err := usercode.Guard(func() error { callback(e); return nil }); err != nil {
			log.Error("DeadLettered failed", "error", err)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unlogged++
	l.logLatest = func() {
		log.Warn("dead letter", "input", e.Topic, "error", l.AsError(e), "letters", l.unlogged)
		l.nextLog = time.Now().Add(deadLetterLogInterval)
		l.unlogged = 0
	}
	if wait := time.Until(l.nextLog); wait <= 0 {
		l.logLatest()
	} else if l.flushTimer == nil {
		l.flushTimer = time.AfterFunc(wait, l.Flush)
	}
}

// Flush logs the summary of any unlogged dead letters.
func (l *DeadLetterLogger) Flush() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.unlogged > 0 {
		l.logLatest()
	}
	if l.flushTimer != nil {
		l.flushTimer.Stop()
		l.flushTimer = nil
	}
}

// addPartition registers a partition until remove is called. Removing the last partition flushes the
// log.
func (l *DeadLetterLogger) addPartition() (remove func()) {
	count := func(n int) (left int) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.partitions += n
		return l.partitions
	}
	count(1)
	return func() {
		if count(-1) == 0 {
			l.Flush()
		}
	}
}
