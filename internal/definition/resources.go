package definition

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
)

// This file derives the topics and ACLs of a job from its description. It decides which ACLs are optional, and the partition counts
// and settings of the internal topics. Those are the same whether the job creates the topics or an operator does.

// Topic is a topic that a job uses.
type Topic struct {
	Name string
	Role string
}

// The values of Topic.Role, and of PlannedTopic.Role.
const (
	RoleSource      = "source"
	RoleOutput      = "output"
	RoleLink        = "link"
	RoleState       = "state"
	RoleLate        = "late"
	RoleDeadLetters = "dead-letters"
	RoleDefinition  = "definition"

	RoleRedrive      = "redrive"
	RoleRedriveState = "redrive-state"
)

// IsInternal reports whether the job creates the topic.
func (t Topic) IsInternal() bool { return t.Role != RoleSource && t.Role != RoleOutput }

// Topics returns the topics that the job uses, sorted by name.
func (d Description) Topics() []Topic {
	all := []Topic{{TopicOf(d.Job), RoleDefinition}, {d.LateTopic, RoleLate}}
	if d.DeadLetterTopic != "" {
		all = append(all, Topic{d.DeadLetterTopic, RoleDeadLetters})
	}
	for _, s := range d.Steps {
		all = append(all, Topic{s.StateTopic, RoleState})
		for _, in := range s.Inputs {
			if in.From == "" {
				all = append(all, Topic{in.Topic, RoleSource})
			} else {
				all = append(all, Topic{in.Topic, RoleLink})
			}
		}
		for _, topic := range s.Outputs {
			all = append(all, Topic{topic, RoleOutput})
		}
	}
	slices.SortFunc(all, func(a, b Topic) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Role, b.Role)) })
	return slices.Compact(all)
}

// Groups returns the consumer groups, in the order of the steps.
func (d Description) Groups() (groups []string) {
	for _, s := range d.Steps {
		groups = append(groups, s.Group)
	}
	return groups
}

// StatefulTopics returns the topics that cannot be created again without a loss. A source's state topic only repeats its offsets.
func (d Description) StatefulTopics() (topics []string) {
	for _, s := range d.Steps {
		if s.Kind != KindSource {
			topics = append(topics, s.OwnTopics()...)
		}
	}
	return topics
}

// ACL is a permission that a job needs.
type ACL struct {
	Resource   string // "topic", "group" or "transactional-id"
	Name       string
	Prefixed   bool     // whether the ACL covers all names that start with Name
	Operations []string // as kafka-acls.sh names them, such as "Read"
}

// ACLs returns the permissions that the job needs.
func (d Description) ACLs() []ACL {
	internal := []string{"Read", "Write", "Create", "DescribeConfigs"}
	if slices.ContainsFunc(d.Steps, func(s Step) bool { return len(s.Links) > 0 }) {
		internal = append(internal, "Delete") // to purge the links
	}
	if slices.ContainsFunc(d.Steps, func(s Step) bool { return s.Kind == KindSource }) {
		internal = append(internal, "Alter") // to follow a source that has grown
	}

	prefix := d.Job + "."
	all := []ACL{
		{"group", prefix, true, []string{"Read"}},
		{"transactional-id", prefix, true, []string{"Write"}},
		{"topic", prefix, true, internal},
	}
	for _, t := range d.Topics() {
		switch t.Role {
		case RoleSource:
			all = append(all, ACL{"topic", t.Name, false, []string{"Read"}})
		case RoleOutput:
			all = append(all, ACL{"topic", t.Name, false, []string{"Write"}})
		}
	}
	return all
}

// eventOverhead is the room for the key and the headers that a job adds to an event.
const eventOverhead = 32 << 10

// NeededSizes returns the max.message.bytes that each internal topic needs for events of the given size.
func (d Description) NeededSizes(event int32) map[string]int32 {
	sizes := make(map[string]int32)
	for _, t := range d.Topics() {
		if t.IsInternal() && t.Name != TopicOf(d.Job) {
			sizes[t.Name] = event + eventOverhead
		}
	}

	for _, s := range d.Steps {
		switch s.Kind {
		case KindSource: // its state topic only repeats its offsets
			delete(sizes, s.StateTopic)
		case KindFold, KindCount, KindUpdatingCount: // they store events only in small pieces
			sizes[s.StateTopic] = event
		}
	}
	return sizes
}

// IsReserved reports whether a topic's name is among those that are reserved for a job's internal topics.
func IsReserved(job, topic string) bool { return strings.HasPrefix(topic, job+".") }

