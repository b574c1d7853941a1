package dispatch

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
)

// grace says from which time on the events of a partition are punctual, and stores each change of that time with all later commits. It
// is zero if the engine does not detect late events.
type grace struct {
	format.Grace
	partition partitionapi.Partition
}

// resumeGrace continues from the previous owner, so that a longer grace period or wait accepts no event for a window that has closed.
// committed is the watermark of the committed times.
func resumeGrace(c *Config, committed int64) (grace, error) {
	earlier, watermark := c.Partition.Metadata().Grace()
	if earlier == nil {
		inferred, err := inferGrace(c)
		if err != nil {
			return grace{}, err
		}
		earlier = &format.Grace{Period: inferred}
	}

	// The previous owner may have fired timers by a watermark that was ahead of its committed offsets.
	watermark = max(watermark, committed)
	g := grace{earlier.WithPeriod(c.Spec.Time.GraceOrWait().Milliseconds(), committed, watermark), c.Partition}
	if c.Spec.Time.KeepsClosedState() {
		g.KeptFrom = earlier.NextKeptFrom(watermark)
	}

	g.saveToMetadata()
	return g, nil
}

// inferGrace returns the grace period of an earlier owner that has left none, because its commit lacks the field or its
// offsets have expired. Without evidence, it returns the present one.
func inferGrace(c *Config) (int64, error) {
	policy := &c.Spec.Time
	if !policy.InOrder() && c.Partition.HasEarlierCommit() {
		return policy.GraceInTimers(), nil // an owner that commits without the field refuses any other grace period
	}

	stored, err := c.StoredGrace()
	if stored.known || err != nil {
		return stored.period, err
	}
	return policy.Grace().Milliseconds(), nil // an owner that commits without the field has no wait, and assuming one would reopen its last windows
}

func (g *grace) saveToMetadata() { g.partition.Metadata().SetGrace(g.Grace) }

// closeUpTo ends the wait for the events before a time.
func (g *grace) closeUpTo(at int64) {
	g.Grace = g.ClosedUpTo(at)
	g.saveToMetadata()
}

// StoredGrace is the grace period of the newest snapshot that has one.
type StoredGrace struct {
	known          bool
	offset, period int64
}

// Observe examines the snapshot at an offset of its topic.
func (g *StoredGrace) Observe(offset int64, headers []kgo.RecordHeader) {
	if offset >= g.offset && format.LastHeader(headers, format.FlowTimerDelay) != nil {
		// The delay of a sorting flow is one more than its grace period; see timing.Sorted.
		*g = StoredGrace{known: true, offset: offset, period: max(format.TimerDelay(headers)-1, 0)}
	}
}
