package deploy

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file checks that the job can continue from what the cluster contains: the steps' inputs, what the steps have sent, the topics
// of tables, and the progress in the sources. The checks change nothing in the cluster, and are in the order in which nextDefinition
// calls them. Those of lost topics are in loss.go, and those of partition counts in partitions.go.

// checkInputs fails if the cluster rules out a change of inputs that the definition allows.
func (d *Deployment) checkInputs(ctx context.Context, found clusterState) error {
	for _, s := range d.description.Steps {
		old, known := found.stored.Description.Step(s.Name)
		if !known {
			continue
		}

		if err := d.checkGainedRows(ctx, found.stored.Description, old, s); err != nil {
			return err
		}
		for _, lost := range old.InputsBeyond(s) {
			if err := d.checkLostInput(ctx, old, lost); err != nil {
				return err
			}
		}
		for _, gained := range s.InputsBeyond(old) {
			if err := d.checkGainedInput(ctx, found, s, gained.Topic); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkGainedRows fails if the table of an AsOf or Latest gains a source whose earlier rows the job has already consumed.
func (d *Deployment) checkGainedRows(ctx context.Context, stored definition.Description, old, s definition.Step) error {
	for _, sender := range d.description.StepsFeedingTable(s) {
		wasSender := slices.ContainsFunc(stored.StepsFeedingTable(old), func(earlier definition.Step) bool { return earlier.Name == sender.Name })
		if wasSender || sender.SourceTopic() == "" || !stored.Has(sender.Name) {
			continue
		}

		written, err := admin.EverWritten(ctx, d.client, sender.InputTopics()...)
		if err != nil {
			return err
		}
		if len(written) > 0 {
			return admin.Refusef("the table of %s would lack the rows that step %q has already read from topic %s; "+
				"add a topic that the job does not read yet, or %s", s.Title(), sender.Name, written[0], d.description.NewJobRemedy())
		}
	}
	return nil
}

// checkLostInput fails for the step's primary input. An added link can be the primary input if the step had not run without it.
func (d *Deployment) checkLostInput(ctx context.Context, old definition.Step, lost definition.Input) error {
	primary, commits, err := admin.PrimaryCommits(ctx, d.client, old.Group, old.InputTopics())
	if err != nil || primary != lost.Topic || len(commits) == 0 {
		return err
	}
	return admin.Refusef("step %q has read the events of step %q since it first ran, and cannot lose that input; undo the change, or %s",
		old.Name, lost.From, d.description.RenameRemedy(old.Name))
}

// checkGainedInput fails if the step has read the link before, and cannot resume where it stopped. Each finding is tolerated briefly,
// because another member may just have added the input.
func (d *Deployment) checkGainedInput(ctx context.Context, found clusterState, s definition.Step, link string) error {
	if found.stored.WasAdded(link) && found.partitions[link] == 0 {
		return admin.Waitf(propagationTimeout, "step %q has read topic %s before, and that topic was deleted, so new events would be mistaken for replays; "+
			"send the events from a source topic or step with another name", s.Name, link)
	}

	commits, err := admin.Commits(ctx, d.client, s.Group, link)
	if err != nil || len(commits) > 0 {
		return err
	}
	for p := range found.partitions[link] {
		log, err := admin.Bounds(ctx, d.client, link, p)
		if err != nil {
			return err
		}
		if log.Start < log.End {
			return admin.Waitf(propagationTimeout, "step %q has read topic %s before, but group %s has no offsets for it any more, so events could count twice; "+
				"delete the records of that topic, and keep the topic itself", s.Name, link, s.Group)
		}
	}
	return nil
}

// checkSenders fails if a partition without a commit for its present state topic would send events again. It runs before any
// partition does, so that a newer backup can still be restored afterward.
func (d *Deployment) checkSenders(ctx context.Context, found clusterState) error {
	for _, s := range d.description.Steps {
		if found.stored.Description.Has(s.Replaces) { // the records in its links are those of the step that it is about to replace
			continue
		}

		topicID := found.ids[s.StateTopic]
		lacksCommit := func(_ int32, metadata string) bool {
			commit, byLibrary := format.ParseMetadata(metadata)
			return !byLibrary || format.TopicIDsDiffer(commit.Snapshots, topicID)
		}

		// The definition has no ID for the state topic of a source's step.
		isReplaced := s.Kind != definition.KindSource && topicID != found.stored.TopicIDs[s.StateTopic]
		check := senderCheck{d: d, step: s, partitions: found.partitions, isReplaced: isReplaced}
		if err := check.run(ctx, lacksCommit); err != nil {
			return err
		}
	}
	return nil
}

// CheckSender fails if a partition that has lost snapshots would send events again. It blocks while it reads the step's links, and
// its errors tell [admin.Await] whether to try again.
func (d *Deployment) CheckSender(ctx context.Context, s definition.Step, partition int32) error {
	if len(s.Links) == 0 {
		return nil
	}

	partitions := maps.Clone(d.Prepared().Partitions)
	if source := s.SourceTopic(); source != "" { // it may have grown since the start
		now, _, err := admin.Topics(ctx, d.client, source, s.StateTopic)
		if err != nil {
			return err
		}
		partitions[s.StateTopic] = min(now[source], now[s.StateTopic])
	}

	check := senderCheck{d: d, step: s, partitions: partitions}
	return check.run(ctx, func(p int32, _ string) bool { return p == partition })
}

// checkTableOutputs fails if a step would begin to write a topic that has other rows, which it would never delete.
func (d *Deployment) checkTableOutputs(ctx context.Context, stored definition.Description) error {
	for _, s := range d.description.Steps {
		written, err := admin.EverWritten(ctx, d.client, stored.NewlyWrittenTables(s)...)
		if err != nil {
			return err
		}

		if len(written) == 0 {
			continue
		}

		remedy := "use a new topic"
		if stored.WritesTable(written[0]) {
			remedy += "; to keep the topic of a Regroup or JoinTables, keep its name, and " + d.description.RevisionRemedy(s) + "; " +
				"if a new step is sure to replace every row, remove the old writer in one deploy, and add the step in the next"
		}

		// Another member may just have stored its definition, and begun.
		return admin.Waitf(propagationTimeout, "step %q would begin to write its table to topic %s, whose present rows could stay for good; %s",
			s.Name, written[0], remedy)
	}
	return nil
}

// checkKeyCodecs fails if the reader of a table's topic has another KeyCodec, and has passed on a row. The first codec may have failed for
// every key, and can then be corrected.
func (d *Deployment) checkKeyCodecs(ctx context.Context, found clusterState) error {
	for _, change := range found.stored.Description.ChangedKeyCodecs(d.description) {
		reader := change.Reader
		commits, err := admin.Commits(ctx, d.client, reader.Group, reader.SourceTopic())
		if err != nil {
			return err
		}

		// An output may have the records of others, so the offsets count too, unless they have expired.
		mayHaveRead := len(commits) == 0
		for _, commit := range commits {
			mayHaveRead = mayHaveRead || commit.At > 0
		}
		if !mayHaveRead {
			continue
		}

		for _, topic := range slices.Concat(reader.Links, reader.Outputs) {
			hasRows, err := admin.MayHaveHadEvents(ctx, d.client, topic, found.existing[topic])
			if err != nil {
				return err
			}
			if hasRows {
				return admin.Refusef("the KeyCodec of topic %s changed from %s to %s, but its earlier rows would keep their old keys; undo the change, or %s",
					reader.SourceTopic(), change.From, change.To, d.description.RenameRemedy(change.Step))
			}
		}
	}
	return nil
}

// checkSkippedUpgrades fails if a new step would read records from before the upgrades of its table's codec.
func (d *Deployment) checkSkippedUpgrades(ctx context.Context, stored definition.Description) error {
	for _, s := range d.description.Steps {
		remedy := stored.SkippedUpgrades(s)
		if remedy == "" {
			continue
		}

		written, err := admin.EverWritten(ctx, d.client, s.SourceTopic())
		if err != nil {
			return err
		}
		if len(written) > 0 {
			return admin.Refusef("step %q is new and would read topic %s from its start, but older records would skip the codec's upgrades, "+
				"because a record without a version counts as the newest; %s", s.Operation(), s.SourceTopic(), remedy)
		}
	}
	return nil
}

// checkReaders returns the next definition's Readers. It fails if the progress of a source's step is lost.
//
// Readers decides where a step begins in a source partition for which its group has no offset. Usually the state topic has the
// step's position. Without a position, Readers tells a new partition from a partition whose progress is lost.
func (d *Deployment) checkReaders(ctx context.Context, found clusterState) (map[string]definition.ReaderStart, error) {
	readers := make(map[string]definition.ReaderStart)
	maps.Copy(readers, found.stored.Readers) // a removed source can return
	for _, s := range d.description.Steps {
		if s.SourceTopic() == "" {
			continue
		}

		// A takeover commits an offset before it writes to a link, so the links must be looked at first.
		sent, err := admin.EverWritten(ctx, d.client, found.existingTopics(s.Links)...)
		if err != nil {
			return nil, err
		}
		hasSent := len(sent) > 0
		committed, err := admin.CommittedPartitions(ctx, d.client, s.Group)
		if err != nil {
			return nil, err
		}

		start, recorded := found.stored.ReaderStartOf(s, found.ids)
		if !recorded {
			start = found.stored.InferReaderStart(s, committed, hasSent, found.partitions)
			start.StateTopicID = found.ids[s.StateTopic]
		}
		start.FeedbackEnds, err = d.feedbackEnds(ctx, s, found.stored)
		if err != nil {
			return nil, err
		}
		readers[s.Name] = start

		if s.Kind == definition.KindSource { // the snapshots of other steps record their offsets even without a position
			err := d.checkPositions(ctx, s, start, committed, hasSent, found.partitions)
			if err != nil {
				return nil, err
			}
		}
	}
	return readers, nil
}

// feedbackEnds returns a step's ReaderStart.FeedbackEnds. It looks up the feedback topics that are new to the step. No step of this
// version runs before the definition is stored, so everything that the job feeds back lies above those offsets.
func (d *Deployment) feedbackEnds(ctx context.Context, s definition.Step, stored definition.Definition) (map[string][]int64, error) {
	byTopic := make(map[string][]int64)
	maps.Copy(byTopic, stored.Readers[s.Name].FeedbackEnds)
	storedStep, _ := stored.Description.Step(s.Name)

	for _, topic := range s.InputTopics() {
		isNew := !slices.Contains(storedStep.InputTopics(), topic)
		if !isNew || !slices.Contains(d.job.Feedback, topic) {
			continue
		}

		ends, err := admin.EndOffsets(ctx, d.client, topic)
		if err != nil {
			return nil, err
		}
		byTopic[topic] = ends
	}
	return byTopic, nil
}

// checkPositions fails if a source's step has read a partition that has neither a committed offset nor a position.
func (d *Deployment) checkPositions(ctx context.Context, s definition.Step, start definition.ReaderStart,
	committed []int32, hasSent bool, partitions map[string]int32) error {
	var unknown []string // the partitions that have neither
	lost := false
	count := partitions[s.SourceTopic()]
	for p := range count {
		if slices.Contains(committed, p) {
			continue
		}

		var written bool
		var position string
		if p < partitions[s.StateTopic] {
			var err error
			if written, position, err = admin.LastPosition(ctx, d.client, s.StateTopic, p); err != nil {
				return err
			}
		}

		// Without a position, the partition is new only if it has no record and the step had not read it before.
		if position == "" {
			unknown = append(unknown, strconv.Itoa(int(p)))
			lost = lost || written || p < start.Inherited
		}
	}

	// A step that has sent something must have read at least one partition.
	lostAll := hasSent && len(unknown) == int(count)
	if !lost && !lostAll {
		return nil
	}
	return admin.Waitf(propagationTimeout, "group %s has lost its offsets, and topic %s cannot replace them, because it does not end "+
		"with a position record or was lost too; events could be skipped or count twice; "+errdefs.MirrorAdvice+"; set each offset to the "+
		"first event that was not processed: kafka-consumer-groups.sh --bootstrap-server HOST:PORT "+
		"--reset-offsets --execute --group %[1]s --topic %[3]s:%[4]s --to-datetime TIME (or --to-offset, "+
		"--to-latest)",
		s.Group, s.StateTopic, s.SourceTopic(), strings.Join(unknown, ","))
}