// defaultMessageBytes is Kafka's default max.message.bytes.
const defaultMessageBytes = 1<<20 + 12

// Plan lists the topics and ACLs to create before a job's first start, for clusters where the job is not
// allowed to create topics. "fencectl plan" prints the plan as JSON.
type Plan struct {
	Topics []PlannedTopic `json:"topics"` // the internal topics, sorted by name; sources and outputs are not included
	ACLs   []PlannedACL   `json:"acls"`
}

// Plan returns the job's internal topics and ACLs. It needs a declared description, because a stored one lacks Partitions and Replication.
func (d Description) Plan() Plan { return Plan{Topics: d.PlannedTopics(), ACLs: d.PlannedACLs()} }

// PlannedTopic is an internal topic of a job.
type PlannedTopic struct {
	Name     string `json:"name"`
	Role     string `json:"role"`     // as in [Topic], or "redrive" or "redrive-state"
	Step     string `json:"step"`     // the step that reads this link or state topic; empty for other roles
	Optional bool   `json:"optional"` // only "fencectl redrive" needs the topic

	// Partitions is the partition count. If it is 0, use the highest partition count among the source topics in
	// PartitionsLike. All topics of a new Step need the same partition count. A link that you add to an existing
	// step needs at least the step's count. Do not apply a changed count to a topic that exists.
	Partitions     int32    `json:"partitions"`
	PartitionsLike []string `json:"partitions_like"`

	Replication int16 `json:"replication"` // -1 is the cluster's default

	// Required holds the topic settings that keep Kafka from deleting records that the job needs. The job also
	// accepts a longer retention.
	Required map[string]string `json:"required"`

	// Recommended holds the topic settings that you can omit if the cluster rejects them. The values assume
	// Kafka's defaults. If a source's max.message.bytes is higher than the default, raise the recommended value
	// by the same amount.
	//
	// If Replication is -1, the values also assume three replicas, and so include min.insync.replicas=2. Set
	// Config.Replication if your topics have fewer replicas.
	Recommended map[string]string `json:"recommended"`
}

// Spec returns the request for the topic. minMessageBytes is its entry in [Description.NeededSizes].
func (t PlannedTopic) Spec(minMessageBytes int32) newtopic.Spec {
	return newtopic.Spec{Name: t.Name, Partitions: t.Partitions, Replication: t.Replication, Configs: t.Required, MinMessageBytes: minMessageBytes}
}

// RedriveStateTopic returns the state topic of the flow that replays dead letters.
func RedriveStateTopic(job string) string { return job + ".redrive-state" }

// PlannedTopics returns the internal topics, sorted by name.
func (d Description) PlannedTopics() (planned []PlannedTopic) {
	topics := slices.DeleteFunc(d.Topics(), func(t Topic) bool { return !t.IsInternal() })
	if !d.Bounded { // a bounded run takes no replayed records
		topics = append(topics, Topic{format.RedriveTopic(d.Job), RoleRedrive}, Topic{RedriveStateTopic(d.Job), RoleRedriveState})
	}
	slices.SortFunc(topics, func(a, b Topic) int { return cmp.Compare(a.Name, b.Name) })

	readers := make(map[string]Step)
	for _, s := range d.Steps {
		for _, topic := range s.OwnTopics() {
			readers[topic] = s
		}
	}

	sizes := d.NeededSizes(defaultMessageBytes)
	sizes[format.RedriveTopic(d.Job)] = sizes[d.LateTopic]
	for _, topic := range topics {
		t := d.planTopic(topic, readers[topic.Name])
		t.Recommended = newtopic.Recommended(t.Spec(sizes[t.Name]))
		planned = append(planned, t)
	}
	return planned
}

// planTopic returns the partition count, replication and required settings of an internal topic. The caller
// adds the recommended settings. reader is the step that reads the topic, or the zero Step if there is none.
func (d Description) planTopic(topic Topic, reader Step) PlannedTopic {
	t := PlannedTopic{
		Name:           topic.Name,
		Role:           topic.Role,
		Step:           reader.Name,
		Optional:       topic.Role == RoleRedrive || topic.Role == RoleRedriveState,
		PartitionsLike: []string{}, // a list in JSON, even if it is empty
		Replication:    cmp.Or(d.Replication, -1),
		Required:       d.requiredSettings(topic.Role),
	}

	switch {
	case t.Role == RoleDefinition || t.Optional:
		t.Partitions = 1
	case t.Role == RoleState && reader.SourceTopic() != "": // each partition of the source needs a state partition
		t.PartitionsLike = []string{reader.SourceTopic()}
	case d.Partitions != 0:
		t.Partitions = d.Partitions
	default:
		t.PartitionsLike = d.topicsWithRole(RoleSource)
	}
	return t
}

