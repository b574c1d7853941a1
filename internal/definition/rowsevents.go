package definition

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file reports what a deploy means for the consumers of Table.Rows, which get a backfill's new values only from a new Revision.

func (c *rowChanges) recomputes(s Step) bool {
	return c.next.Backfills[s.Name].Recomputed == c.deployNumber
}

// explainRows gives the notices for the consumers after Table.Rows. It must run after all backfills have been planned.
func (c *rowChanges) explainRows() {
	// These hold for a step if they hold for an earlier table.
	isRevised := make(map[string]bool)
	mayChange := make(map[string]bool)

	bringsRevision := func(in Input) bool { return isRevised[in.From] }
	bringsRows := func(in Input) bool {
		return mayChange[in.From] || c.next.Backfills[in.From].Resent[in.Topic] == c.deployNumber
	}

	for _, s := range c.proposed.Steps { // senders come first
		if s.DerivesFromTables() {
			isRevised[s.Name] = c.next.Backfills[s.Name].Revised == c.deployNumber || slices.ContainsFunc(s.Inputs, bringsRevision)
			mayChange[s.Name] = c.recomputes(s) || slices.ContainsFunc(s.Inputs, bringsRows)
		}
		if !c.stored.Description.Has(s.Name) {
			continue
		}

		if mayChange[s.Name] {
			c.explainEvents(s, isRevised[s.Name])
		}
		c.explainMappedRows(s)
	}
}

// explainEvents says which results of a backfill pass through a step's Table.Rows.
func (c *rowChanges) explainEvents(s Step, isRevised bool) {
	consumers := strings.Join(slices.Sorted(maps.Keys(s.tables.RowsMapTables)), ", ")
	if consumers == "" {
		return
	}

	if isRevised {
		c.addNoticeAs(causesEvents, s, fmt.Sprintf("the new Revision sends each changed row through Table.Rows, as a further event for %s", consumers))
		return
	}
	c.addNotice(s, newField{}, fmt.Sprintf("without a new Revision, the backfill repeats no row through Table.Rows, so these consumers keep the old "+
		"fields and values of a row until the row next changes: %s; to send them all rows again, %s", consumers, c.proposed.RenameRemedy(s.Name)))
}

// explainMappedRows reports the consumers that may keep outdated results of a MapTable. No step stores those results, so the job
// cannot tell which have changed, and a consumer that counts events must not get all rows again.
func (c *rowChanges) explainMappedRows(s Step) {
	isUnmapped := func(topic string) bool { return s.tables.RowsMapTables[topic] == 0 }
	consumers := slices.DeleteFunc(slices.Sorted(maps.Keys(s.tables.RowsMapTables)), isUnmapped)
	mayMapDifferently := c.mayBeRemapped[s.Name] || (s.DerivesFromTables() && c.recomputes(s))
	if len(consumers) > 0 && mayMapDifferently {
		c.addNoticeAs(mayNeedAction, s, fmt.Sprintf("if a MapTable before Table.Rows now gives other results, these consumers keep the earlier result "+
			"until the step's own row changes: %s; to send them all rows again, %s", strings.Join(consumers, ", "), c.proposed.RenameRemedy(s.Name)))
	}
}
