package engine

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// startGrace tells the dispatcher which events are late, and stores that with all later commits. A grace period that was
// raised then admits no event for a window that has closed. The clock must have started.
func (d *driver) startGrace() error {
	spec := &d.f.spec
	if !spec.judgesLateness() {
		return nil
	}
	period := spec.Grace.Milliseconds()
	d.dispatcher.grace = format.Grace{Period: period}
	earlier, watermark := d.p.Grace()
	if earlier == nil {
		inferred, err := d.inferGrace()
		if err != nil {
			return err
		}
		earlier = &format.Grace{Period: inferred}
	}
	d.dispatcher.grace = earlier.WithPeriod(period, d.dispatcher.clock.Watermark(), watermark)
	d.p.SetGrace(d.dispatcher.grace)
	return nil
}

// graceSample is how many keys with timers inferGrace reads from a local store.
const graceSample = 64

// inferGrace returns the grace period of an earlier owner that has committed none, because it ran an older release or its
// offsets have expired. Without evidence, it returns the present one.
func (d *driver) inferGrace() (int64, error) {
	spec := &d.f.spec
	if !spec.InOrder && d.p.HasEarlierCommit() {
		return spec.Step.TimerOffset, nil // older releases refuse any other grace period
	}
	if d.lease != nil {
		timers, err := d.lease.Timers(nil, graceSample)
		if err != nil {
			return 0, err
		}
		for _, t := range timers {
			row, _, err := d.lease.Get(t.Key)
			if err != nil {
				return 0, err
			}
			d.storedGrace.observe(row.Offset, row.Headers)
		}
	}
	if d.storedGrace.known {
		return d.storedGrace.period, nil
	}
	return spec.Grace.Milliseconds(), nil
}

// storedGrace is the grace period of the newest snapshot that has one.
type storedGrace struct {
	known          bool
	offset, period int64
}

func (g *storedGrace) observe(offset int64, headers []kgo.RecordHeader) {
	if offset >= g.offset && format.LastHeader(headers, format.FlowTimerDelay) != nil {
		*g = storedGrace{true, offset, max(format.TimerDelay(headers)-1, 0)}
	}
}
