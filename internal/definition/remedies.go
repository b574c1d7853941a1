package definition

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// This file words the remedies for a change that a job cannot apply: a new name for the job or for some steps, or a new Revision.
//
// A new step gets only what its senders process from then on, unless they have stored a table. That can leave a step without the
// earlier rows of its table for good, so new names are advised only where they do not lead to such a step.

// NewJobRemedy says how to start the whole job over, and what that loses.
func (d Description) NewJobRemedy() string {
	return "run the job under a new name, which repeats its outputs" + withNewTableTopics(d.Steps) + withExpiredHistory(d.Steps)
}

// historyTitles names the steps whose state sums up past events, and so cannot be computed from the rows of a table.
func historyTitles(steps []Step) string {
	var titles []string
	for _, s := range steps {
		switch s.Kind {
		case KindTotal:
			titles = append(titles, fmt.Sprintf("Total %q", s.Name))
		case KindCount, KindAggregate, KindUpdatingCount, KindUpdatingAggregate:
			titles = append(titles, fmt.Sprintf("the windows of %q", s.Name))
		case KindFold, KindJoin, KindAsOf, KindLatest:
			if s.PartOf == "" && s.Replaces == "" { // the library's own steps keep only rows
				titles = append(titles, s.Title())
			}
		}
	}
	return strings.Join(titles, " and ")
}

// withExpiredHistory completes a remedy after which these steps get the sources' events from their start.
func withExpiredHistory(steps []Step) string {
	titles := historyTitles(steps)
	if titles == "" {
		return ""
	}
	return fmt.Sprintf(" (%s would lose the history that the sources no longer have)", titles)
}

// withLostHistory returns the text to append to advice that renames these steps. The text says which history
// the steps would lose.
func (d Description) withLostHistory(renamed []Step) string {
	// A step gets the earlier events only if all its senders start over too. Senders come first, so one pass finds them all.
	var startOver, startEmpty []Step
	continues := func(in Input) bool {
		return in.From != "" && !slices.ContainsFunc(startOver, func(s Step) bool { return s.Name == in.From })
	}
	for _, s := range renamed {
		if slices.ContainsFunc(s.Inputs, continues) {
			startEmpty = append(startEmpty, s)
		} else {
			startOver = append(startOver, s)
		}
	}

	cost := withExpiredHistory(startOver)
	if titles := historyTitles(startEmpty); titles != "" {
		cost += fmt.Sprintf("; %s would then lose all history, and get only later events; to process every record that is still in the sources, %s",
			titles, d.NewJobRemedy())
	}
	return cost
}

// withNewTableTopics completes a remedy that starts these steps over. They would not know the rows in their output topics.
func withNewTableTopics(steps []Step) string {
	var topics []string
	for _, s := range steps {
		topics = append(topics, s.TableOutputs...)
	}

	if len(topics) == 0 {
		return ""
	}
	return fmt.Sprintf(", with new topics instead of %q, where stale rows would stay", slices.Compact(sorted(topics)))
}

// RenameRemedy says how to start a step over, and what that loses.
func (d Description) RenameRemedy(name string) string {
	newJob := d.NewJobRemedy()
	operationOf := func(name string) string {
		s, _ := d.Step(name)
		return cmp.Or(s.PartOf, name)
	}
	if s, _ := d.Step(operationOf(name)); s.Kind == KindSource && s.EmitsRows { // it is named after its topic
		return newJob
	}

	// Every step that reads a renamed one needs a new name too. Senders come first, so one pass finds them all.
	renamed := []string{operationOf(name)}
	isFromRenamed := func(in Input) bool { return slices.Contains(renamed, operationOf(in.From)) }
	keepsName := func(s Step) bool { return !slices.Contains(renamed, s.Operation()) }
	for _, s := range d.Steps {
		if keepsName(s) && slices.ContainsFunc(s.Inputs, isFromRenamed) {
			renamed = append(renamed, s.Operation())
		}
	}

	// A renamed step would lack its table's earlier rows if a step that sends them keeps its name, and so does not start over.
	missesRows := func(in Input) bool {
		sender, _ := d.Step(in.From)
		return in.IsTable && in.From != "" && !isFromRenamed(in) && !slices.Contains(sender.tables.Resendable, in.Topic)
	}
	for _, s := range d.Steps {
		lacksRows := slices.ContainsFunc(d.StepsFeedingTable(s), keepsName) || slices.ContainsFunc(s.Inputs, missesRows)
		if !keepsName(s) && lacksRows {
			return fmt.Sprintf("%s (new names for steps would leave %s without the rows of its table)", newJob, s.Title())
		}
	}

	renamedSteps := slices.DeleteFunc(slices.Clone(d.Steps), keepsName)
	remedy := fmt.Sprintf("give this step and all later ones new names and list the old names in Config.Removed: %q%s",
		renamed, withNewTableTopics(renamedSteps))
	return remedy + d.withLostHistory(renamedSteps)
}

// outputRemedy says how to start a table's output over.
func (d Description) outputRemedy(s Step, topic string) string {
	if slices.Contains(s.tables.Resendable, topic) {
		return "write the table to a new topic, which gets all of its rows"
	}
	return d.missedRowsRemedy(s)
}

// missedRowsRemedy says how to give a new consumer the rows that a step cannot send to it.
func (d Description) missedRowsRemedy(s Step) string {
	switch {
	case s.tables.CanResend:
		return "existing rows are sent to a new consumer of the table itself, but not to a consumer of Table.Rows, so write the table to a new topic with To, " +
			"and read that in a second job; or " + d.NewJobRemedy()
	case s.Kind == KindSource || s.Replaces != "":
		return "read the table's topic in a second job, or " + d.NewJobRemedy()
	}
	return d.NewJobRemedy()
}

// unappliedChanges returns the changes of a JoinTables' functions that a new Revision cannot apply, as a condition to follow "if", or "".
// last is the operation's last step.
//
// Such changes exist because updating windows do not send their rows again. A join does not keep the input of a MapTable, and it calls
// foreignKey only when a row arrives.
func (d Description) unappliedChanges(last Step) string {
	var changed []string
	for _, s := range d.Steps {
		for _, in := range s.Inputs {
			sender, _ := d.Step(in.From)
			if last.Kind != KindTableJoin || s.Operation() != last.Name || !sender.hasUpdatingWindows() {
				continue
			}

			if s.Kind != KindTableMatch { // foreignKey does not get the rows of the right table
				changed = append(changed, "foreignKey")
			}
			if s.MapTables[in.Topic] > 0 {
				changed = append(changed, "a MapTable before the step")
			}
		}
	}

	if len(changed) == 0 {
		return ""
	}
	return strings.Join(slices.Compact(changed), " or ") + " has changed"
}

// RevisionRemedy advises a new Revision for the operation whose last step is last, and says which changes that would not apply.
func (d Description) RevisionRemedy(last Step) string {
	const remedy = "raise its stream.Revision"
	if changes := d.unappliedChanges(last); changes != "" {
		return remedy + ", which does not help if " + changes
	}
	return remedy
}
