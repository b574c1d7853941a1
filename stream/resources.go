package stream

import (
	"cmp"
	"slices"
)

// Topic is a topic that a job uses.
type Topic struct {
	Name string
	// Role is "source" or "output" for a topic that must exist. The job creates the others: "link", "state", "late",
	// "dead-letters" and "definition".
	Role string
}

const roleSource, roleOutput, roleLink = "source", "output", "link"

// Topics returns the topics that the job uses, sorted by name.
func (d Description) Topics() []Topic {
	all := []Topic{{definitionTopic(d.Job), "definition"}, {d.LateTopic, "late"}}
	if d.DeadLetterTopic != "" {
		all = append(all, Topic{d.DeadLetterTopic, "dead-letters"})
	}
	for _, s := range d.Steps {
		all = append(all, Topic{s.StateTopic, "state"})
		for _, in := range s.Inputs {
			if in.From == "" {
				all = append(all, Topic{in.Topic, roleSource})
			} else {
				all = append(all, Topic{in.Topic, roleLink})
			}
		}
		for _, topic := range s.Outputs {
			all = append(all, Topic{topic, roleOutput})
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

// ACL is a permission that a job needs.
type ACL struct {
	Resource   string // "topic", "group" or "transactional-id"
	Name       string
	Prefixed   bool     // it covers all names that start with Name
	Operations []string // as kafka-acls.sh names them, such as "Read"
}

// ACLs returns the permissions that the job needs. docs/operate/checklist.md recommends some more, for outages.
// With DescribeConfigs on the sources and AlterConfigs on its own topics, the job also follows the sources' max.message.bytes.
func (d Description) ACLs() []ACL {
	internal := []string{"Read", "Write", "Create", "DescribeConfigs"}
	if slices.ContainsFunc(d.Steps, func(s Step) bool { return len(s.Links) > 0 }) {
		internal = append(internal, "Delete") // to purge the links
	}
	if slices.ContainsFunc(d.Steps, func(s Step) bool { return s.Kind == kindSource }) {
		internal = append(internal, "Alter") // to follow a source that has grown
	}
	prefix := d.Job + "."
	all := []ACL{{"group", prefix, true, []string{"Read"}}, {"transactional-id", prefix, true, []string{"Write"}}, {"topic", prefix, true, internal}}
	for _, t := range d.Topics() {
		switch t.Role {
		case roleSource:
			all = append(all, ACL{"topic", t.Name, false, []string{"Read"}})
		case roleOutput:
			all = append(all, ACL{"topic", t.Name, false, []string{"Write"}})
		}
	}
	return all
}

// inputLinks returns the links that a step reads.
func (s Step) inputLinks() (links []string) {
	for _, in := range s.Inputs {
		if in.From != "" {
			links = append(links, in.Topic)
		}
	}
	return links
}

// ownTopics returns the topics that exist only for this step.
func (s Step) ownTopics() []string { return append(s.inputLinks(), s.StateTopic) }
