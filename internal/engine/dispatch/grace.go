package dispatch

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// startGrace decides which events are late, and stores that with all later commits. A grace period that was
// raised then admits no event for a window that has closed. The clock must have started.
func (d *Dispatcher) startGrace() error {
	spec := d.Spec
	if !spec.Time.JudgesLateness() {
		return nil
	}
	period := spec.Time.Delay().Milliseconds()
	earlier, watermark := d.Partition.Grace()
	if earlier == nil {
		inferred, err := d.inferGrace()
		if err != nil {
			return err
		}
		earlier = &format.Grace{Period: inferred}
	}

	committed := d.clock.Watermark()
	watermark = max(watermark, committed)
	d.grace = earlier.WithPeriod(period, committed, watermark)
	if spec.Time.KeepsClosed() {
		d.grace.KeptFrom = earlier.NextKeptFrom(watermark)
	}
	d.Partition.SetGrace(d.grace)
	return nil
}

// KeptFrom returns the value for call.Env.KeptFrom.
func (d *Dispatcher) KeptFrom() int64 { return d.grace.KeptFrom }

// inferGrace returns the grace period of an earlier owner that has committed none, because it ran an older release or its
// offsets have expired. Without evidence, it returns the present one.
func (d *Dispatcher) inferGrace() (int64, error) {
	spec := d.Spec
	if !spec.Time.InOrder() && d.Partition.HasEarlierCommit() {
		return spec.Time.GraceInTimers(), nil // older releases refuse any other grace period
	}
	stored, err := d.StoredGrace()
	if stored.known || err != nil {
		return stored.period, err
	}
	return spec.Time.Grace().Milliseconds(), nil // older releases have no wait, and assuming one would reopen their last windows
}

// StoredGrace is the grace period of the newest snapshot that has one.
type StoredGrace struct {
	known          bool
	offset, period int64
}

// Observe examines the snapshot at an offset of its topic.
func (g *StoredGrace) Observe(offset int64, headers []kgo.RecordHeader) {
	if offset >= g.offset && format.LastHeader(headers, format.FlowTimerDelay) != nil {
		*g = StoredGrace{known: true, offset: offset, period: max(format.TimerDelay(headers)-1, 0)}
	}
}
