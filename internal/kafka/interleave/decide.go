package interleave

import (
	"math"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// Reason is why an input without buffered records holds up the others.
type Reason int

const (
	// LogEnd means that the leader has not yet reported where the log ends.
	LogEnd Reason = iota
	// Fetch means that records below the log end have not arrived yet.
	Fetch
	// Transaction means that an open transaction blocks the next records.
	Transaction
)

// NoLimit makes a Merger wait for an open transaction until it ends.
const NoLimit time.Duration = math.MaxInt64

// Unknown is the value of an offset that has not been looked up.
const Unknown int64 = -1

const (
	// refreshInterval is how often the bounds of an awaited input are looked up again.
	refreshInterval = time.Second
	// firstRefresh is how soon they are looked up if it is not known whether a transaction blocks the input.
	firstRefresh = 200 * time.Millisecond
	// A failed lookup is retried with exponential backoff, from minBackoff up to refreshInterval.
	minBackoff = 10 * time.Millisecond
	// An input is scanned when it has made no progress for a delay in this range. The delay doubles with each scan that
	// skips nothing, so that scans take little of a slow link.
	minScanDelay = 500 * time.Millisecond
	maxScanDelay = 16 * time.Second
)

// progress is what is known about how far one input has been read.
type progress struct {
	position   int64     // every record below this offset has been added
	progressed time.Time // when position last advanced, or the wait began
	target     target
	openedAt   time.Time // the timestamp of the record at position, if that is known to have begun an open transaction

	lookingUp bool          // a QueryEnd or QueryBounds is in flight
	lookedUp  time.Time     // when the last lookup returned
	lookupErr error         // the error of the last lookup
	backoff   time.Duration // zero unless the last lookup failed
	scanning  bool          // a QueryScan is in flight
	scanned   time.Time     // when the last scan returned
	scanErr   error         // the error of the last scan at this position
	scanDelay time.Duration
}

// target is the offset up to which an input must be read before the records of other inputs are released. It is fixed
// when it is looked up, so that a log that keeps growing cannot extend the wait.
type target struct {
	coveredArrival int       // the last arrival that preceded the lookup
	end            int64     // high watermark
	stable         int64     // latest known last stable offset, or Unknown
	deadline       time.Time // when the wait for an open transaction expires
	expired        bool      // a lookup that began after the deadline found the input blocked at its position
	reported       bool      // the expiry has been returned in a Step
}

// decision is what to do about an input that has no buffered records.
type decision struct {
	wait   bool // the other inputs' records must not be released
	reason Reason
	lookup time.Time // when to look up the log's end or bounds; zero: not needed
	scan   time.Time // when to scan; zero: not needed
}

// decide is the merge rule. It says whether an input without buffered records, whose progress is c, holds up
// the other inputs, and when to query its leader next. newest is the sequence number of the latest arrival
// among the buffered records of the other inputs. The passing of time alone never ends a wait: only the
// position or an answer from the leader does.
func decide(c progress, newest int, now time.Time) decision {
	t := c.target
	d := decision{wait: true, reason: Fetch, lookup: c.lookedUp.Add(refreshInterval)}
	switch {
	case t.coveredArrival < newest:
		// Only a log end that is looked up after those records arrived covers all that was written before them.
		d.reason, d.lookup = LogEnd, now
	case c.position >= t.end:
		return decision{}
	case t.expired:
		return decision{reason: Transaction}
	case c.position < t.stable:
		// The rest may be aborted or compacted records, which the consumer skips silently. A scan detects that.
		if !c.scanning {
			d.scan = wait.Later(c.progressed, c.scanned).Add(c.scanDelay)
		}
	default:
		d.lookup = earliest(d.lookup, t.deadline)
		if c.position == t.stable {
			d.reason = Transaction
		} else {
			d.lookup = earliest(d.lookup, c.lookedUp.Add(firstRefresh))
		}
	}
	d.lookup = wait.Later(d.lookup, c.lookedUp.Add(c.backoff))
	if c.lookingUp {
		d.lookup = time.Time{}
	}
	return d
}

// advance moves the position forward, and reports whether it changed.
func (c *progress) advance(to int64, now time.Time) bool {
	if to <= c.position {
		return false
	}
	c.position, c.progressed, c.target.expired, c.scanErr = to, now, false, nil
	c.openedAt = time.Time{}
	return true
}

// apply records the leader's answer to a query, and adjusts the delay before the next query. The answer to a
// QueryEnd sets a new target offset, for which the input waits at most limit behind an open transaction.
func (c *progress) apply(q Query, a Answer, limit time.Duration, now time.Time) {
	if q.Kind == QueryScan {
		c.scanning, c.scanned, c.scanErr, c.scanDelay = false, now, a.Err, min(2*c.scanDelay, maxScanDelay)
		if c.advance(a.Next, now) {
			c.scanDelay = minScanDelay
		}
		return
	}
	c.lookingUp, c.lookedUp, c.lookupErr = false, now, a.Err
	if a.Err != nil {
		c.backoff = min(max(2*c.backoff, minBackoff), refreshInterval)
		return
	}
	c.backoff = 0
	if q.Kind == QueryEnd {
		c.target = target{coveredArrival: q.arrivals, end: a.End, stable: Unknown, deadline: q.issued.Add(limit)}
		return
	}
	t := &c.target
	if c.position == t.stable && a.Stable > t.stable {
		c.progressed = now // the transaction has ended, and the wait for its records begins
	}
	t.end, t.stable = min(t.end, a.End), a.Stable // the end is lower after a truncation

	// A timestamp in the future does not say when the transaction began.
	if q.From == c.position && !a.OpenedAt.IsZero() && !a.OpenedAt.After(now) {
		c.openedAt = a.OpenedAt
	}

	// The wait expires only if a lookup that began after the deadline finds the input still blocked at the same
	// position.
	t.expired = !q.issued.Before(t.deadline) && q.From == c.position && c.position >= t.stable
}

// earliest returns the earlier time. The zero time stands for never.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() {
		return b
	}
	if !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
