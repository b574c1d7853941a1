package definition

import (
	"cmp"
	"fmt"
	"slices"
)

// This file decides what a deploy means for the rows that a job has stored or written. If the row schema or the Revision of a table
// differs from the stored one, its step computes again what it can, and rewrites its topics. A new field that no step can compute is
// refused, or gets a notice.

// Notice says what an accepted change means for the stored rows of a step.
type Notice struct{ Summary, Step, Field, Meaning string }

// The values of Notice.Summary. A summary must be true of every deploy that gets it, including a harmless one.
const (
	leavesRows    = "a change does not reach all stored rows"
	mayNeedAction = "the job cannot tell which functions have changed; no action is needed unless the following condition holds"
	causesEvents  = "a change causes further events"
)

// rowChanges collects the consequences of a deploy.
type rowChanges struct {
	stored       Definition
	proposed     Description
	next         *Definition
	deployNumber int // the number for its backfills
	errs         []error
	notices      []Notice

	rowsAreReplaced map[string]bool // the links and state topics whose rows all get another schema from the backfills
	mayBeRemapped   map[string]bool // the steps after which the function of a MapTable may have changed
}

// planRowChanges decides what deploying proposed means for the rows that the job has stored or written. It adds the
// required backfills to next, whose description must be proposed. The result holds the refusals and notices.
func (d Definition) planRowChanges(proposed Description, next *Definition) *rowChanges {
	c := &rowChanges{stored: d, proposed: proposed, next: next, deployNumber: d.LastBackfill + 1}
	next.keepBackfills(d)

	for _, s := range proposed.Steps {
		c.recordEncodings(s)
		old, known := d.Description.Step(s.Name)
		if !known {
			c.explainNewStep(s)
		}
		if !known || old.Kind != s.Kind { // Definition.evolveStep refuses another kind
			continue
		}

		c.resendToNewConsumers(old, s)
		c.compareResults(old, s)
		c.compareMappedOutputs(s)
		c.compareRowsMapTables(s)
		for _, in := range s.Inputs {
			c.compareInput(s, old.input(in.Topic), in)
		}
	}

	c.completeBackfills()
	c.explainRows()
	return c
}

// Notices returns those of a deploy that Evolve accepts.
func (d Definition) Notices(proposed Description) []Notice {
	return d.planRowChanges(proposed, &Definition{Description: proposed}).notices
}

func (c *rowChanges) refusef(text string, args ...any) {
	c.errs = append(c.errs, fmt.Errorf(text, args...))
}

// addNotice reports a change that leaves some stored rows as they are.
func (c *rowChanges) addNotice(s Step, field newField, meaning string) {
	c.notices = append(c.notices, Notice{Summary: leavesRows, Step: s.Operation(), Field: field.name, Meaning: meaning})
}

func (c *rowChanges) addNoticeAs(summary string, s Step, meaning string) {
	c.notices = append(c.notices, Notice{Summary: summary, Step: s.Operation(), Meaning: meaning})
}

// tryResend requests a backfill that sends all rows to a topic. It reports false if the sender cannot do so.
func (c *rowChanges) tryResend(sender Step, topic string) bool {
	if !slices.Contains(sender.tables.Resendable, topic) {
		return false
	}
	if c.stored.Description.Has(sender.Name) { // a new step has no rows yet
		c.next.askToResend(sender.Name, topic, c.deployNumber)
	}
	return true
}

// recordEncodings saves the row encodings and MapTable counts of a step in the next definition, so that the following
// deploy can detect changes to them.
func (c *rowChanges) recordEncodings(s Step) {
	for topic, encoding := range s.tables.MappedOutputs {
		setEntry(&c.next.RowEncodings, topic, encoding)
	}
	for _, in := range s.Inputs {
		if c.canLoseFields(s, in) {
			setEntry(&c.next.RowEncodings, in.Topic, in.Values)
		}
	}
	for link, count := range s.tables.RowsMapTables {
		if _, leadsToLatest := c.proposed.latestDownstreamOf(link); leadsToLatest {
			setEntry(&c.next.RowsMapTables, link, count)
		}
	}
}

// canLoseFields reports whether a field that the type of an input drops for a while is then missing from stored or written rows.
func (c *rowChanges) canLoseFields(s Step, in Input) bool {
	switch s.tables.Inputs[in.Topic] {
	case TopicValues, MappedResults:
		return true
	case TopicRecords:
		last, _ := c.proposed.Step(s.Operation())
		return emitsStoredRows(last)
	case StepResults:
		sender, _ := c.proposed.Step(in.From)
		return emitsStoredRows(sender)
	}
	return false
}

func setEntry[V any](m *map[string]V, key string, value V) {
	if *m == nil {
		*m = make(map[string]V)
	}
	(*m)[key] = value
}

