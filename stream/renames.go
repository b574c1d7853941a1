package stream

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/stream/internal/admin"
)

// A new step gets only what its senders process from then on. That leaves an AsOf without the earlier rows of its table for
// good. This file refuses such a step, and advises new names only where they do not lead to one.

// tableSteps returns the steps that compute the table of an AsOf, directly or not. Other kinds have none.
func (d Description) tableSteps(s Step) (steps []Step) {
	sends := make(map[string]bool)
	for _, in := range s.Inputs {
		if s.Kind == kindAsOf && strings.HasPrefix(in.Topic, s.Group+"."+rightSide) {
			sends[in.From] = true
		}
	}
	for _, earlier := range slices.Backward(d.Steps) {
		if sends[earlier.Name] {
			steps = append(steps, earlier)
			for _, in := range earlier.Inputs {
				sends[in.From] = true
			}
		}
	}
	return steps
}

// renameRemedy says how to start a step over.
func (d Description) renameRemedy(name string) string {
	renamed := []string{name}
	for _, s := range d.Steps {
		if slices.ContainsFunc(s.Inputs, func(in Input) bool { return slices.Contains(renamed, in.From) }) {
			renamed = append(renamed, s.Name)
		}
		if slices.Contains(renamed, s.Name) && slices.ContainsFunc(d.tableSteps(s), func(t Step) bool { return !slices.Contains(renamed, t.Name) }) {
			return fmt.Sprintf("run the job under a new name, which repeats its outputs (new names for steps would leave AsOf %q without the rows of its table)", s.Name)
		}
	}
	return fmt.Sprintf("give this step and all later ones new names and list the old names in Config.Removed: %q", renamed)
}

// checkTables fails if a new AsOf would miss rows that an earlier run may have consumed.
func (m *Member) checkTables(ctx context.Context, stored, next definition, ids map[string]string) error {
	for _, s := range m.description.Steps {
		if _, known := stored.Description.step(s.Name); known || stored.Revision == 0 {
			continue
		}
		for _, sender := range m.description.tableSteps(s) {
			_, known := stored.Description.step(sender.Name)
			_, returning := stored.originOf(sender, ids)
			if sender.sourceTopic() == "" || !known && !returning && next.Readers[sender.Name].Inherited == 0 {
				continue
			}
			if rows, err := admin.Written(ctx, m.client, sender.inputTopics()...); err != nil {
				return err
			} else if len(rows) > 0 {
				return admin.Waitf(propagation, "AsOf %q is new, so its table would lack the rows that step %q has already read from topic %s; keep the step's name if it had one, "+
					"or take the table from a new Fold that reads the topic itself, through ByRecordKey, or run the job under a new name, which repeats its outputs", s.Name, sender.Name, rows[0])
			}
		}
	}
	return nil
}
