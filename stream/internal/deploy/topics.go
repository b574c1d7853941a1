package deploy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
)

// This file checks the settings of the internal topics, creates or grows those topics, and lets them take the record sizes that
// the sources take.

// propagationTimeout is how long a start tolerates a finding that a lagging broker, or another member that is starting, can cause.
const propagationTimeout = errdefs.TopicPropagation

// creationPause is how long PrepareRedrives waits before it looks for the topic that it has created.
const creationPause = 2 * time.Second

// errCreating asks for another attempt, which sees the result of this one and of other members.
var errCreating = admin.Waitf(admin.StartTimeout, "creating the internal topics")

// prepareTopics checks the internal topics that exist, and creates the others.
func (d *Deployment) prepareTopics(ctx context.Context, found clusterState) error {
	partitions := found.partitions
	if err := d.checkSettings(ctx, partitions); err != nil {
		return err
	}

	// One attempt changes all topics that it can, and only then asks for the next.
	var pending error
	for _, s := range d.description.Steps {
		if err := d.matchPartitions(ctx, s, found); err == errCreating {
			pending = err
		} else if err != nil {
			return fmt.Errorf("step %q: %w", s.Name, err)
		}
	}

	missing := d.description.MissingTopics(partitions)
	if len(missing) == 0 {
		return pending
	}
	return d.createMissing(ctx, missing, partitions)
}

// checkSettings refuses all existing topics from which Kafka could delete records that the job needs. It saves
// the topics whose settings the ACLs hide in d.unverified. If one of those must be compacted, it checks
// instead that no records have been deleted from the topic's start.
func (d *Deployment) checkSettings(ctx context.Context, partitions map[string]int32) error {
	planned := make(map[string]definition.PlannedTopic)
	for _, t := range d.description.PlannedTopics() {
		isReadByJob := t.Step != "" || t.Role == definition.RoleDefinition
		if isReadByJob && partitions[t.Name] > 0 {
			planned[t.Name] = t
		}
	}

	names := slices.Sorted(maps.Keys(planned))
	settings, denied, err := admin.Settings(ctx, d.client, names)
	if err != nil {
		return err
	}
	d.unverified = denied

	var wrong []error
	for _, name := range names {
		wrong = append(wrong, wrongSettings(planned[name], settings[name])...)
	}
	if len(wrong) > 0 {
		return admin.Refusef("%w", errors.Join(wrong...))
	}

	for _, name := range denied {
		if planned[name].Required["cleanup.policy"] != "compact" {
			continue
		}
		if err := d.checkNothingExpired(ctx, name, partitions[name]); err != nil {
			return err
		}
	}
	return nil
}

// checkNothingExpired refuses a topic that must be compacted, if its settings are hidden and retention may have deleted its first records.
func (d *Deployment) checkNothingExpired(ctx context.Context, topic string, partitions int32) error {
	for partition := range partitions {
		log, err := admin.Bounds(ctx, d.client, topic, partition)
		if err != nil {
			return err
		}
		if log.Start > 0 {
			return admin.Refusef("partition %d of topic %s starts at offset %d, so state is lost unless the topic has always had "+
				"cleanup.policy=compact; allow DescribeConfigs on the topic, so that the job can check that setting", partition, topic, log.Start)
		}
	}
	return nil
}

// wrongSettings compares the known settings of a topic with the required settings.
func wrongSettings(t definition.PlannedTopic, settings map[string]string) (wrong []error) {
	for _, name := range slices.Sorted(maps.Keys(t.Required)) {
		value, isKnown := settings[name]
		if !isKnown || newtopic.Satisfies(name, value, t.Required[name]) {
			continue
		}

		remedy := "set it to " + t.Required[name]
		if name == "retention.ms" {
			remedy += ", or accept the topic's retention with Config.LinkRetention"
		}
		wrong = append(wrong, fmt.Errorf("topic %s has %s=%s, so Kafka could delete records that the job needs; %s", t.Name, name, value, remedy))
	}
	return wrong
}

func (d *Deployment) warnOfUnverifiedTopics() {
	if len(d.unverified) > 0 {
		d.log.Warn("not authorized to read the configuration of the job's topics, so their cleanup.policy and retention are not verified; "+
			"allow DescribeConfigs on the topics", "topics", d.unverified)
	}
}

