package main

import (
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/link"
)

// This file decides which partitions of a job's sources keep its results from coming. It does no I/O.

// maxSourceDistance is how far a source partition without lag may be behind before that is reported.
const maxSourceDistance = time.Minute

// blockingSource is a source partition whose time some steps wait for.
type blockingSource struct {
	sourceTime
	steps []string // those whose other partitions are well ahead; empty if it is only behind the wall clock
}

// mayWaitFor reports whether some of the step's own results may come only when the time of a source advances.
func (t stepTimes) mayWaitFor(source sourceTime) bool {
	if source.idleTimeout == nil { // such a definition lacks WaitsForTime too
		return t.Kind != definition.KindSource
	}
	return t.WaitsForTime
}

func (s sourceTime) lacksIdleTimeout() bool { return s.idleTimeout != nil && *s.idleTimeout == 0 }

// isHeldBackBy reports whether another of the step's source partitions is well ahead of the given one.
func (t stepTimes) isHeldBackBy(source sourceTime, now time.Time) bool {
	allowed := maxSourceDistance
	if source.idleTimeout != nil && *source.idleTimeout > 0 { // an idle partition commits its time only with an announcement
		allowed += link.RepeatInterval
	}

	for _, other := range t.sources {
		// In a step that reads its sources itself, each partition has its own watermark.
		isIndependent := source.step == t.Name && other.partition != source.partition
		if isIndependent || other.Ended || other.isFuture(now) {
			continue
		}

		// A source is not behind because of its own wait, nor while the step has to wait for the other one anyway.
		distance := min(other.millis-source.millis, other.closedTime()-source.closedTime())
		if distance > allowed.Milliseconds() {
			return true
		}
	}
	return false
}

// findBlockingSource examines a partition. One with lag blocks nothing, because its time advances as it is read.
func (j jobTimes) findBlockingSource(row lagRow, now time.Time) (o blockingSource, found bool) {
	if row.Lag != 0 {
		return o, false
	}
	for _, t := range j {
		source, leadsHere := t.sources[row.inputPartition()]
		if !leadsHere || !t.mayWaitFor(source) {
			continue
		}
		o.sourceTime = source
		if t.isHeldBackBy(source, now) {
			o.steps = append(o.steps, t.Name)
		}
	}

	delaysLastResults := o.lacksIdleTimeout() && !o.Time.IsZero() && now.Sub(o.Time) > maxSourceDistance
	return o, len(o.steps) > 0 || delaysLastResults
}

// isOverdue reports whether an idle timeout should have advanced the partition further by now.
func (o blockingSource) isOverdue(timeout time.Duration, now time.Time) bool {
	limit := now.Add(-timeout - maxSourceDistance).UnixMilli()
	hasExpired := o.quietSince > 0 && o.quietSince < limit
	return hasExpired && o.millis < limit
}

func (o blockingSource) String() string {
	state := "has no event time yet"
	if !o.Time.IsZero() {
		state = "stands at " + o.text()
	}
	effect := "so any later result waits for its next event"
	if len(o.steps) > 0 {
		effect = "and holds back the windows, timers and ordered events of " + strings.Join(o.steps, ", ")
	}
	return fmt.Sprintf("partition %d of %s %s, %s", o.partition, o.topic, state, effect)
}

// toCheck returns the remedy, as the object of the verb "check".
func (o blockingSource) toCheck(now time.Time) string {
	switch {
	case o.idleTimeout == nil:
		return "its producers, and whether it has a Source.IdleTimeout, which the job's stored definition does not say"
	case o.lacksIdleTimeout():
		return "its producers, and if it is idle, set Source.IdleTimeout"
	case o.isOverdue(*o.idleTimeout, now):
		return fmt.Sprintf("its owner and the times of its records, because the Source.IdleTimeout of %v has not advanced it", *o.idleTimeout)
	}
	return fmt.Sprintf("its producers, or wait for the Source.IdleTimeout of %v", *o.idleTimeout)
}

// warning says why the source partition in row keeps results from coming, or returns "".
func (j jobTimes) warning(job string, row lagRow, now time.Time) string {
	for _, t := range j {
		usesTime := t.Kind != definition.KindSource || len(t.Links) > 0
		if source := t.sources[row.inputPartition()]; usesTime && source.isFuture(now) {
			return fmt.Sprintf("the time of partition %d of %s is %s, so current events are late in step %s; stop the job and run fencectl reset-time --job %s",
				row.Partition, row.Topic, source.text(), row.Step, job)
		}
	}

	if o, _ := j.findBlockingSource(row, now); len(o.steps) > 0 {
		return fmt.Sprintf("%s; check %s", o, o.toCheck(now))
	}
	return ""
}
