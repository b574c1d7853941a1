// Package txnsize adapts the size of a partition's transactions to how long they take. It does no I/O.
//
// Most of a transaction's cost is fixed, so a backlog wants large ones. But under a quota or on a slow link, a large one times
// out, and all its records are written again. So the limit starts low, and grows only as far as transactions of about that size
// have been fast. Small transactions never raise it, because they say nothing about the first one of a backlog.
package txnsize

import (
	"math"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// firstMemberBytes is shared by the first transactions of a member's partitions. It takes 10 s at 100 KiB/s.
	firstMemberBytes = 1 << 20
	// minBytes is the lowest limit for transactions that commit. Smaller ones would hardly be faster.
	minBytes = 64 << 10
	// minBytesAfterTimeout is the lowest limit of all.
	minBytesAfterTimeout = 4 << 10
	// maxGrowth is how much larger than a fast transaction the next may be. Kafka enforces a quota over about ten seconds, so
	// a transaction can be fast although it has exceeded the quota.
	maxGrowth = 4
	// maxFirstGrowth replaces maxGrowth if the transaction before was much smaller, so that no quota can have shown yet.
	maxFirstGrowth = 2
	// maxTimeout caps the timeout from which the durations derive, because kgo's timeouts for single requests do not grow with it.
	maxTimeout = time.Minute
)

// First returns the limit for the first transaction of each of a member's partitions.
func First(partitions int) int { return max(firstMemberBytes/max(partitions, 2), minBytes) }

// Limit is the size in bytes that a partition's next transaction should not exceed. It is safe for concurrent use. A nil Limit
// is unlimited.
type Limit struct {
	bytes  atomic.Int64
	target time.Duration // growth aims at transactions of this duration
	slow   time.Duration // a transaction that takes longer lowers the limit

	mu             sync.Mutex  // also held to change bytes
	last, previous transaction // those that Observe has got last
}

type transaction struct {
	bytes int
	took  time.Duration
}

// New returns a limit with the given initial value, for transactions with the given timeout.
func New(bytes int, timeout time.Duration) *Limit {
	timeout = min(timeout, maxTimeout)

	// By default, a single request times out after a third of that. Other partitions' requests can double its wait.
	l := &Limit{target: timeout / 8, slow: timeout / 6}
	l.bytes.Store(int64(bytes))
	return l
}

// Bytes returns the limit, which is positive.
func (l *Limit) Bytes() int {
	if l == nil {
		return math.MaxInt32
	}
	return int(l.bytes.Load())
}

// Observe adapts the limit to the time that the brokers took to accept a transaction's records.
func (l *Limit) Observe(bytes int, took time.Duration) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()

	l.previous = l.last
	l.last = transaction{bytes, took}

	if took > l.slow {
		l.lower(max(l.scale(bytes, took, 1), minBytes))
		return
	}
	l.grow(bytes, took)
}

// Grow follows Observe for the same transaction, and never lowers the limit. It is for a caller that counts more bytes than the brokers
// receive, and whose transactions could otherwise never be large enough to raise the limit.
func (l *Limit) Grow(bytes int, took time.Duration) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.grow(bytes, took)
}

// grow raises the limit toward the size that would take l.target, if the last two transactions were both fast.
// It judges by two transactions, because a quota does not delay the request that exceeds it, but the following
// requests. The caller holds mu.
func (l *Limit) grow(bytes int, took time.Duration) {
	took = max(took, l.previous.took)
	if took > l.target {
		return
	}

	// If the previous transaction was much smaller, no quota can have shown yet, so the limit grows less.
	growth := maxGrowth
	if l.previous.bytes < l.last.bytes/(2*maxGrowth) {
		growth = maxFirstGrowth
	}
	if next := int64(l.scale(bytes, took, growth)); next > l.bytes.Load() {
		l.bytes.Store(next)
	}
}

// TimedOut lowers the limit after a transaction of the given size has not committed in time.
func (l *Limit) TimedOut(bytes int) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lower(max(min(bytes, l.Bytes())/8, minBytesAfterTimeout))
}

// scale returns the size that would take the target duration, but at most growth times the given one.
func (l *Limit) scale(bytes int, took time.Duration, growth int) int {
	factor := min(float64(l.target)/float64(max(took, 1)), float64(growth))
	return int(min(float64(bytes)*factor, math.MaxInt32))
}

func (l *Limit) lower(bytes int) {
	if int64(bytes) < l.bytes.Load() {
		l.bytes.Store(int64(bytes))
	}
}
