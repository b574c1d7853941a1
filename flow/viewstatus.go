package flow

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence"
)

// ViewStatus describes how up to date a [View] is.
type ViewStatus struct {
	// CaughtUp is true if the view is running, and the last fetch of every partition succeeded and reached its end.
	CaughtUp bool
	// Lag is the number of unread offsets below the last high watermarks seen. It does not grow while brokers are
	// unreachable; Staleness does.
	Lag int64
	// AsOf is the time up to which the view is complete: it contains everything committed earlier. It is
	// zero until the view is ready.
	AsOf time.Time
	// Staleness is the time since AsOf, or since Run began if that is zero. It is an upper bound, and reaches about 7
	// seconds in a healthy view, which looks for added partitions every 5 seconds.
	Staleness time.Duration
	// Undecodable is the number of keys that Table.Undecodable has skipped and that are not corrected yet.
	Undecodable int
	// Err is the error that ended Run, or else the last error of a partition that is being retried.
	Err error
}

// tombstoneGrace is how long a tombstone is retained, so that it still hides an older row of its key
// that arrives late in another partition.
const tombstoneGrace = time.Minute

// Status reports how current the view is. It sends no request.
func (v *View[S]) Status() ViewStatus {
	v.mu.RLock()
	defer v.mu.RUnlock()
	var s ViewStatus
	for id, p := range v.partitions {
		if s.Lag += p.End - p.Position; p.Err != nil && s.Err == nil {
			s.Err = fmt.Errorf("partition %d: %w", id, p.Err)
		}
	}
	asOf, loading := v.oldestAsOf()
	undecided, skipped := v.rows.Undecodable()
	if s.Undecodable = skipped; isClosed(v.ready) {
		s.AsOf = asOf
		s.CaughtUp = !loading && s.Lag == 0 && s.Err == nil && undecided == 0
	}
	if !v.startedAt.IsZero() {
		s.Staleness = time.Since(cmp.Or(s.AsOf, v.startedAt))
	}
	if isClosed(v.done) {
		s.CaughtUp, s.Err = false, v.err
	}
	return s
}

// Sync blocks until the view has everything that was committed before the call, including records in added partitions and
// behind open transactions. That takes up to about 7 seconds in a healthy view. It fails when ctx or Run ends. Do not call
// it from the Table's functions.
func (v *View[S]) Sync(ctx context.Context) error {
	called := time.Now()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			if v.Status().AsOf.After(called) {
				return nil
			}
		case <-v.done:
			return cmp.Or(v.err, fmt.Errorf("flow: syncing the view of %s: Run has returned", v.table.Topic))
		case <-ctx.Done():
			return fmt.Errorf("flow: syncing the view of %s: %w", v.table.Topic, context.Cause(ctx))
		}
	}
}

// checkStaleness returns an error if the view's staleness exceeds Table.MaxStaleness.
func (v *View[S]) checkStaleness() error {
	limit := v.table.MaxStaleness
	if limit == 0 {
		return nil
	}
	s := v.Status()
	if s.Staleness <= limit {
		return nil
	}
	return fmt.Errorf("flow: the view of %s is stale by %v (MaxStaleness is %v): %w", v.table.Topic, s.Staleness.Round(time.Second), limit,
		cmp.Or(s.Err, fmt.Errorf("last known lag is %d offsets", s.Lag)))
}

// oldestAsOf returns the earliest AsOf of all partitions, and whether any is loading. The caller
// holds mu.
func (v *View[S]) oldestAsOf() (asOf time.Time, loading bool) {
	first := true
	for _, p := range v.partitions {
		if first || p.AsOf.Before(asOf) {
			asOf = p.AsOf
		}
		first, loading = false, loading || p.Loading
	}
	return asOf, loading
}

// recordProgress stores a partition's read position. It first applies Table.Undecodable to rows that
// are now known to have no correction, so that Status and Sync never report progress past an
// unhandled row. It also expires old tombstones.
func (v *View[S]) recordProgress(partition int32, p persistence.TableProgress) {
	v.mu.Lock()
	last, known := v.partitions[partition]
	if !known {
		last.AsOf, _ = v.oldestAsOf() // a new partition had no records at the view's current AsOf
	}
	p.AsOf = cmp.Or(p.AsOf, last.AsOf)
	last.Loading = p.Loading
	v.partitions[partition] = last
	if !p.Loading {
		v.rows.Reached(partition, p.Position, p.End)
	}
	undecided, _ := v.rows.Undecodable()
	v.mu.Unlock()
	if undecided > 0 && !v.applyUndecodablePolicy() {
		return
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	if v.partitions[partition] = p; p.Removed {
		delete(v.partitions, partition)
	}
	if time.Since(v.lastExpiry) >= tombstoneGrace {
		v.lastExpiry = time.Now()
		asOf, _ := v.oldestAsOf()
		v.rows.ExpireTombstones(asOf.Add(-tombstoneGrace))
	}
}
