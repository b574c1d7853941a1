package engine

import "github.com/twmb/franz-go/pkg/kgo"

// This file makes a link's receiver see the outputs of a key in the order of emission; see link.Sequence.
//
// A key keeps its sequence only while a timer or a waiting event is due at the same time. It then has a snapshot, even
// after Key.Delete, and the common call stores nothing. That suffices, because with Spec.InOrder all events of a time
// wait in their key before the first is folded, unless their offsets order them. The exception is Spec.foldsAtOnce.

// foldsAtOnce reports whether the flow is a job's fold that can get more events of a time after it has fired that
// time's timers. Its events have rising orders, and its timers get orders below them, so that no sequence has to be
// kept for an event that may come. A timer that an event makes due at once continues that event's sequence.
func (s *Spec) foldsAtOnce() bool {
	return s.Step != nil && s.Step.Source != "" && s.Grace == 0 && s.LinkDelay == 0
}

// continueSequence corrects the orders of an applied call's outputs, and updates the key's sequence. It leaves out the
// calls whose order can differ between replays. The caller holds w.mu.
func (w *worker) continueSequence(c *call, outputs []*kgo.Record) {
	e, clock := c.entry, max(c.clock, 1) // events of time 0 are due at 1
	due := firstDue(e.timers())
	if e.sequence == nil && due > clock {
		return
	}
	atOnce := c.task != nil && w.scope.foldsAtOnce
	ordered := c.timer != "" || c.task != nil && w.spec.InOrder
	if c.k != nil && c.err == nil && (atOnce || ordered && len(outputs) > 0) {
		e.sequence = w.scope.links.Continue(e.sequence, clock, c.k.linkCall().Order, outputs, atOnce)
	}
	if e.sequence != nil && due > e.sequence.Clock {
		e.sequence = nil
	}
}
