package stream

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream/internal/admin"
)

// This file creates, checks and purges a job's topics, and places records in them.

// The configurations without which Kafka would delete records that a job needs.
var (
	linkConfigs      = map[string]string{"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
	compactedConfigs = map[string]string{"cleanup.policy": "compact"}
)

// propagation is how long a new topic may take to appear in the brokers' metadata.
const propagation = 2 * time.Second

func (j *Job) replication() int16 { return cmp.Or(j.config.Replication, -1) }

// preparation is what the steps need to know of the result of prepare.
type preparation struct {
	partitions, sizes map[string]int32 // by topic
	readers           map[string]readerOrigin
}

// prepare makes one attempt to bring the cluster into the state that the steps need. It continues where an interrupted or
// concurrent attempt stands. It creates nothing before all checks have passed, and stores the definition last, so a
// version that fails here does not block the one before it.
func (m *Member) prepare(ctx context.Context) error {
	var names []string
	for _, t := range m.description.Topics() {
		names = append(names, t.Name)
	}
	partitions, ids, err := admin.Topics(ctx, m.client, names...)
	if err != nil {
		return err
	}
	var missing []error
	count := m.job.config.Partitions
	for _, t := range m.description.Topics() {
		if partitions[t.Name] == 0 && (t.Role == roleSource || t.Role == roleOutput) {
			missing = append(missing, fmt.Errorf("%s topic %s does not exist; create it, because a job creates only its internal topics", t.Role, t.Name))
		}
		if t.Role == roleSource && m.job.config.Partitions == 0 {
			count = max(count, partitions[t.Name])
		}
	}
	if len(missing) > 0 {
		return admin.Waitf(propagation, "%w", errors.Join(missing...))
	}
	stored, err := readDefinition(ctx, m.client, m.job.name)
	if err != nil {
		return err
	}
	if err := m.useLayout(stored.Description); err != nil {
		return admin.Refusef("%w", err)
	}
	next, err := stored.evolve(m.description, m.job.config.Removed)
	if err != nil {
		return admin.Refusef("%w", err)
	}
	next.TopicIDs = make(map[string]string)
	for _, topic := range m.description.statefulTopics() {
		next.TopicIDs[topic] = cmp.Or(ids[topic], stored.TopicIDs[topic])
	}
	if err := m.checkLosses(ctx, stored, ids); err != nil {
		return err
	}
	if err := m.checkCoPartitioned(ctx, stored.Description, partitions); err != nil {
		return err
	}
	if next.Readers, err = m.checkReaders(ctx, stored, partitions, ids); err != nil {
		return err
	}
	if err := m.checkTables(ctx, stored, next, ids); err != nil {
		return err
	}
	changed := !bytes.Equal(stored.encode(), next.encode())
	if changed {
		if err := m.checkChange(ctx, stored.Description); err != nil {
			return err
		}
	}
	largest, err := m.largestEvent(ctx)
	if err != nil {
		return err
	}
	m.neededSizes = m.description.neededSizes(largest)
	if err := m.prepareTopics(ctx, partitions, count); err != nil {
		return err
	}
	if !changed {
		sizes, err := m.raiseSizes(ctx, m.neededSizes)
		m.prepared.Store(&preparation{partitions, sizes, next.Readers})
		return err
	}
	if err := m.storeDefinition(ctx, stored, next); err != nil {
		return err
	}
	return m.prepare(ctx) // another member's definition may have come first
}

// prepareTopics creates and checks the internal topics. partitions has those that exist, and count is for new ones.
func (m *Member) prepareTopics(ctx context.Context, partitions map[string]int32, count int32) error {
	definitions := definitionTopic(m.job.name)
	if partitions[definitions] == 0 {
		return cmp.Or(m.create(ctx, definitions, 1, compactedConfigs), errCreating)
	}
	if err := admin.CheckConfigs(ctx, m.client, compactedConfigs, definitions); err != nil {
		return err
	}
	var pending error
	for _, topic := range []string{m.description.LateTopic, m.description.DeadLetterTopic} {
		if topic != "" && partitions[topic] == 0 {
			if err := m.create(ctx, topic, count, nil); err != nil {
				return err
			}
			pending = errCreating
		}
	}
	for _, s := range m.description.Steps {
		if err := m.prepareStep(ctx, s, partitions, count); err == errCreating {
			pending = err
		} else if err != nil {
			return fmt.Errorf("step %q: %w", s.Name, err)
		}
	}
	return pending
}

// errCreating asks for another attempt, which sees the result of this one and of other members.
var errCreating = admin.Waitf(admin.Patience, "creating the internal topics")

// prepareStep creates and checks a step's state topic and the links that it reads.
func (m *Member) prepareStep(ctx context.Context, s Step, partitions map[string]int32, defaultCount int32) error {
	if count := partitions[s.sourceTopic()]; partitions[s.StateTopic] > 0 && partitions[s.StateTopic] < count {
		return m.growStep(ctx, s, count)
	}
	links := sorted(s.inputLinks())
	if len(links) == 0 {
		return m.prepareState(ctx, s, partitions, partitions[s.Inputs[0].Topic])
	}
	own := append([]string{s.StateTopic}, links...)
	existing := slices.IndexFunc(own, func(topic string) bool { return partitions[topic] > 0 })
	if existing < 0 { // all members create this link first, so the brokers choose between their counts
		return cmp.Or(m.create(ctx, links[0], defaultCount, linkConfigs), errCreating)
	}
	var pending error
	count := partitions[own[existing]]
	for _, link := range links {
		if partitions[link] == 0 {
			if err := m.create(ctx, link, count, linkConfigs); err != nil {
				return err
			}
			pending = errCreating
		} else if partitions[link] != count {
			return admin.Refusef("its topics %s and %s have %d and %d partitions, but need the same count; recreate one if the step has not run yet, "+
				"and otherwise %s", own[existing], link, count, partitions[link], m.description.renameRemedy(s.Name))
		}
	}
	if pending != nil {
		return pending
	}
	if err := admin.CheckConfigs(ctx, m.client, linkConfigs, links...); err != nil {
		return err
	}
	return m.prepareState(ctx, s, partitions, count)
}

func (m *Member) prepareState(ctx context.Context, s Step, partitions map[string]int32, count int32) error {
	if partitions[s.StateTopic] == 0 {
		return cmp.Or(m.create(ctx, s.StateTopic, count, compactedConfigs), errCreating)
	}
	return admin.CheckConfigs(ctx, m.client, compactedConfigs, s.StateTopic)
}

func (m *Member) create(ctx context.Context, topic string, partitions int32, configs map[string]string) error {
	return admin.Create(ctx, m.client, m.log, topic, partitions, m.job.replication(), m.neededSizes[topic], configs)
}

// purge deletes processed records from the partitions of the links that this member reads.
func (m *Member) purge(ctx context.Context) error {
	var errs []error
	for _, s := range m.steps {
		for _, link := range s.inputLinks() {
			// Only a takeover proves that the group's offsets refer to the present topic.
			var served []int32
			for _, p := range s.Module.Health().Partitions {
				if p.Stage == persistence.StageServing {
					served = append(served, p.Partition)
				}
			}
			if len(served) == 0 {
				continue
			}
			if err := admin.Purge(ctx, m.client, s.Group, link, served); err != nil {
				errs = append(errs, fmt.Errorf("purging link %s: %w", link, err))
			}
		}
	}
	return errors.Join(errs...)
}

// partitioner places the records of a job's internal topics by their keys, and leaves the outputs to the user's choice.
type partitioner struct {
	job     *Job
	outputs kgo.Partitioner
}

func (p partitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if p.job.isInternal(topic) {
		return kgo.StickyKeyPartitioner(nil).ForTopic(topic)
	}
	return p.outputs.ForTopic(topic)
}
