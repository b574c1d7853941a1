package definition

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file decides what a deploy means for the consumers of Table.Rows, which get a backfill's changed values but not its new fields.

// unknownFields is the path of a whole row. In Definition.NewFields, it says that any field may be new.
const unknownFields = "$"

// recordNewFields sets Definition.NewFields, after all backfills have been planned. A field counts as new only until the next deploy
// that can change the step's rows, because that deploy may give the field another value.
func (c *rowChanges) recordNewFields() {
	c.reached = make(map[string]bool)
	for _, s := range c.now.Steps { // senders come first
		if !s.FollowsTables() {
			continue
		}

		bringsRows := func(in Input) bool {
			return c.reached[in.From] || c.next.Backfills[in.From].Resent[in.Topic] == c.deploy
		}
		c.reached[s.Name] = c.recomputes(s) || slices.ContainsFunc(s.Inputs, bringsRows)
		record := func(topic string, old, now *Encoding) {
			paths := c.stored.NewFields[topic]
			if c.reached[s.Name] {
				paths = newPaths(old, now)
			}
			if len(paths) > 0 {
				setEntry(&c.next.NewFields, topic, paths)
			}
		}

		old, _ := c.stored.Description.Step(s.Name)
		record(s.StateTopic, old.State, s.State)
		if passesRowsOn(s) {
			for _, in := range s.Inputs {
				record(in.Topic, c.storedValues(s, in), in.Values)
			}
		}
	}
}

// newPaths returns the fields that now has and the values of old lack. Either encoding may be nil.
func newPaths(old, now *Encoding) []string {
	// Protobuf preserves unknown fields, so its new fields show only as another schema.
	hasOtherSchema := anyPart(old, now, func(old, now *Encoding) bool { return old.Schema != "" && old.Schema != now.Schema })
	if !differsInForm(old, now) && !hasOtherSchema {
		return nil
	}
	if kind := now.Fields["$"]; kind == "" || kind == "custom" { // the codec is not JSON, or the type marshals itself
		return []string{unknownFields}
	}
	return missing(now.Fields, old.fieldsOf(old.Version))
}

func (c *rowChanges) recomputes(s Step) bool { return c.next.Backfills[s.Name].Recomputed == c.deploy }

// explainRows gives the notices for the consumers behind Table.Rows. It must run after recordNewFields.
func (c *rowChanges) explainRows() {
	// These hold for a step if they hold for an earlier table.
	isRevised := make(map[string]bool)
	hidesFields := make(map[string]bool)

	hasUnknownFields := func(topic string) bool { return slices.Contains(c.next.NewFields[topic], unknownFields) }
	for _, s := range c.now.Steps {
		isRevised[s.Name] = c.next.Backfills[s.Name].Revised == c.deploy
		hidesFields[s.Name] = c.reached[s.Name] && !isRevised[s.Name] && slices.ContainsFunc(s.OwnTopics(), hasUnknownFields)
		if s.FollowsTables() {
			for _, in := range s.Inputs {
				isRevised[s.Name] = isRevised[s.Name] || isRevised[in.From]
				hidesFields[s.Name] = hidesFields[s.Name] || hidesFields[in.From]
			}
		}

		if c.stored.Description.Has(s.Name) {
			c.explainEvents(s, isRevised[s.Name], hidesFields[s.Name])
			c.explainMappedRows(s)
		}
	}
}

// explainEvents says which results of a backfill pass through a step's Table.Rows.
func (c *rowChanges) explainEvents(s Step, isRevised, hidesFields bool) {
	consumers := strings.Join(slices.Sorted(maps.Keys(s.tables.RowsMapTables)), ", ")
	if consumers == "" || !s.FollowsTables() {
		return
	}

	if isRevised {
		c.notify(s, newField{}, fmt.Sprintf("the new Revision sends each changed row through Table.Rows, as a further event for %s", consumers))
	} else if c.recomputes(s) {
		c.notify(s, newField{}, fmt.Sprintf("the backfill repeats no row through Table.Rows, so these consumers keep the old form of a row "+
			"until the row next changes: %s", consumers))
	}
	if hidesFields && !isRevised {
		c.notify(s, newField{}, fmt.Sprintf("a codec does not show which fields are new, so a field that ceases to be zero causes no event for %s; "+
			"if this deploy also changes the values of existing fields, %s", consumers, c.now.RenameRemedy(s.Name)))
	}
}

// explainMappedRows reports the consumers that may keep outdated results of a MapTable. No step stores those results, so the job
// cannot tell which have changed, and a consumer that counts events must not get all rows again.
func (c *rowChanges) explainMappedRows(s Step) {
	isUnmapped := func(topic string) bool { return s.tables.RowsMapTables[topic] == 0 }
	consumers := slices.DeleteFunc(slices.Sorted(maps.Keys(s.tables.RowsMapTables)), isUnmapped)
	mayMapDifferently := c.remapped[s.Name] || (s.FollowsTables() && c.recomputes(s))
	if len(consumers) > 0 && mayMapDifferently {
		c.notify(s, newField{}, fmt.Sprintf("if a MapTable before Table.Rows now gives other results, these consumers keep the earlier result "+
			"until the step's own row changes: %s; to send them all rows again, %s", strings.Join(consumers, ", "), c.now.RenameRemedy(s.Name)))
	}
}