// explainNewStep gives a notice if a step's results will lack the earlier events for good.
func (c *rowChanges) explainNewStep(s Step) {
	hasRun := func(in Input) bool { return c.stored.Description.Has(in.From) }
	if s.Kind == KindTotal && slices.ContainsFunc(s.Inputs, hasRun) {
		c.addNotice(s, newField{}, "the new Total counts only the events from now on; to count every event that is still in the sources, "+c.proposed.NewJobRemedy())
	}
}

func (c *rowChanges) resendToNewConsumers(old, s Step) {
	for _, topic := range s.tables.Resendable {
		if !slices.Contains(old.Links, topic) && !slices.Contains(old.TableOutputs, topic) {
			c.next.askToResend(s.Name, topic, c.deployNumber)
			c.next.markAdded(s.Name, topic, c.deployNumber)
		}
	}
}

// compareResults handles a change to the encoding of a step's results, or to its Revision. It requests backfills
// that recompute the results and rewrite the output topics. If the step cannot recompute, checkWithoutRecompute decides
// instead.
func (c *rowChanges) compareResults(old, s Step) {
	field := findNewField(old.State, s.State)
	if field.isRollingRename && len(s.TableOutputs) > 0 && s.tables.CanResend {
		c.addNotice(s, field, fmt.Sprintf("a rolling deploy does not rewrite the topics %q, so their rows keep the earlier field until they next "+
			"change; to rewrite them, raise the codec's version again without flow.WriteOlder", s.TableOutputs))
	}

	if !c.canRecompute(s) {
		c.checkWithoutRecompute(old, s, field)
		return
	}

	if c.changesResults(s) {
		c.requestRecompute(s)
		c.resendInputsAndResults(s)
	}
	if hasOtherRowSchema(old.State, s.State) {
		setEntry(&c.rowsAreReplaced, s.StateTopic, true)
	}
	if isOtherVersion(old.State, s.State) { // the step may not emit a result that differs only in its version
		c.rewriteOutputs(s)
	}
}

// checkWithoutRecompute is compareResults for a step that cannot compute its results again. It refuses a new Revision or
// a new field that would stay zero if the step is a Regroup or JoinTables. Any other new field gets at most a
// notice.
func (c *rowChanges) checkWithoutRecompute(old, s Step, field newField) {
	// A backfill needs a stop, so it is left out where flow.WriteOlder or a schema lets both versions run side by side.
	if !old.State.preserves(s.State) {
		c.rewriteOutputs(s)
	}

	if !computesFromRows(s) {
		if field.staysZero() && s.EmitsRows {
			c.addNotice(s, field, "the step does not keep its events, so the field starts from zero in the existing rows")
		}
		return
	}

	reason := c.whyCannotRecompute(s)
	switch {
	case old.Revision != s.Revision:
		c.refusef("step %q has another Revision, but cannot compute its results again, because %s; undo the change, or %s",
			s.Name, reason, c.proposed.RenameRemedy(s.Name))
	case field.staysZero():
		c.refusef("the results of step %q gain %s, but it cannot compute them again, because %s; if zero is right for the rows so far, "+
			"give its StateCodec a higher version and an upgrade that returns its input; otherwise %s",
			s.Name, field.name, reason, c.proposed.RenameRemedy(s.Name))
	case field.exists():
		c.addNotice(s, field, "the results are not computed again, so they are right only if the codec's upgrade or default gives "+
			"the field the value that the function would have given it")
	}
}

// rewriteOutputs sends a step's rows to its topics again, if it can. After a MapTable, rows have a schema of their own.
func (c *rowChanges) rewriteOutputs(s Step) {
	for _, topic := range s.TableOutputs {
		if s.MapTables[topic] == 0 {
			c.tryResend(s, topic)
		}
	}
}

// computesFromRows reports whether the user's functions compute the results of a step from the rows of other tables.
func computesFromRows(s Step) bool { return s.Kind == KindRegroup || s.Kind == KindTableJoin }

func (c *rowChanges) canRecompute(s Step) bool {
	return computesFromRows(s) && c.whyCannotRecompute(s) == ""
}

// whyCannotRecompute returns why a Regroup or JoinTables cannot compute its results again, or "".
func (c *rowChanges) whyCannotRecompute(s Step) string {
	if c.proposed.Bounded {
		return "the run is bounded"
	}
	if s.Kind != KindRegroup {
		return ""
	}

	first, _ := c.proposed.Step(s.Inputs[0].From)
	sender, _ := c.proposed.Step(first.Inputs[0].From)
	if sender.hasUpdatingWindows() {
		return "it forgets the rows of windows that take no more events"
	}
	return ""
}

// requestRecompute makes an operation compute its results again from the rows that it has stored.
func (c *rowChanges) requestRecompute(last Step) {
	for _, name := range c.proposed.recomputedTogether(last) {
		c.next.askToRecompute(name, c.deployNumber)
	}
}