// warnOfExpiringTables reports the outputs of tables from which Kafka deletes old records. It skips those that it may not describe.
func (d *Deployment) warnOfExpiringTables(ctx context.Context) {
	var topics []string
	for _, s := range d.description.Steps {
		topics = append(topics, s.TableOutputs...)
	}
	if len(topics) == 0 {
		return
	}

	settings, _ := wire.DescribeSettings(ctx, d.client, topics) // a failure only costs the warning
	for _, t := range settings {
		if policy, known := t.Values["cleanup.policy"]; known && !strings.Contains(policy, "compact") {
			d.log.Warn("a table is written to a topic that is not compacted, so rows that do not change expire; set its cleanup.policy to compact",
				"topic", t.Topic, "cleanup.policy", policy)
		}
	}
}

// matchPartitions checks the partition counts of a step's existing topics. It returns errCreating if it has added partitions.
func (d *Deployment) matchPartitions(ctx context.Context, s definition.Step, found clusterState) error {
	partitions := found.partitions
	sourceCount := partitions[s.SourceTopic()]
	sourceHasGrown := partitions[s.StateTopic] > 0 && partitions[s.StateTopic] < sourceCount
	if sourceHasGrown {
		return d.growStep(ctx, s, partitions[s.StateTopic], found.existing[s.StateTopic], sourceCount)
	}

	deciding := s.PartitionCountTopic(partitions)
	for _, link := range s.InputLinks() {
		if partitions[link] > 0 && partitions[link] != partitions[deciding] {
			return admin.Refusef("its topics %s and %s have %d and %d partitions, but need the same count; "+
				"recreate one if the step has not run yet, and otherwise %s",
				deciding, link, partitions[deciding], partitions[link], d.description.RenameRemedy(s.Name))
		}
	}
	return nil
}

// growStep adds partitions to the state topic of a step whose source has grown, and returns errCreating, or else why it cannot.
// The step uses the given number of the state topic's existing partitions, and the source has count.
func (d *Deployment) growStep(ctx context.Context, s definition.Step, used, existing, count int32) error {
	var from string
	if existing > used { // fencectl would take the state topic's count for the earlier count of the source
		from = fmt.Sprint(" --from ", used)
	}

	// The reader for Table.To and Table.Rows has no later step that would notice a moved key.
	hidesMovedKeys := s.PartOf == "" && d.description.NeedsFixedKeys(s)

	switch {
	case d.job.Description.Bounded:
		return admin.Refusef("partitions were added to topic %s after the bounded run began; %s", s.SourceTopic(), d.description.NewJobRemedy())
	case s.Kind == definition.KindTableRows || hidesMovedKeys:
		return admin.Refusef("topic %s now has %d partitions, but each key of a table must stay in one partition; %s", s.SourceTopic(), count, rows.SplitKeyRemedy)
	case s.Kind != definition.KindSource:
		return admin.Refusef("%w: topic %s now has %d partitions, and the step reads it through ByRecordKey, "+
			"so the state of its keys must move; stop all members, "+
			"run fencectl repartition --group %s --input %[2]s --snapshots %[5]s --prefix %[4]s%[7]s, and follow its advice; "+
			"if it cannot move the state, %[6]s",
			persistence.ErrPartitionMismatch, s.SourceTopic(), count, s.Group, s.StateTopic, d.description.RenameRemedy(s.Name), from)
	}

	if d.description.NeedsFixedKeys(s) {
		d.log.Warn("partitions were added to a table's topic, so its keys may move, which stops the job; "+rows.SplitKeyRemedy,
			"topic", s.SourceTopic(), "partitions", count)
	}
	return cmp.Or(admin.Grow(ctx, d.client, s.StateTopic, count), errCreating)
}

// createMissing creates the topics whose partition count is decided, and returns errCreating. A refusal lists all that are still missing.
func (d *Deployment) createMissing(ctx context.Context, missing []definition.PlannedTopic, partitions map[string]int32) error {
	var postponed []definition.PlannedTopic
	for i, t := range missing {
		if d.awaitsPartitionCount(t, partitions) {
			postponed = append(postponed, t)
			continue
		}

		err := d.create(ctx, t)
		if err != nil && admin.IsFinal(err) {
			return d.explainRefusal(err, t, slices.Concat(postponed, missing[i:]))
		}
		if err != nil {
			return err
		}
	}
	return errCreating
}

// awaitsPartitionCount reports whether another topic of t's step must exist first. All members create the same link first, so the
// brokers choose between their partition counts.
func (d *Deployment) awaitsPartitionCount(t definition.PlannedTopic, partitions map[string]int32) bool {
	s, isOfStep := d.description.Step(t.Step)
	if !isOfStep {
		return false
	}

	deciding := s.PartitionCountTopic(partitions)
	return deciding != t.Name && partitions[deciding] == 0
}

