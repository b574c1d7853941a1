package definition

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file decides whether a job may continue from what an earlier version has stored, and run beside that version.

// Evolve returns the definition of the job that is described by proposed, or all reasons why it would misread what d
// describes. removed is stream.Config.Removed. The result has the revision and the format of d.
func (d Definition) Evolve(proposed Description, removed []string) (Definition, error) {
	next := Definition{Format: d.Format, Revision: d.Revision, Description: proposed, Removed: slices.Clone(d.Removed)}
	rows := d.planRowChanges(proposed, &next)
	next.Description.Steps = nil
	next.Description.Bounded = proposed.Bounded || d.Description.Bounded // a bounded run that has begun stays on record

	// These settings apply only to new topics, so members may differ in them.
	next.Description.Partitions = 0
	next.Description.Replication = 0

	var errs []error
	for _, s := range proposed.Steps {
		merged, refusals := d.evolveStep(s, proposed, rows.rowsAreReplaced)
		next.Description.Steps = append(next.Description.Steps, merged)
		errs = append(errs, refusals...)
		errs = append(errs, d.checkTableKeys(s, proposed)...)
		errs = append(errs, d.Description.checkTableReader(s, proposed))
	}
	next.AddedInputs = d.addedInputs(next.Description)

	for _, old := range d.Description.Steps {
		if proposed.Has(old.Name) {
			continue
		}

		// The last step of a part's operation is removed or changed too, and is judged for both.
		if old.PartOf != "" || proposed.IsReplaced(old.Name) {
			next.Removed = append(next.Removed, old.Name)
		} else if !slices.Contains(removed, old.Name) {
			errs = append(errs, fmt.Errorf("step %q has run before, but this version of the job lacks it; run the newer version, or list the "+
				"step in Config.Removed to abandon its state and unprocessed events", old.Name))
		} else if old.Kind != KindSource || old.EmitsRows { // a source of events may return: it has no state, and cannot be given another name
			next.Removed = append(next.Removed, old.Name)
		}
	}

	errs = append(errs, rows.errs...)
	return next, errors.Join(errs...)
}

// evolveStep returns what to store for one of the steps of proposed, and the reasons to refuse it. For replaced, see rowChanges.
func (d Definition) evolveStep(s Step, proposed Description, replaced map[string]bool) (_ Step, errs []error) {
	if d.Description.IsReplaced(s.Name) {
		return s, []error{fmt.Errorf("step %q was replaced when its table got TableTopic.NewestWins; keep that option", s.Name)}
	}
	if slices.Contains(d.Removed, s.Name) {
		return s, []error{fmt.Errorf("step %q was removed earlier, and has missed events since; run the newer version of the job, or %s",
			s.Name, proposed.RenameRemedy(s.Name))}
	}
	old, known := d.Description.Step(s.Name)
	replacesBoundedStep := d.Description.Bounded && proposed.Bounded && d.Description.Has(s.Replaces)
	if replacesBoundedStep { // its links may have ended
		return s, []error{errors.New("TableTopic.NewestWins was set after the bounded run began; " + proposed.NewJobRemedy())}
	}
	if !known {
		return s, nil
	}

	// A topic that a known step begins to write lacks its earlier results. That matters for a bounded run and for a table.
	written := slices.Concat(old.Links, old.Outputs)
	for _, topic := range slices.Concat(s.Links, s.Outputs) {
		becomesTable := slices.Contains(s.TableOutputs, topic) && !slices.Contains(old.TableOutputs, topic)
		switch {
		case slices.Contains(written, topic) && !becomesTable:
			// The step has written this topic before, so the topic has missed nothing.
		case proposed.Bounded && d.Description.Bounded:
			errs = append(errs, fmt.Errorf("topic %s was added after the bounded run began, and would miss what step %q has processed; %s",
				topic, s.Name, proposed.NewJobRemedy()))
		case slices.Contains(s.tables.Resendable, topic):
			// A backfill sends it the stored rows.
		case extendsComputedOutput(old, s, topic):
			// No earlier row was written for this topic, and a row that has failed for it needs this deploy.
		case old.EmitsRows:
			errs = append(errs, fmt.Errorf("topic %s is new, and would miss the rows that step %q has already emitted; %s",
				topic, s.Name, proposed.missedRowsRemedy(s)))
		}
	}

	errs = append(errs, checkMappedOutputs(old, s, proposed)...)

	var c comparison
	merged := c.compareStep(old.withoutReplaced(s, replaced), s)
	c.compareInputs(d, old, &merged)
	if len(c.problems) > 0 {
		errs = append(errs, fmt.Errorf("step %q cannot continue from what it has stored: %s; undo the change, or %s",
			s.Name, strings.Join(c.problems, "; "), proposed.RenameRemedy(s.Name)))
	}
	return merged, errs
}

