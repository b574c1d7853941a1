package engine

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// EndInputs ends the time of all inputs, except those that the flow's own announcements end. All events must be
// committed.
func (s *Stepper) EndInputs() error {
	d := s.d
	ends := make([]int64, len(d.sequencer.inputs)) // 0 stands for any offset
	for i, in := range d.sequencer.inputs {
		if slices.ContainsFunc(d.f.spec.Rekey, func(r Rekey) bool { return r.To == in.Topic }) {
			ends[i] = format.Unknown
		}
	}
	d.endInputs(ends)
	for _, in := range d.sequencer.inputs { // commits the declared times
		if err := d.p.Advance(&kgo.Record{Topic: in.Topic, Partition: d.p.ID(), Offset: -1}); err != nil {
			return err
		}
	}
	return nil
}

// TicksHaveStopped reports whether the end of time has stopped Spec.Tick.
func (s *Stepper) TicksHaveStopped() bool { return s.d.end.stopsTicks }
