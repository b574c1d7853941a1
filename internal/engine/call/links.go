package call

import "github.com/kafkafence/persistence/internal/engine/keystate"

// continueSequence corrects the orders of an applied call's outputs, and updates the key's sequence. It leaves out the
// calls whose order can differ between replays.
//
// A key keeps its sequence only while a timer or a waiting event is due at the same time. It then has a snapshot, even
// after Key.Delete, and the common call stores nothing. That suffices, because with Spec.InOrder all events of a time
// wait in their key before the first is folded, unless their offsets order them. The exception is timing.Policy.IsPresorted.
func (c *Call) continueSequence() {
	sequence := c.Entry.Carried().Sequence
	clock := max(c.Clock, 1) // events of time 0 are due at 1
	nextDue := keystate.FirstDue(c.currentTimers())
	if sequence == nil && nextDue > clock {
		return // the key's only call at this time
	}

	isEvent := c.Task != nil
	succeeded := c.k != nil && c.err == nil
	sameInReplays := c.Timer != "" || (isEvent && c.env.Spec.Time.InOrder())
	needsOrder := sameInReplays && len(c.Outputs) > 0
	// A timer that this event has made due would sort before it, so the event starts a sequence even without outputs.
	leadsTimer := isEvent && c.env.isPresorted
	if succeeded && (needsOrder || leadsTimer) {
		sequence = c.env.links.Continue(sequence, clock, c.k.linkCall().Order, c.Outputs, leadsTimer)
	}

	if sequence != nil && nextDue > sequence.Clock {
		sequence = nil // the key's last call at that time
	}
	c.Entry.SetSequence(sequence)
}

// checkOvertakenTimers reports a timer that would have fired before the event if its link were a plain input, and that
// the successful fold postpones or cancels.
func (c *Call) checkOvertakenTimers() {
	// With InOrder, an event waits for the earlier timers of its key. Those of timing.Expiring or of an arrival.Range are meant to stay behind.
	policy := &c.env.Spec.Time
	if !policy.HasWatermark() || policy.InOrder() || policy.Expiry() > 0 || c.Task.HasArrivalRange {
		return
	}

	for _, t := range c.Entry.Timers() {
		if t.At > c.Task.OrderTime {
			return // the list is sorted, so the others are later too
		}

		at, set := c.k.timers[t.Name]
		canceledOrPostponed := set && (at == 0 || at > t.At)
		if c.k.deleted || canceledOrPostponed {
			c.env.OnOvertakenTimer(c.Task, t)
		}
	}
}