func (d Description) topicsWithRole(role string) (names []string) {
	for _, t := range d.Topics() {
		if t.Role == role {
			names = append(names, t.Name)
		}
	}
	return names
}

func (d Description) requiredSettings(role string) map[string]string {
	switch role {
	case RoleDefinition, RoleState, RoleRedriveState:
		return map[string]string{"cleanup.policy": "compact"}
	case RoleLink:
		return retentionSettings(d.LinkRetention)
	case RoleRedrive: // its records must not expire, because they keep a dead letter from being replayed twice
		return retentionSettings(0)
	}
	return map[string]string{"cleanup.policy": "delete"}
}

// retentionSettings returns the settings that keep each record for a time, or forever if retention is 0.
func retentionSettings(retention time.Duration) map[string]string {
	millis := cmp.Or(retention.Milliseconds(), -1)
	return map[string]string{"cleanup.policy": "delete", "retention.ms": strconv.FormatInt(millis, 10), "retention.bytes": "-1"}
}

// MissingTopics returns the topics that a start has to create, each with its Partitions. partitions has the topics that exist.
func (d Description) MissingTopics(partitions map[string]int32) (missing []PlannedTopic) {
	for _, t := range d.PlannedTopics() {
		if t.Optional || partitions[t.Name] > 0 {
			continue
		}

		for _, source := range t.PartitionsLike {
			t.Partitions = max(t.Partitions, partitions[source])
		}
		if s, isOfStep := d.Step(t.Step); isOfStep {
			t.Partitions = cmp.Or(partitions[s.PartitionCountTopic(partitions)], t.Partitions)
		}
		missing = append(missing, t)
	}
	return missing
}

// PartitionCountTopic returns the topic whose partition count the step's other topics need. That is the step's source, or else the first
// of its own topics that exists, or else the link to create first.
func (s Step) PartitionCountTopic(partitions map[string]int32) string {
	if source := s.SourceTopic(); source != "" {
		return source
	}

	links := sorted(s.InputLinks())
	for _, topic := range append([]string{s.StateTopic}, links...) {
		if partitions[topic] > 0 {
			return topic
		}
	}
	return links[0]
}

// PlannedACL is a job's permission for one operation. Resource, Name and Prefixed have the same meaning as in
// [ACL].
type PlannedACL struct {
	Resource  string `json:"resource"`
	Name      string `json:"name"`
	Prefixed  bool   `json:"prefixed"`
	Operation string `json:"operation"`
	Optional  bool   `json:"optional"` // the job runs without this ACL, once its topics exist
	Purpose   string `json:"purpose"`  // what the job does with an optional ACL
}

// PlannedACLs returns each operation of [Description.ACLs], and then the recommended operations.
func (d Description) PlannedACLs() (planned []PlannedACL) {
	purposes := map[string]string{
		"Create":          "create missing topics",
		"DescribeConfigs": "refuse settings with which Kafka could delete state or events",
		"Alter":           "add partitions to a state topic when its source grows, instead of stopping",
	}
	if d.LinkRetention > 0 {
		purposes["Delete"] = "delete processed records from the links before they expire"
	}
	for _, acl := range d.ACLs() {
		for _, operation := range acl.Operations {
			purpose, isOptional := purposes[operation]
			planned = append(planned, PlannedACL{acl.Resource, acl.Name, acl.Prefixed, operation, isOptional, purpose})
		}
	}

	const (
		followSizes   = "raise the internal topics' max.message.bytes to fit the sources"
		detectMarkers = "detect a lost transaction marker, through which an outage can lose or duplicate outputs"
	)
	recommend := func(operation, topic, purpose string) {
		isPrefix := topic == d.Job+"."
		planned = append(planned, PlannedACL{Resource: "topic", Name: topic, Prefixed: isPrefix, Operation: operation, Optional: true, Purpose: purpose})
	}

	recommend("AlterConfigs", d.Job+".", followSizes)
	sources := d.topicsWithRole(RoleSource)
	for _, source := range sources {
		recommend("DescribeConfigs", source, followSizes)
	}
	for _, output := range d.topicsWithRole(RoleOutput) {
		if !slices.Contains(sources, output) { // a topic that is fed back already has both operations
			recommend("DescribeConfigs", output, "check the output's size limit, retention and compaction")
			recommend("Read", output, detectMarkers)
		}
	}
	recommend("Read", "__consumer_offsets", detectMarkers)
	return planned
}
