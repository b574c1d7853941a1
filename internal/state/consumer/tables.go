package consumer

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/kafka/interleave"
)

// This file connects the merge to a barrier.Gate, which keeps events unpolled until the rows of their table have been polled.

// openGate returns nil without Config.Barrier. The merge must have its inputs.
func (ins *Inputs) openGate() *barrier.Gate {
	if ins.cfg.Barrier == nil {
		return nil
	}

	var topics []string
	for _, in := range ins.merge.inputs {
		topics = append(topics, in.Topic.Name)
	}
	return ins.cfg.Barrier.NewGate(topics, ins.id, ins.WakePoll)
}

// noteEvents tells the gate of an input's next records. Watermark records wait only beside events. The caller holds m.mu.
func (m *mergeState) noteEvents(input int, records []*kgo.Record) {
	if m.gate == nil {
		return
	}
	for _, r := range slices.Backward(records) {
		if !format.IsWatermarkRecord(r) {
			m.gate.Fetched(input, r.Offset)
			return
		}
	}
}

// applyGate tells the gate, which makes events wait until their tables have been read, how far each input has
// come. It stops the inputs that must still wait, and reports whether there are any. The caller holds m.mu.
func (m *mergeState) applyGate(now time.Time) (isWaiting bool) {
	if m.gate == nil {
		return false
	}

	for i, in := range m.inputs {
		m.gate.Observe(i, m.merger.Released(i), in.highWatermark.Load())
	}
	m.gate.Update(now)

	for i := range m.inputs {
		if m.gate.Holds(i) {
			m.merger.SetMode(i, interleave.Stopped)
			isWaiting = true
		}
	}
	return isWaiting
}

// TableWait returns nil unless events have waited for their table for longer than is normal.
func (ins *Inputs) TableWait() *barrier.Wait {
	m := &ins.merge
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.gate == nil {
		return nil
	}
	return m.gate.Wait(time.Now())
}

// stallWaitOf describes a wait for a table, which is intended for as long as the table makes progress.
func stallWaitOf(w *barrier.Wait, now time.Time) stall.Wait {
	return stall.Wait{Reason: stall.Table, For: w.String(), Allowed: barrier.StuckAfter, Since: now.Add(-w.Unchanged), Overdue: w.Stuck}
}

// loggedTableWait is the time from which a wait for a table is logged.
const loggedTableWait = 5 * time.Second

// logTableWait logs that events have waited for a table for at least loggedTableWait. The barrier limits how
// often that is reported.
func (ins *Inputs) logTableWait() {
	w := ins.TableWait()
	if w == nil || w.Waited < loggedTableWait {
		return
	}
	isDue := ins.cfg.Barrier.ClaimReport(time.Now())
	if !isDue {
		return
	}

	log := ins.log.With("waiting_for", w.String(), "waited", w.Waited.Round(time.Second))
	if w.Stuck {
		log.WarnContext(repeats.Limited, "events wait for a table that makes no progress; check the table's step on all members, "+
			"and check the step's input for an open transaction")
	} else {
		log.Info("events wait for a table to be read")
	}
}