// extendsComputedOutput reports whether a topic is in the list of a ToTopics that the old step had too.
func extendsComputedOutput(old, s Step, topic string) bool {
	for name := range old.ComputedOutputs {
		if slices.Contains(s.ComputedOutputs[name], topic) {
			return true
		}
	}
	return false
}

// checkMappedOutputs refuses a MapTable that was added or removed before an output, whose rows would not be mapped again.
func checkMappedOutputs(old, s Step, proposed Description) (errs []error) {
	for _, topic := range s.TableOutputs {
		if slices.Contains(old.TableOutputs, topic) && old.MapTables[topic] != s.MapTables[topic] {
			errs = append(errs, fmt.Errorf("step %q cannot continue from what it has written: its number of MapTable operations for topic %s "+
				"changed from %d to %d; undo the change, or %s", s.Name, topic, old.MapTables[topic], s.MapTables[topic], proposed.outputRemedy(s, topic)))
		}
	}
	return errs
}

// checkTableKeys refuses another key codec for an output table. The rows stay in the topic, so a new name for the step is no remedy.
func (d Definition) checkTableKeys(s Step, proposed Description) (errs []error) {
	for _, topic := range s.TableOutputs {
		codecOf := func(s Step) string { return cmp.Or(s.TableKeys[topic], DefaultKeyCodec) }
		var earlier []string
		for _, old := range d.Description.Steps {
			if slices.Contains(old.TableOutputs, topic) {
				earlier = append(earlier, codecOf(old))
			}
		}

		if len(earlier) > 0 && !slices.Contains(earlier, codecOf(s)) {
			errs = append(errs, fmt.Errorf("the KeyCodec of topic %s changed from %s to %s, so each row would get a second key; undo the "+
				"change, or %s", topic, earlier[0], codecOf(s), proposed.outputRemedy(s, topic)))
		}
	}
	return errs
}

// comparison collects the changes of a step that are not allowed. Its methods return what to store for the part that they compare.
type comparison struct{ problems []string }

func (c *comparison) refusef(text string, args ...any) {
	c.problems = append(c.problems, fmt.Sprintf(text, args...))
}

func (c *comparison) requireSame(what string, old, proposed any) {
	if fmt.Sprint(old) != fmt.Sprint(proposed) {
		c.refusef("its %s changed from %v to %v", what, old, proposed)
	}
}

