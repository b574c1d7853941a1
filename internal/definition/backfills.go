package definition

import (
	"maps"
	"math"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
)

// This file records which steps have to apply a deploy to their stored rows. rowchanges.go decides that.

// Backfill says what deploys have asked of a step, by their numbers. An entry stays after the
// work is done, because only the commits of the step's partitions show that.
type Backfill struct {
	Recomputed int            `json:",omitempty"` // the last deploy that makes it compute its results again
	Resent     map[string]int `json:",omitempty"` // by link or output, the last deploy that makes it send all rows there
	Added      map[string]int `json:",omitempty"` // by link or output, the deploy that has added it
	Revised    int            `json:",omitempty"` // the last of those deploys that has changed its Revision; a topic's reader then resends its rows
}

// Last returns the highest of the numbers.
func (b Backfill) Last() int { return b.LastFor(slices.Collect(maps.Keys(b.Resent)), math.MaxInt) }

// LastRevision returns the number of the last deploy whose backfill counts as a revision. postpones is Definition.Postpones. Without
// it, all backfills count: the steps have not stored which results also contain a live change, so all of them must reach Table.Rows.
func (b Backfill) LastRevision(postpones bool) int {
	if postpones {
		return b.Revised
	}
	return max(b.Revised, b.Last())
}

// LastFor returns the number of the latest deploy, up to limit, that asked the step to recompute its rows or
// to send them to one of the topics. It returns 0 if there is none.
func (b Backfill) LastFor(topics []string, limit int) (last int) {
	deploys := []int{b.Recomputed}
	for _, topic := range topics {
		deploys = append(deploys, b.Resent[topic], b.Added[topic])
	}

	for _, deploy := range deploys {
		if deploy <= limit {
			last = max(last, deploy)
		}
	}
	return last
}

func (d *Definition) updateBackfill(step string, deploy int, update func(*Backfill)) {
	if d.Backfills == nil {
		d.Backfills = make(map[string]Backfill)
	}

	b := d.Backfills[step]
	update(&b)
	d.Backfills[step] = b
	d.LastBackfill = max(d.LastBackfill, deploy)
}

// askToRecompute records a request, unless deploy is 0. It never lowers a number.
func (d *Definition) askToRecompute(step string, deploy int) {
	if deploy > 0 {
		d.updateBackfill(step, deploy, func(b *Backfill) { b.Recomputed = max(b.Recomputed, deploy) })
	}
}

// askToResend is like askToRecompute, for sending the rows to a consumer.
func (d *Definition) askToResend(step, topic string, deploy int) {
	if deploy == 0 {
		return
	}

	d.updateBackfill(step, deploy, func(b *Backfill) { setEntry(&b.Resent, topic, max(b.Resent[topic], deploy)) })
}

// markAdded records the deploy that has added a consumer, unless that is 0.
func (d *Definition) markAdded(step, topic string, deploy int) {
	if deploy > 0 {
		d.updateBackfill(step, deploy, func(b *Backfill) { setEntry(&b.Added, topic, deploy) })
	}
}

// markRevisions sets Backfill.Revised, given the definition that d replaces.
func (d *Definition) markRevisions(previous Definition) {
	for _, s := range d.Description.Steps {
		b, hasBackfill := d.Backfills[s.Name]
		if !hasBackfill {
			continue
		}

		b.Revised = max(b.Revised, previous.Backfills[s.Name].Revised) // a restored definition has no predecessor
		if d.Postpones {
			// From now on, only Revised identifies a revision.
			b.Revised = max(b.Revised, previous.Backfills[s.Name].LastRevision(previous.Postpones))
		}
		isNewRequest := b.Last() > previous.LastBackfill
		if isNewRequest && d.Description.hasOtherRevision(previous.Description, s) {
			b.Revised = b.Last()
		}
		d.Backfills[s.Name] = b
	}
}

// keepBackfills copies the requests of the stored definition that concern the steps and consumers of d.
func (d *Definition) keepBackfills(stored Definition) {
	d.LastBackfill = stored.LastBackfill
	for _, s := range d.Description.Steps {
		d.askToRecompute(s.Name, stored.Backfills[s.Name].Recomputed)
		for _, topic := range slices.Concat(s.Links, s.TableOutputs) {
			d.askToResend(s.Name, topic, stored.Backfills[s.Name].Resent[topic])
			d.markAdded(s.Name, topic, stored.Backfills[s.Name].Added[topic])
		}
	}
}

// RestoreBackfill adds what a partition of a step has committed to a definition that replaces a lost one. A commit does not name
// the consumers, so a partition that has not finished sends its remaining rows to all of them, which changes no table.
func (d *Definition) RestoreBackfill(s Step, committed format.Backfill) {
	d.LastBackfill = max(d.LastBackfill, committed.Done)
	d.Postpones = d.Postpones || committed.Recomputed > 0
	for _, part := range append(d.Description.recomputedTogether(s), s.Name) {
		d.askToRecompute(part, committed.Recomputed)
		if committed.Revised > 0 {
			d.updateBackfill(part, committed.Revised, func(b *Backfill) { b.Revised = max(b.Revised, committed.Revised) })
		}
	}
	for _, topic := range s.tables.Resendable {
		d.askToResend(s.Name, topic, committed.Resent)
		d.markAdded(s.Name, topic, committed.Resent)
	}
}
