package definition

import (
	"cmp"
	"slices"
)

// This file extends the backfills of a deploy to the steps upstream and downstream of those that have changed.

// completeBackfills extends a deploy's backfills to the steps around those that have changed. Upstream, the readers
// of topics check their rows again. Downstream, each step that may still receive rows in their old schema
// recomputes its results. It also marks the backfills that a new Revision has caused, and must run after all steps
// have been compared.
func (c *rowChanges) completeBackfills() {
	getsOldRows := make(map[string]bool) // by step; senders come first
	for _, s := range c.proposed.Steps {
		bringsOldRows := func(in Input) bool { return getsOldRows[in.From] || c.replacesRowSchema(s, in) }
		if s.DerivesFromTables() && slices.ContainsFunc(s.Inputs, bringsOldRows) {
			getsOldRows[s.Name] = true
			c.next.askToRecompute(s.Name, c.deployNumber) // its own backfill computes the results that had to be postponed
		}
	}

	// The backfills above decode stored rows too, so the rechecks are decided after them.
	for _, s := range c.proposed.Steps {
		c.recheckTopics(s)
	}

	c.next.Postpones = c.stored.Postpones || c.next.LastBackfill == c.deployNumber
	c.next.markRevisions(c.stored)
}

// replacesRowSchema reports whether this deploy backfills an input whose rows may still have an earlier schema.
func (c *rowChanges) replacesRowSchema(s Step, in Input) bool {
	if c.next.Backfills[in.From].LastFor([]string{in.Topic}, c.deployNumber) != c.deployNumber {
		return false
	}

	// The definition does not show whether the backfill of an earlier deploy has finished.
	if !c.stored.Description.Has(s.Name) && c.stored.Backfills[in.From].Recomputed > 0 {
		return true
	}

	oldSender, _ := c.stored.Description.Step(in.From)
	sender, _ := c.proposed.Step(in.From)
	return c.rowsAreReplaced[in.Topic] || gainsFieldOrChangesSchema(oldSender.State, sender.State) || gainsFieldOrChangesSchema(c.storedValues(s, in), in.Values)
}

// storedValues returns the encoding that an input had before the deploy, or nil.
func (c *rowChanges) storedValues(s Step, in Input) *Encoding {
	old, _ := c.stored.Description.Step(s.Name)
	return cmp.Or(c.stored.RowEncodings[in.Topic], old.input(in.Topic).Values)
}

func gainsFieldOrChangesSchema(old, proposed *Encoding) bool {
	return findNewField(old, proposed).exists() || hasOtherRowSchema(old, proposed)
}

// recheckTopics makes the readers of a step's topics look for rows that no longer decode, before a backfill decodes the stored copies.
// For a Regroup or JoinTables, a deploy without a backfill stays a rolling restart, and leaves that check to the next backfill.
// With a new Revision, the readers also send their rows again; see Backfill.Revised.
func (c *rowChanges) recheckTopics(s Step) {
	last, _ := c.proposed.Step(s.Operation())
	for _, in := range s.Inputs {
		if c.rereadsValues(s, in.Topic) {
			c.requestRecheck(s, in)
		}
		if s.tables.Inputs[in.Topic] != TopicRecords || !s.DerivesFromTables() {
			continue
		}

		// The stored encoding keeps a dropped field, so the return of that field would not show as a gain.
		if findNewField(in.Values, c.storedValues(s, in)).exists() {
			setEntry(&c.next.UncheckedRows, in.Topic, true)
		}

		// The definition does not show every change of a type, so a new Revision always counts.
		gained := findNewField(c.storedValues(s, in), in.Values)
		isUnchecked := c.stored.UncheckedRows[in.Topic] || gained.exists() || c.proposed.hasOtherRevision(c.stored.Description, s)
		hasBackfill := c.next.Backfills[last.Name].Last() == c.deployNumber

		// A Top or OuterJoinTables has no Revision that could start the check later.
		cannotWait := gained.needsBackfill() && emitsStoredRows(last) && last.tables.CanResend
		switch {
		case cannotWait || (isUnchecked && hasBackfill):
			c.requestRecheck(s, in)
			c.requestRecompute(last)
		case isUnchecked:
			setEntry(&c.next.UncheckedRows, in.Topic, true)
		}
	}
}

// rereadsValues reports whether a new Revision passes the rows of a topic through the MapTable or WithCodec before a link again.
func (c *rowChanges) rereadsValues(s Step, link string) bool {
	last, _ := c.proposed.Step(s.Operation())
	return s.tables.Inputs[link] == TopicValues && c.canRecompute(last) && c.proposed.hasOtherRevision(c.stored.Description, s)
}

// requestRecheck gives a backfill to each step from the reader of a topic up to s. The reader removes the bad rows, and the other steps postpone
// their failures until it has.
func (c *rowChanges) requestRecheck(s Step, in Input) {
	c.next.askToRecompute(s.Name, c.deployNumber)
	c.next.askToRecompute(in.From, c.deployNumber)
	if sender, _ := c.proposed.Step(in.From); sender.SourceTopic() == "" { // it is the second step of TableTopic.NewestWins
		c.next.askToRecompute(sender.Inputs[0].From, c.deployNumber)
	}
}
