package definition

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file extends the backfills of a deploy to the steps before and behind those that have changed.

// completeBackfills extends a deploy's backfills to the steps around those that have changed. Upstream, the
// readers of topics check their rows again. Downstream, each step that may still receive rows in their old
// form recomputes its results. It also marks the backfills that a new Revision has caused, and must run after
// all steps have been compared.
func (c *rowChanges) completeBackfills() {
	for _, s := range c.now.Steps {
		c.recheckTopics(s)
	}

	getsOldRows := make(map[string]bool) // by step; senders come first
	isRevised := make(map[string]bool)   // likewise, for a new Revision of the step or an earlier one
	for _, s := range c.now.Steps {
		if c.hasNewRevision(s) && c.next.Backfills[s.Name].Last() == c.deploy {
			c.next.updateBackfill(s.Name, c.deploy, func(b *Backfill) { b.Revised = c.deploy })
			isRevised[s.Name] = true
		}
		if !s.FollowsTables() {
			continue
		}

		for _, in := range s.Inputs {
			getsOldRows[s.Name] = getsOldRows[s.Name] || getsOldRows[in.From] || c.replacesForm(s, in)
			isRevised[s.Name] = isRevised[s.Name] || isRevised[in.From]
		}
		if getsOldRows[s.Name] { // its own backfill computes the results that had to be postponed
			c.next.askToRecompute(s.Name, c.deploy)
		}
		c.explainRows(s, isRevised[s.Name])
	}
}

// FollowsTables reports whether a step's results depend only on the present rows of the tables in its links.
func (s Step) FollowsTables() bool {
	kinds := []string{KindTableRows, KindTableMatch, KindTableJoin, KindTableOuterJoin, KindRegroup, KindTop}
	return slices.Contains(kinds, s.Kind) && s.SourceTopic() == ""
}

func (c *rowChanges) hasNewRevision(s Step) bool {
	old, isKnown := c.stored.Description.Step(s.Operation())
	last, _ := c.now.Step(s.Operation())
	return isKnown && old.Revision != last.Revision
}

// replacesForm reports whether this deploy replaces the rows of an input with rows of another form.
func (c *rowChanges) replacesForm(s Step, in Input) bool {
	if c.next.Backfills[in.From].LastFor([]string{in.Topic}, c.deploy) != c.deploy {
		return false
	}

	oldSender, _ := c.stored.Description.Step(in.From)
	sender, _ := c.now.Step(in.From)
	return c.replaced[in.Topic] || differsInForm(oldSender.State, sender.State) || differsInForm(c.storedValues(s, in), in.Values)
}

// storedValues returns the encoding that an input had before the deploy, or nil.
func (c *rowChanges) storedValues(s Step, in Input) *Encoding {
	old, _ := c.stored.Description.Step(s.Name)
	return cmp.Or(c.stored.RowEncodings[in.Topic], old.input(in.Topic).Values)
}

func differsInForm(old, now *Encoding) bool {
	return findNewField(old, now).exists() || isOtherForm(old, now)
}

// recheckTopics makes the readers of a step's topics look for rows that no longer decode, before a backfill decodes the stored copies.
// A deploy without a backfill stays a rolling restart, and leaves that check to the next backfill.
func (c *rowChanges) recheckTopics(s Step) {
	for _, in := range s.Inputs {
		if s.tables.Inputs[in.Topic] != TopicRecords {
			continue
		}

		// The stored encoding keeps a dropped field, so the return of that field would not show as a gain.
		lacksField := findNewField(in.Values, c.storedValues(s, in)).exists()
		if lacksField && s.FollowsTables() {
			setEntry(&c.next.UncheckedRows, in.Topic, true)
		}

		isUnchecked := c.stored.UncheckedRows[in.Topic] || findNewField(c.storedValues(s, in), in.Values).exists()
		switch {
		case !isUnchecked:
		case c.next.Backfills[s.Operation()].Last() == c.deploy:
			c.next.askToRecompute(c.now.readerBefore(in), c.deploy)
		case s.FollowsTables():
			setEntry(&c.next.UncheckedRows, in.Topic, true)
		}
	}
}

// readerBefore returns the name of the step that reads the topic whose records a link carries.
func (d Description) readerBefore(in Input) string {
	sender, _ := d.Step(in.From)
	if sender.SourceTopic() == "" { // it is the second step of TableTopic.NewestWins
		return sender.Inputs[0].From
	}
	return sender.Name
}

// explainRows says what a backfill means for the consumers behind a step's Table.Rows.
func (c *rowChanges) explainRows(s Step, isRevised bool) {
	consumers := strings.Join(slices.Sorted(maps.Keys(s.tables.RowsMapTables)), ", ")
	switch {
	case consumers == "" || !c.stored.Description.Has(s.Name):
	case isRevised:
		c.notify(s, newField{}, fmt.Sprintf("the new Revision sends each changed row through Table.Rows, as a further event for %s", consumers))
	case c.next.Backfills[s.Name].Recomputed == c.deploy:
		c.notify(s, newField{}, fmt.Sprintf("the backfill repeats no row through Table.Rows, so these consumers keep the old form of a row "+
			"until the row next changes: %s", consumers))
	}
}