// compareStep compares two versions of a step. After a change of the kind, it reports no other difference. It records
// refusals in c, and returns the step to store, whose encodings also cover what earlier versions have written.
func (c *comparison) compareStep(old, proposed Step) Step {
	c.requireSame("kind", old.Kind, proposed.Kind)
	if old.Kind != proposed.Kind {
		return proposed
	}

	c.requireSame("key type", old.Key, proposed.Key)
	c.requireSame("windows", old.Windows, proposed.Windows)
	c.requireSame("ranking", old.Ranking, proposed.Ranking)
	for _, topic := range old.InputTopics() {
		if slices.Contains(proposed.InputTopics(), topic) { // the rows that have passed would not be mapped again
			c.requireSame("number of MapTable operations for topic "+topic, old.MapTables[topic], proposed.MapTables[topic])
		}
	}
	c.requireSame("CoPartitioned", cmp.Or(old.Partitioner, "none"), cmp.Or(proposed.Partitioner, "none"))
	if old.InOrder && !proposed.InOrder {
		c.refusef("it no longer takes events in time order, but stored events may still be waiting for their time")
	}

	// Unlike an event, a state is written back, so it loses the fields that its type lacks.
	if path, part := erasedField(old.State, proposed.State); path != "" {
		c.refusef("in its state, field %s would be erased (%s)", path, part.erasureRemedy())
	}
	c.checkSchemaRollback(old, proposed)

	proposed.Collections = c.compareCollections(old.Collections, proposed.Collections)
	proposed.State = c.compareEncoding("its state", old.State, proposed.State)
	proposed.Inputs = slices.Clone(proposed.Inputs)
	for i, in := range proposed.Inputs {
		proposed.Inputs[i].Values = c.compareEncoding("the events from step "+in.From, old.input(in.Topic).Values, in.Values)
	}
	return proposed
}

func (c *comparison) compareEncoding(what string, old, proposed *Encoding) *Encoding {
	merged, problem := evolveEncoding(old, proposed)
	if problem != "" {
		c.refusef("in %s, %s", what, problem)
	}
	return merged
}

func (c *comparison) compareCollections(old, proposed map[string]*Encoding) map[string]*Encoding {
	if len(old) == 0 {
		return proposed
	}

	merged := maps.Clone(old) // the entries of a removed collection remain
	for _, name := range slices.Sorted(maps.Keys(proposed)) {
		encoding, problem := evolveCollection(old[name], proposed[name])
		merged[name] = encoding
		if problem != "" {
			c.refusef("in its collection %q, %s", name, problem)
		}
	}
	return merged
}

// OutdatedBy returns the steps of d that must not run beside members of another version: they would leave out a link or
// an output, write one that is gone, fail to read their inputs or state, or erase a field of the state.
func (d Description) OutdatedBy(other Description) (outdated []Step) {
	for _, s := range d.Steps {
		theirs, found := other.Step(s.Name)
		if !found || !s.canRunBeside(theirs) {
			outdated = append(outdated, s)
		}
	}
	return outdated
}

// canRunBeside reports whether version s of a step can keep running while another version is deployed. It only
// has to be able to read the other version's events. States are also written back, so it must preserve all of
// their fields.
func (s Step) canRunBeside(other Step) bool {
	sameLinks := slices.Equal(sorted(s.Links), sorted(other.Links)) && slices.Equal(sorted(s.InputLinks()), sorted(other.InputLinks()))
	sameOutputs := s.mayExceedOutputsOf(other) && other.mayExceedOutputsOf(s)
	if s.InOrder != other.InOrder || !sameLinks || !sameOutputs || !s.readsSchemasOf(other) {
		return false
	}

	// Any member can get a replayed dead letter, and would drop one for a ToTopics that it lacks.
	if !slices.Equal(slices.Sorted(maps.Keys(s.ComputedOutputs)), slices.Sorted(maps.Keys(other.ComputedOutputs))) {
		return false
	}

	for _, in := range s.Inputs {
		if in.Values != nil && !in.Values.reads(other.input(in.Topic).Values) {
			return false
		}
	}

	for name, ours := range s.Collections {
		if !ours.preserves(other.Collections[name]) {
			return false
		}
	}
	return s.State.preserves(other.State)
}

// mayExceedOutputsOf reports whether each output that another version lacks is written only by a ToTopics. That version leaves out
// no event for such a topic: its function either chooses another topic, or fails the event.
func (s Step) mayExceedOutputsOf(other Step) bool {
	listed := slices.Concat(slices.Collect(maps.Values(s.ComputedOutputs))...)
	return !slices.ContainsFunc(s.Outputs, func(topic string) bool {
		isOnlyListed := slices.Contains(listed, topic) && !slices.Contains(s.AlsoFixed, topic)
		return !isOnlyListed && !slices.Contains(other.Outputs, topic)
	})
}

func sorted(names []string) []string { return slices.Sorted(slices.Values(names)) }
