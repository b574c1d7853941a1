package commitfields

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
)

// Commits has the metadata from which one partition inherits in a repartition.
type Commits struct {
	Own     format.Metadata   // of the partition itself; zero if it has no commit
	Sources []format.Metadata // of each partition whose keys it can have afterwards, which can include itself
	Old     []format.Metadata // of all partitions from before the expansion
}

// ErrRebuilding is the only refusal that the service can end by running.
var ErrRebuilding = errors.New("cannot repartition a service whose rebuild has deleted only some snapshots")

// CheckRepartition returns an error, which includes the remedy, if a repartition cannot keep all fields of the encoded metadata.
func CheckRepartition(metadata string) error {
	m, hasState := format.ParseMetadata(metadata)
	switch {
	case m.Bounded != nil:
		return errors.New("cannot repartition a bounded run, whose ends belong to the present partitions: start a new service on the expanded input")
	case len(m.Secondary) > 0 || m.Primary != "":
		return errors.New("cannot repartition a service with several inputs: copy each input to a new topic with the desired partition count, " +
			"partitioned by key, and start the service from scratch on those topics")
	case m.Missing.Count > 0:
		return fmt.Errorf("cannot repartition a step that reads a table's topic and has %d undecodable rows, whose records stay in their old "+
			"partition: set NewestWins in the topic's TableTopic instead", m.Missing.Count)
	case m.Rebuilding:
		return ErrRebuilding
	case m.IsCopyLock():
		return errors.New("cannot repartition a service whose state is only partly copied: run fencectl copy-state again")
	case !hasState:
		return nil
	}
	return checkKnown(metadata, "repartition")
}

// Repartition returns the fields that a partition inherits in a repartition, which are those marked format.Repartitioned. The commits
// must have passed CheckRepartition. Repeating it on its own results changes nothing, so an interrupted repartition can resume.
func Repartition(from Commits) format.Metadata {
	// These fields describe the partition's own logs, whose records do not move. The move adds its own tombstones.
	own := from.Own
	next := format.Metadata{Progress: own.Progress, ProgressRoom: own.ProgressRoom, Tombstones: own.Tombstones, Backlog: own.Backlog, Former: own.Former}

	// These say what the keys have been through, and follow the keys to their new partitions. No time goes back for any key.
	for _, m := range from.Sources {
		next.StreamTime = max(next.StreamTime, m.StreamTime)
		next.Jump = max(next.Jump, m.Jump)
		next.Watermark = max(next.Watermark, m.Watermark)
		next.RecoversKeys = next.RecoversKeys || m.RecoversKeys
		next.HasLinks = next.HasLinks || m.HasLinks
		next.Fields = append(next.Fields, m.Fields...)
	}
	next.Fields = slices.Compact(slices.Sorted(slices.Values(next.Fields)))
	shortestQuiet(&next, from)
	earliestTimerClock(&next, from)
	earliestTickClock(&next, from)
	strictestGrace(&next, from)
	latestKeptFrom(&next, from)
	latestExpiry(&next, from)
	commonStates(&next, from)

	newestFormat(&next, from)
	restartedBackfill(&next, from)
	return next
}

func newestFormat(next *format.Metadata, from Commits) {
	for _, m := range from.Old {
		next.Format = max(next.Format, m.Format)
		next.JobFormat2 = next.JobFormat2 || m.JobFormat2
	}
}

// commonStates lists only the named states that all sources list. A partition without values accepts a renamed state, and must not
// hide the rename from a partition that receives values.
func commonStates(next *format.Metadata, from Commits) {
	for i, m := range from.Sources {
		if i == 0 {
			next.States = slices.Clone(m.States)
		}
		next.States = slices.DeleteFunc(next.States, func(hash string) bool { return !slices.Contains(m.States, hash) })
	}
}

// earliestTimerClock lets no key's timers pass the events that have waited for the move. If a source has no clock, neither has the result.
func earliestTimerClock(next *format.Metadata, from Commits) {
	for i, m := range from.Sources {
		if i == 0 || m.Timers.At < next.Timers.At {
			next.Timers = m.Timers
		}
	}
}

// earliestTickClock lets no key miss a tick. If a source has no clock, neither has the result.
func earliestTickClock(next *format.Metadata, from Commits) {
	for i, m := range from.Sources {
		hasMoreTicksLeft := m.Ticks.Time == next.Ticks.Time && m.Ticks.Unfinished > next.Ticks.Unfinished
		if i == 0 || m.Ticks.Time < next.Ticks.Time || hasMoreTicksLeft {
			next.Ticks = m.Ticks
		}
	}
}

// shortestQuiet keeps the idle timeout from ending early for any key.
func shortestQuiet(next *format.Metadata, from Commits) {
	var latest int64
	for _, m := range from.Sources {
		if m.QuietSince == 0 {
			return // the timeout starts again
		}
		latest = max(latest, m.QuietSince)
	}
	next.QuietSince = latest
}

// graces returns the Grace of each source that has one. It returns nil if a source has processed events without a Grace,
// because only the next owner can infer which windows have closed there.
func (c Commits) graces() (all []format.Grace) {
	for _, m := range c.Sources {
		switch {
		case m.Grace != nil:
			all = append(all, *m.Grace)
		case m.StreamTime > 0:
			return nil
		}
	}
	return all
}

// strictestGrace reopens no window that has closed in any source. It creates next.Grace for latestKeptFrom and latestExpiry.
func strictestGrace(next *format.Metadata, from Commits) {
	for _, g := range from.graces() {
		if next.Grace == nil {
			next.Grace = &format.Grace{Period: g.Period}
		}
		next.Grace.Period = min(next.Grace.Period, g.Period)
		if g.Closed == 0 {
			continue
		}

		if next.Grace.Closed == 0 || g.Earlier < next.Grace.Earlier {
			next.Grace.Earlier = g.Earlier
		}
		next.Grace.Closed = max(next.Grace.Closed, g.Closed)
	}
}

// latestKeptFrom promises only the closed state that all sources have kept.
func latestKeptFrom(next *format.Metadata, from Commits) {
	for _, g := range from.graces() {
		if g.KeptFrom == 0 {
			next.Grace.KeptFrom = 0
			return
		}
		next.Grace.KeptFrom = max(next.Grace.KeptFrom, g.KeptFrom)
	}
}

// latestExpiry treats a window as dropped if any source may have dropped it.
func latestExpiry(next *format.Metadata, from Commits) {
	for _, g := range from.graces() {
		expiry := &next.Grace.Expiry
		expiry.Closed = max(expiry.Closed, g.Expiry.Closed)
		if g.Expiry.Reached > expiry.Reached {
			expiry.Reached, expiry.ReachedAt = g.Expiry.Reached, g.Expiry.ReachedAt
			expiry.Borrowed = g.Expiry.Borrowed
		}
	}
}

// restartedBackfill starts a backfill again in all partitions if any old partition has not finished it, because a key can move to
// a partition whose backfill has passed that key. Sending a row again changes no table.
func restartedBackfill(next *format.Metadata, from Commits) {
	for i, m := range from.Old {
		next.Backfill.Recomputed = max(next.Backfill.Recomputed, m.Backfill.Recomputed)
		next.Backfill.Resent = max(next.Backfill.Resent, m.Backfill.Resent)
		next.Backfill.Revised = max(next.Backfill.Revised, m.Backfill.Revised)
		if i == 0 || m.Backfill.Done < next.Backfill.Done {
			next.Backfill.Done = m.Backfill.Done
		}
	}
}
