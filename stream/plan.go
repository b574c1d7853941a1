package stream

import "github.com/kafkafence/persistence/stream/internal/deploy/definition"

// Plan lists the topics and ACLs to create before a job's first start, for clusters where the job is not
// allowed to create topics. "fencectl plan" prints the plan as JSON.
type Plan struct {
	Topics []PlannedTopic `json:"topics"` // the internal topics, sorted by name; sources and outputs are not included
	ACLs   []PlannedACL   `json:"acls"`
}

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
	// [Config.Replication] if your topics have fewer replicas.
	Recommended map[string]string `json:"recommended"`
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

// Plan returns the job's internal topics and ACLs, without connecting to Kafka. The job uses the same list to
// create its missing topics. Call Plan on the result of [Job.Describe], because a stored description lacks
// Partitions and Replication.
//
// DescribeConfigs is optional, but grant it if you can. Without it, recovery reads a state partition twice if
// its offsets have gaps, and local stores and standbys reload at every gap. If the brokers leave a gap in each
// transaction, as Redpanda does, the reloads can stall the job.
func (d Description) Plan() Plan {
	internal := mirror[definition.Description](d)

	var plan Plan
	for _, topic := range internal.PlannedTopics() {
		plan.Topics = append(plan.Topics, PlannedTopic(topic))
	}
	for _, acl := range internal.PlannedACLs() {
		plan.ACLs = append(plan.ACLs, PlannedACL(acl))
	}
	return plan
}
