package definition

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// This file compares two versions of a job. It has four parts:
//
//   - Evolve decides whether the new version may continue from what the earlier version has stored.
//   - The methods from checkTableReader on compare how the versions read and write the topics of tables.
//   - WithStoredLayout adapts the new version's steps to their stored state.
//   - OutdatedBy decides which steps of the two versions may run side by side.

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

// evolveStep returns what to store for one of the steps of proposed, and the reasons to refuse it. replaced has the
// links and state topics whose rows all get another schema from this deploy's backfills.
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

// withoutReplaced returns the stored step s without the schemas of the rows that a backfill replaces, so that those schemas do
// not restrict the next version. replaced has links and state topics.
func (s Step) withoutReplaced(proposed Step, replaced map[string]bool) Step {
	if replaced[s.StateTopic] {
		s.State = s.State.withoutRowSchema(proposed.State)
	}

	s.Inputs = slices.Clone(s.Inputs)
	for i, in := range s.Inputs {
		if replaced[in.Topic] {
			s.Inputs[i].Values = in.Values.withoutRowSchema(proposed.input(in.Topic).Values)
		}
	}
	return s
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

// checkSchemaRollback refuses the return of a state to an earlier schema that lacks a field.
func (c *comparison) checkSchemaRollback(old, proposed Step) {
	proposed.visitEncodingPairs(old, func(ours, stored *Encoding, isState bool) {
		for _, schema := range stored.Schemas {
			if lost := ours.fieldErasedFrom(stored, schema); isState && lost != "" {
				c.refusef("its state has an earlier schema again, so %s would be erased (if that is intended, change the schema's doc)", lost)
				return
			}
		}
	})
}

// compareInputs records a refusal if a step cannot continue with its new inputs. If a link was removed earlier and is
// now added again, compareInputs also checks the link's encoding against the stored encoding, and updates it in
// merged.Inputs.
func (c *comparison) compareInputs(stored Definition, old Step, merged *Step) {
	if old.Kind != merged.Kind {
		return // that refusal says enough
	}
	if reason := stored.whyInputsCannotChange(old, *merged); reason != "" {
		c.refusef("its inputs changed from %v to %v, but %s", old.InputTopics(), merged.InputTopics(), reason)
		return
	}

	// A link that returns can still have unprocessed events.
	for i, in := range merged.Inputs {
		if !slices.Contains(old.InputTopics(), in.Topic) {
			merged.Inputs[i].Values = c.compareEncoding("the events from step "+in.From, stored.AddedInputs[in.Topic], in.Values)
		}
	}
}

// whyInputsCannotChange returns why a step cannot continue with the inputs of proposed, or "".
//
// A step never loses an input that it began with, because one of those is the primary input, to which its snapshots refer. A step
// that reads links can gain further links of events, and can lose each gained link again, so the deploy can be rolled back.
func (d Definition) whyInputsCannotChange(old, proposed Step) string {
	gained, lost := proposed.InputsBeyond(old), old.InputsBeyond(proposed)
	isOriginal := func(in Input) bool { return !d.WasAdded(in.Topic) }
	isSource := func(in Input) bool { return in.From == "" }
	isTable := func(in Input) bool { return in.IsTable }

	switch {
	case proposed.Partitioner != "" && !slices.Equal(old.InputTopics(), proposed.InputTopics()): // the sides of sources differ only by their order
		return "a step behind CoPartitioned must keep its sources and their order"
	case len(gained)+len(lost) == 0:
		return ""
	case slices.ContainsFunc(slices.Concat(gained, lost), isSource):
		return "only a step that reads links, as behind By, can gain an input"
	case old.ReadsOnlyRows() || slices.ContainsFunc(gained, isTable):
		return "only events can be added, and only to a step that reads events"
	case slices.ContainsFunc(lost, isOriginal):
		return "a step must keep the inputs that it began with, and further inputs can be added only through Merge"
	case len(gained) > 0 && len(lost) > 0: // a renamed sender may start over, and its events would count twice
		return "one deploy cannot both add and remove inputs"
	case d.Description.Bounded:
		return "a bounded run has begun"
	case !keepsRanks(old, proposed):
		return "the step orders events of the same time by their input, so only the last arguments of its Merge can be added or removed " +
			"(with two sides, on the right side, or on the left side of an AsOf)"
	}
	return ""
}

// keepsRanks reports whether the inputs of both versions keep their rank among events of the same time. That rank is stored with
// each waiting event, and with each result of a Lookup.
func keepsRanks(old, proposed Step) bool {
	if !proposed.InOrder && proposed.Kind != KindLookup {
		return true
	}

	before, after := old.rankedInputs(), proposed.rankedInputs()
	shared := min(len(before), len(after))
	return slices.Equal(before[:shared], after[:shared])
}

// addedInputs returns the links that this deploy or an earlier one has added to existing steps, each with its
// latest encoding. A link that was removed again keeps its entry, because it may return with unprocessed
// events.
func (d Definition) addedInputs(next Description) (added map[string]*Encoding) {
	for _, s := range next.Steps {
		old, known := d.Description.Step(s.Name)
		if !known {
			continue
		}

		for link, values := range d.AddedInputs {
			if strings.HasPrefix(link, s.Group+".") {
				setEntry(&added, link, values)
			}
		}
		for _, in := range s.Inputs {
			if d.WasAdded(in.Topic) || !slices.Contains(old.InputTopics(), in.Topic) {
				setEntry(&added, in.Topic, in.Values)
			}
		}
	}
	return added
}

// checkTableReader refuses a step of proposed that would read a table's topic wrongly, given what the stored version d has read.
func (d Description) checkTableReader(s Step, proposed Description) error {
	old, found := d.earlierReader(s, proposed)
	if !found {
		return nil
	}
	in := s.Inputs[0]
	wasDebezium := old.input(in.Topic).IsDebezium
	readsAgain := old.Name != s.Name

	// Both codecs store JSON, so the encodings of the links do not show a swap.
	switch {
	case wasDebezium && !in.IsDebezium:
		return fmt.Errorf("step %q no longer reads topic %s with debezium.Table, and another codec would mistake Debezium's change events for rows; "+
			"keep debezium.Table, and pass it an upgrade if the row's type has changed, or %s", s.Name, in.Topic, proposed.RenameRemedy(s.Name))
	case !wasDebezium && in.IsDebezium:
		return fmt.Errorf("step %q now reads topic %s with debezium.Table, but the existing rows were read with another codec, "+
			"and would not be converted; undo the change, or %s", s.Name, in.Topic, proposed.RenameRemedy(s.Name))
	case readsAgain && in.rereadRemedy != "":
		return fmt.Errorf("TableTopic.NewestWins makes step %q read topic %s again, but its codec has upgrades, which old records "+
			"would skip, because a record without a version counts as the newest; %s", s.Name, in.Topic, in.rereadRemedy)
	}
	return nil
}

// earlierReader returns the step of d that has read a table's topic for a step of proposed. That is the step itself, or the one
// that TableTopic.NewestWins replaces.
func (d Description) earlierReader(reader Step, proposed Description) (_ Step, found bool) {
	if len(reader.Inputs) == 0 || !reader.ReadsRowsFrom(reader.SourceTopic()) {
		return Step{}, false
	}

	// The replacements follow the new reader in a chain. Senders come first, so one pass finds them all.
	candidates := []string{reader.Name}
	sender := reader.Name
	for _, s := range proposed.Steps {
		if s.Replaces != "" && s.Inputs[0].From == sender {
			candidates = append(candidates, s.Replaces)
			sender = s.Name
		}
	}

	for _, name := range candidates {
		if old, _ := d.Step(name); old.ReadsRowsFrom(reader.SourceTopic()) {
			return old, true
		}
	}
	return Step{}, false
}

// KeyCodecChange is a step that reads the keys of a table's topic with another codec than before.
type KeyCodecChange struct {
	Step, From, To string
	Reader         Step // the stored step that has read the topic so far
}

// ChangedKeyCodecs returns the tables whose KeyCodec differs between the stored version d and proposed. Evolve accepts the change,
// because only the cluster shows whether the earlier codec has produced a key.
func (d Description) ChangedKeyCodecs(proposed Description) (changes []KeyCodecChange) {
	for _, s := range proposed.Steps {
		old, found := d.earlierReader(s, proposed)
		if !found {
			continue
		}

		in := s.Inputs[0]
		earlier := old.input(in.Topic).KeyCodec // a stored description may lack it
		if earlier != "" && earlier != in.KeyCodec {
			changes = append(changes, KeyCodecChange{Step: s.Name, From: earlier, To: in.KeyCodec, Reader: old})
		}
	}
	return changes
}

// SkippedUpgrades returns the remedy if s is a new step that reads a topic of d's tables from its start, with a codec whose upgrades
// the older records would skip. Otherwise it returns "".
func (d Description) SkippedUpgrades(s Step) (remedy string) {
	readsSameTopic := func(old Step) bool { return old.ReadsRowsFrom(s.SourceTopic()) }
	if d.Has(s.Name) || !slices.ContainsFunc(d.Steps, readsSameTopic) {
		return ""
	}
	return s.Inputs[0].rereadRemedy
}

// NewlyWrittenTables returns the topics of tables that a step of the next version begins to write in a job that has run: the new ones of a known step,
// and those that another step has written.
func (d Description) NewlyWrittenTables(s Step) (topics []string) {
	for _, topic := range s.TableOutputs {
		i := slices.IndexFunc(d.Steps, func(old Step) bool { return slices.Contains(old.TableOutputs, topic) })
		hadWriter := i >= 0

		// A replacement for NewestWins emits every key again.
		keepsWriter := hadWriter && (d.Steps[i].Name == s.Name || d.Steps[i].Name == s.Replaces)
		if !keepsWriter && (hadWriter || d.Has(s.Name)) {
			topics = append(topics, topic)
		}
	}
	return topics
}

// A step's layout is the form in which it stores its windows, timers and waiting events: Step.Windows and Step.InOrder. It keeps
// the stored one where a change of the job would choose another that gives the same results.

// Traits is what the choice of a layout needs to know about a step besides its description.
type Traits struct {
	HasTimer bool // it is a fold with a timer function
	// Windows returns Step.Windows for a grace period. It is nil except for a count or an aggregate.
	Windows func(grace time.Duration) string
}

// WithStoredLayout returns a copy of d in which existing steps keep the settings that their stored state
// depends on: the grace period in Windows, and processing in time order. It fails if a fold's stored timers
// would fire at wrong times. traits is keyed by step name.
func (d Description) WithStoredLayout(stored Description, traits map[string]Traits) (Description, error) {
	d = d.Clone()
	for i := range d.Steps {
		proposed := &d.Steps[i]
		old, found := stored.Step(proposed.Name)
		if !found || old.Kind != proposed.Kind {
			continue
		}

		own := traits[proposed.Name]
		offset := old.TimerOffset()
		becomesOrdered := proposed.InOrder && !old.InOrder
		hasOffsetTimers := proposed.Kind == KindFold && own.HasTimer && offset > 0
		if becomesOrdered && hasOffsetTimers {
			return d, fmt.Errorf("step %q has stored its timers for AnyOrder and a Source.Grace of %v, and they would fire at wrong "+
				"times in time order; keep AnyOrder, or %s", proposed.Name, offset, d.RenameRemedy(proposed.Name))
		}

		sameButForGrace := own.Windows != nil && own.Windows(offset) == old.Windows
		if proposed.Kind == KindFold || sameButForGrace { // a fold's Windows holds only the grace period
			proposed.Windows = old.Windows
		}
		if proposed.Kind == KindJoin && old.InOrder && !proposed.InOrder {
			proposed.WaitsForTime = true // unlike other steps, a join goes on sorting new events
		}
		proposed.InOrder = proposed.InOrder || old.InOrder // stored events may be waiting for their time
	}
	return d, nil
}

// OutdatedBy returns the steps of d that must not run beside members of the next definition. An old member would write rows in
// the old way after a backfill has passed them.
func (d Definition) OutdatedBy(next Definition, proposed Description) []Step {
	outdated := d.Description.OutdatedBy(proposed)
	for _, s := range d.Description.Steps {
		if next.Backfills[s.Name].Last() > d.LastBackfill {
			outdated = append(outdated, s)
		}
	}
	return outdated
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
		theirs := other.input(in.Topic)
		hasOtherKeys := in.KeyCodec != "" && theirs.KeyCodec != "" && in.KeyCodec != theirs.KeyCodec
		if hasOtherKeys || (in.Values != nil && !in.Values.reads(theirs.Values)) {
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

// readsSchemasOf reports whether s can read what another version of the step writes. One of them must come from a job's code.
func (s Step) readsSchemasOf(other Step) bool {
	reads := true
	s.visitEncodingPairs(other, func(ours, theirs *Encoding, _ bool) {
		// A stored description has no codec, so the other side's does the comparison.
		if codec := cmp.Or(ours.schemaCodec, theirs.schemaCodec); codec != nil && theirs.Schema != "" {
			_, err := codec.Compare(theirs.Schema, ours.Schema)
			reads = reads && err == nil
		}
	})
	return reads
}

func sorted(names []string) []string { return slices.Sorted(slices.Values(names)) }
