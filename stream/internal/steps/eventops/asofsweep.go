package eventops

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// This file ends the deletions of an AsOf after eventtime.DeletionRetention. A tick searches for them, because
// stored deletions have no timers.

const (
	// sweepInterval is the time between two ticks. Most of them end at the first key.
	sweepInterval = 10 * time.Minute
	// sweepTime limits how long a tick delays the partition's events.
	sweepTime = 5 * time.Second
	// maxSweptKeys limits the transaction of a tick.
	maxSweptKeys = 20_000
)

type deletionSweep struct {
	table          *windowing.Table
	dueByPartition sync.Map // by partition, the event time of its next search in Unix milliseconds
}

// These end a search early.
var (
	errSweepNotDue = errors.New("the search is not due")
	errSweepLimit  = errors.New("the search has reached a limit")
)

// tick forgets a partition's old deletions. It searches the keys once for each eventtime.DeletionRetention of event time.
func (s *deletionSweep) tick(_ context.Context, t call.Tick) error {
	stored, _ := s.dueByPartition.Load(t.Partition())
	due, _ := stored.(int64)
	deadline := time.Now().Add(sweepTime)

	var now int64 // only a key has the clock
	var swept int
	err := t.Each(func(k *call.Key) error {
		now = k.Now().UnixMilli()
		switch {
		case now < due:
			return errSweepNotDue
		case swept == maxSweptKeys, time.Now().After(deadline):
			return errSweepLimit
		}

		if at, isDeleted := s.table.DeletedAt(k); isDeleted && deletionMayHaveExpired(at, now) {
			k.Delete()
			swept++
		} else {
			k.Skip()
		}
		return nil
	})

	isCutShort := errors.Is(err, errSweepLimit) || errors.Is(err, flow.ErrTickTooLarge)
	switch {
	case errors.Is(err, errSweepNotDue):
		return nil
	case isCutShort && swept > 0: // the next tick continues
		return nil
	case err != nil && !isCutShort:
		return err
	}

	// A search that was cut short without deleting anything also counts as done. Repeating it would delay the
	// events at each tick, and might never get further.
	s.dueByPartition.Store(t.Partition(), now+eventtime.DeletionRetention.Milliseconds())
	return nil
}

// deletionMayHaveExpired reports whether a deletion of a time can be gone when the step's clock shows now.
func deletionMayHaveExpired(at, now int64) bool {
	return at < now-eventtime.DeletionRetention.Milliseconds()
}

// mayHaveExpiredDeletion reports whether the key can have had a deletion after a record's event time, which is no longer stored.
func mayHaveExpiredDeletion(table *windowing.Table, k *call.Key, arrived eventtime.Arrival) bool {
	return table.KeepsDeletions && deletionMayHaveExpired(arrived.EventTime, arrived.OrderTime) && table.LastChange(k) < 0
}

// warnOfExpiredDeletion logs the first record for which mayHaveExpiredDeletion holds. If such records were late
// instead, a load that is not sorted by time would lose most of them.
func (a *asOfStep) warnOfExpiredDeletion(ctx context.Context, k *call.Key, arrived eventtime.Arrival) {
	p := ownerctx.Handle[persistence.Partition](ctx)
	if p == nil { // a test driver forgets nothing
		return
	}

	a.warnOfExpiryOnce.Do(func() {
		p.Logger().Warn("an event or row is older than the remembered deletions, so its result is wrong if a newer row had deleted its key; "+
			"to remember deletions longer, raise Source.Wait", "key", fmt.Sprintf("%.100s", k.KeyString()), "behind", untyped.UTC(arrived.OrderTime).Sub(untyped.UTC(arrived.EventTime)))
	})
}