// resendInputsAndResults requests that rows be resent into and out of a changed operation, whose final step is last,
// because the functions that select and map those rows may have changed too. The operation receives its input
// tables again, and its results pass through each MapTable again. For the tables in topics, see recheckTopics. If that
// cannot apply every change, resendInputsAndResults adds a notice.
func (c *rowChanges) resendInputsAndResults(last Step) {
	c.resendMapped(last)

	for _, s := range c.proposed.Steps {
		for _, in := range s.Inputs {
			source := s.tables.Inputs[in.Topic]
			if source == notATable || s.Operation() != last.Name {
				continue
			}

			sender, _ := c.proposed.Step(in.From)
			c.tryResend(sender, in.Topic)
			if source == MappedResults { // the MapTable may have other consumers
				c.resendMapped(sender)
			}
		}
	}

	if changes := c.proposed.unappliedChanges(last); changes != "" {
		c.addNoticeAs(mayNeedAction, last, fmt.Sprintf("if %s, even in a rollback, the table stays wrong, because the results are computed again "+
			"from the rows that the step has stored, and its input is not applied again; in that case, %s", changes, c.proposed.RenameRemedy(last.Name)))
	}
}

// resendMapped sends a step's rows again to all consumers after a MapTable, apart from the consumers of Table.Rows.
func (c *rowChanges) resendMapped(sender Step) {
	setEntry(&c.mayBeRemapped, sender.Name, true)
	for topic := range sender.tables.MappedOutputs {
		c.tryResend(sender, topic)
	}
	for _, s := range c.proposed.Steps {
		for _, in := range s.Inputs {
			if in.From == sender.Name && s.tables.Inputs[in.Topic] == MappedResults {
				c.tryResend(sender, in.Topic)
			}
		}
	}
}

// compareInput handles a change to the encoding of the rows that a step receives and stores. If the sender computes
// those rows and can resend them, a backfill replaces them. Otherwise checkWithoutResend decides what a new field means
// for the stored rows.
func (c *rowChanges) compareInput(s Step, old, in Input) {
	sender, _ := c.proposed.Step(in.From)
	source := s.tables.Inputs[in.Topic]

	if source == notATable { // but it may connect two steps within the operation
		c.propagateReplaced(sender, s, in.Topic)
		return
	}

	// A higher version with an upgrade says what a field that was lost earlier should be.
	field := findNewField(cmp.Or(c.stored.RowEncodings[in.Topic], old.Values), in.Values)
	lost := c.stored.LostFields[in.Topic]
	if lost != "" && !field.staysZero() && !isUpgraded(old.Values, in.Values) {
		c.handleLostField(s, in.Topic, newField{name: lost}, false)
	}
	if !c.bringsOtherRowSchema(source, old, in, field) {
		return
	}

	last, _ := c.proposed.Step(s.Operation())
	onlyGainsDefault := source == TopicValues && field.hasDefault // the readers of the topics supply that default too
	if emitsStoredRows(last) && !onlyGainsDefault {               // its links show the other row schema themselves
		for _, topic := range last.TableOutputs {
			c.resendOutput(last, topic, field)
		}
	}

	isComputed := source == StepResults || source == MappedResults
	switch {
	case isComputed && c.tryResend(sender, in.Topic):
		setEntry(&c.rowsAreReplaced, in.Topic, true)
		if c.canRecompute(last) { // a sum must not subtract a row in another schema than it was added in
			c.requestRecompute(last)
		}
	case field.needsBackfill():
		c.checkWithoutResend(sender, s, in.Topic, field)
	}
}

// bringsOtherRowSchema reports whether the rows in a link differ in their schema from the rows that the receiver has stored.
func (c *rowChanges) bringsOtherRowSchema(source RowSource, old, in Input, field newField) bool {
	if isOtherVersion(old.Values, in.Values) {
		return true
	}

	// A step that does not compute its results again has nothing to give for a new field.
	if sender, _ := c.proposed.Step(in.From); source == StepResults && !emitsStoredRows(sender) {
		return c.rowsAreReplaced[sender.StateTopic]
	}
	return field.needsBackfill() || hasOtherRowSchema(c.stored.RowEncodings[in.Topic], in.Values)
}

// propagateReplaced notes that a link within an operation carries replaced rows if its sender gets replaced rows.
func (c *rowChanges) propagateReplaced(sender, s Step, link string) {
	isReplaced := func(in Input) bool { return c.rowsAreReplaced[in.Topic] && sender.tables.Inputs[in.Topic] != notATable }
	if sender.PartOf == s.Operation() && slices.ContainsFunc(sender.Inputs, isReplaced) {
		setEntry(&c.rowsAreReplaced, link, true)
	}
}