// explainRefusal adds the remedies to the error with which the brokers have refused to create a topic.
func (d *Deployment) explainRefusal(err error, refused definition.PlannedTopic, missing []definition.PlannedTopic) error {
	switch {
	case errors.Is(err, kerr.InvalidTopicException): // nobody else could create the topic either
		return fmt.Errorf("%s (%w); delete the other topic if nothing uses it, or %s", newtopic.Collision(refused.Name), err, d.description.NewJobRemedy())
	case errors.Is(err, kerr.InvalidReplicationFactor):
		return fmt.Errorf("%w; start the missing brokers, or set Config.Replication to at most the number of brokers", err)
	case refused.Role == definition.RoleLink && newtopic.IsRejection(err):
		err = fmt.Errorf("%w; if the cluster limits retention.ms, set Config.LinkRetention within that limit", err)
	}

	var list strings.Builder
	for _, t := range missing {
		fmt.Fprintf(&list, "\n%s: partitions=%d", t.Name, t.Partitions)
		for _, name := range slices.Sorted(maps.Keys(t.Required)) {
			fmt.Fprintf(&list, " %s=%s", name, t.Required[name])
		}
	}
	return fmt.Errorf("%w; let the job create these missing topics, or create them yourself (see fencectl plan for their recommended settings):%s", err, list.String())
}

func (d *Deployment) create(ctx context.Context, t definition.PlannedTopic) error {
	return admin.Create(ctx, d.client, d.log, t.Spec(d.neededSizes[t.Name]))
}

// PrepareRedrives creates the state topic if there is something to replay, and reports whether both topics exist.
func (d *Deployment) PrepareRedrives(ctx context.Context, s definition.Step) bool {
	partitions, _, err := admin.Topics(ctx, d.client, s.Inputs[0].Topic, s.StateTopic)
	count := partitions[s.Inputs[0].Topic]
	if err != nil || count == 0 { // the steps report an outage
		return false
	}
	if partitions[s.StateTopic] > 0 {
		return true
	}

	for _, t := range d.description.PlannedTopics() {
		if t.Name == s.StateTopic {
			t.Partitions = count // someone else may have created the input
			err = d.create(ctx, t)
		}
	}
	if err == nil && wait.Sleep(ctx, creationPause) {
		partitions, _, err = admin.Topics(ctx, d.client, s.StateTopic)
	}
	if err != nil && ctx.Err() == nil {
		d.log.WarnContext(repeats.Limited, "preparing to replay dead letters failed; retrying", "error", err)
	}
	return partitions[s.StateTopic] > 0
}

// maxEventBytes keeps a batch within a segment of an internal topic.
const maxEventBytes = 60 << 20

// largestEvent returns the highest max.message.bytes of the sources. Where the ACLs hide it, kgo.ProducerBatchMaxBytes stands in.
func (d *Deployment) largestEvent(ctx context.Context) (largest int32, _ error) {
	for _, t := range d.description.Topics() {
		if t.Role != definition.RoleSource {
			continue
		}

		size, err := admin.MaxMessageBytes(ctx, d.client, t.Name)
		if err != nil {
			return 0, err
		}
		if ofClient, ok := d.client.OptValue(kgo.ProducerBatchMaxBytesFn).(func(string) int32); ok && size[t.Name] == 0 {
			size[t.Name] = ofClient(t.Name)
		}
		largest = max(largest, size[t.Name])
	}
	return min(largest, maxEventBytes), nil
}

// raiseMaxMessageBytes raises the limits of existing topics to the needed ones as far as the brokers allow, and returns the limits.
func (d *Deployment) raiseMaxMessageBytes(ctx context.Context, needed map[string]int32) (map[string]int32, error) {
	topics := slices.Sorted(maps.Keys(needed))
	sizes, err := admin.MaxMessageBytes(ctx, d.client, topics...)
	if err != nil {
		return nil, err
	}

	for _, topic := range topics {
		size := sizes[topic] // 0 if the brokers do not show it
		if size > 0 && size < needed[topic] {
			if err := admin.SetMaxMessageBytes(ctx, d.client, topic, needed[topic]); err != nil {
				d.log.Warn("an internal topic has a lower record size limit than the sources; "+
					"raise its max.message.bytes or allow AlterConfigs on it, and restart",
					"topic", topic, "max_message_bytes", size, "needed", needed[topic], "error", err)
				continue // the result keeps the topic's real limit
			}
		}
		sizes[topic] = max(sizes[topic], needed[topic])
	}
	return sizes, nil
}
