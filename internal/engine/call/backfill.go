package call

import (
	"slices"

	"github.com/kafkafence/persistence/internal/format"
)

// BackfillPlan says what deploys have asked of a step, by their numbers; see format.Backfill.
type BackfillPlan struct {
	Recomputed int
	Resent     map[string]int // by the topic of the consumer
	Revised    int            // the last deploy with a new stream.Revision, which commits repeat

	LastRevision int // the last deploy whose backfill counts as a revision; at least Revised

	Postpones bool // without it, RunningBackfill.AwaitsEarlier is never set
}

// RunningBackfill is what the calls of a partition know about its backfill. It is the zero value unless one is running.
type RunningBackfill struct {
	Recomputes bool
	IsRevision bool

	// AwaitsEarlier says that rows may still have their old form, and that Spec.Recompute has yet to visit every key.
	AwaitsEarlier bool
}

// SetBackfill sets the result of Key.Backfill. No call may be running.
func (e *Env) SetBackfill(running RunningBackfill) { e.backfill = running }

// Resume returns where a partition stands, given its last commit. A further deploy makes a running backfill start again.
func (p BackfillPlan) Resume(committed format.Backfill) format.Backfill {
	next := format.Backfill{Recomputed: p.Recomputed, Revised: p.Revised, Done: committed.Done}
	for _, deploy := range p.Resent {
		next.Resent = max(next.Resent, deploy)
	}

	// The target also falls if a deploy has removed the newest consumer, and the visited keys then have had all that remains to do.
	if next.IsRunning() && next.Target() <= committed.Target() {
		next.Keys, next.TotalKeys, next.After = committed.Keys, committed.TotalKeys, committed.After
	}
	return next
}

// TopicsAfter returns the sorted topics that the deploys after the given one have asked to send the rows to.
func (p BackfillPlan) TopicsAfter(done int) (topics []string) {
	for topic, deploy := range p.Resent {
		if deploy > done {
			topics = append(topics, topic)
		}
	}
	slices.Sort(topics)
	return topics
}