// checkWithoutResend deals with a new field of rows that the sender cannot send again.
func (c *rowChanges) checkWithoutResend(sender, s Step, link string, field newField) {
	last, _ := c.proposed.Step(s.Operation())
	oldSender, _ := c.stored.Description.Step(sender.Name)
	source := s.tables.Inputs[link]
	isNewInSender := findNewField(oldSender.State, sender.State).exists() // then its own rows have nothing more to give

	switch {
	case source == TopicRecords: // the stored rows have had the field all along
		if computesFromRows(last) && !c.changesResults(last) {
			c.addNotice(s, field, "the rows that the step reads have gained the field, but its results are not computed again; "+
				"if its functions now use the field, "+c.proposed.RevisionRemedy(last))
		}
	case source == TopicValues || !isNewInSender:
		c.handleLostField(s, link, field, true)
	}
}

// emitsStoredRows reports whether the results of a step consist of the rows that it has stored.
func emitsStoredRows(s Step) bool { return s.Kind == KindTop || s.Kind == KindTableOuterJoin }

// changesResults reports whether the last step of an operation has another row schema or Revision.
func (c *rowChanges) changesResults(last Step) bool {
	old, _ := c.stored.Description.Step(last.Name)
	return old.Revision != last.Revision || hasOtherRowSchema(old.State, last.State)
}

// handleLostField handles a field that the rows of a link have gained, but that no step can supply for the stored
// rows. It adds a notice if an upgrade fills in the field, or if a default does and the results are not being
// changed. A field that is not used yet is also saved in LostFields, so that later deploys check it again, with
// isNew false. In all other cases, handleLostField refuses the deploy.
func (c *rowChanges) handleLostField(s Step, link string, field newField, isNew bool) {
	last, _ := c.proposed.Step(s.Operation())
	const lost = "the rows that step %q reads have gained %s, but it has stored only the fields that they had; "
	remedy := c.proposed.RenameRemedy(s.Name)
	if s.tables.Inputs[link] == TopicValues && c.canRecompute(last) {
		remedy = c.proposed.RevisionRemedy(last)
	}

	switch {
	case c.rereadsValues(s, link): // the topic's records supply the field
	case field.isUpgraded:
		c.addNotice(s, field, "the rows that the step has stored get the field only from the codec's upgrade, until they next change")
	case field.hasDefault && c.changesResults(last): // the new results would be computed from the default
		c.refusef(lost+"if the default is right for the rows so far, deploy that field first, and then the change of the results; otherwise %s",
			last.Name, field.name, remedy)
	case field.hasDefault:
		c.addNotice(s, field, "the rows that the step has stored get the field's default, until they next change")
	case computesFromRows(last) && !c.changesResults(last): // its functions have no use for the field yet
		setEntry(&c.next.LostFields, link, field.name)
		if isNew {
			c.addNotice(s, field, "the rows that the step has stored lack the field; if its functions use it, "+remedy)
		}
	default:
		c.refusef(lost+"if zero is right for the rows so far, give Table.WithCodec a higher version and an upgrade that returns its input; otherwise %s",
			last.Name, field.name, remedy)
	}
}

func (c *rowChanges) compareMappedOutputs(s Step) {
	for _, topic := range s.TableOutputs {
		old, proposed := c.stored.RowEncodings[topic], s.tables.MappedOutputs[topic]
		if hasOtherRowSchema(old, proposed) {
			c.resendOutput(s, topic, findNewField(old, proposed))
		}
	}
}

// resendOutput replaces the rows in a topic with rows of another schema, which may have a new field. No step computes anything
// from them, so rows that cannot be replaced only get a notice.
func (c *rowChanges) resendOutput(s Step, topic string, field newField) {
	if c.tryResend(s, topic) {
		return
	}

	effect := "keep their earlier form"
	if field.exists() {
		effect = "lack the field"
	}
	c.addNotice(s, field, fmt.Sprintf("the rows in topic %s %s until they next change; to rewrite all, %s", topic, effect, c.proposed.NewJobRemedy()))
}

// compareRowsMapTables refuses a MapTable that would change only the later rows of a Latest.
func (c *rowChanges) compareRowsMapTables(s Step) {
	for _, link := range s.Links {
		before, isRecorded := c.stored.RowsMapTables[link]
		latest, leadsToLatest := c.proposed.latestDownstreamOf(link)
		if proposed := s.tables.RowsMapTables[link]; isRecorded && leadsToLatest && proposed != before {
			c.refusef("the number of MapTable operations before Table.Rows changed from %d to %d, but step %q would keep the rows that it has; "+
				"to affect only later changes, use Map or Filter after Rows; otherwise %s", before, proposed, latest.Name, c.proposed.RenameRemedy(latest.Name))
		}
	}
}
