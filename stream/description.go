package stream

import (
	"encoding/json"
	"slices"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/assemble"
)

// Describe validates the job and returns its description, without connecting to Kafka. If the job is invalid,
// the error lists every mistake in its definition.
func (j *Job) Describe() (Description, error) {
	declared, err := assemble.Describe(&j.graph)
	if err != nil {
		return Description{}, err
	}
	return newDescription(declared), nil
}

// Description lists the steps of a job and the Kafka resources that they use.
//
// Its JSON also has the job's settings and the encodings of its state and links. The fencectl commands "plan" and
// "doctor" read that JSON with --job-file.
type Description struct {
	Job             string
	Steps           []Step // senders come before their receivers
	LateTopic       string
	DeadLetterTopic string // empty without [Config.DeadLetters]

	sealedDescription
}

// sealedDescription holds everything that a deploy stores about the job.
type sealedDescription = sealed.Value[definition.Description]

func newDescription(declared definition.Description) Description {
	d := Description{Job: declared.Job, LateTopic: declared.LateTopic, DeadLetterTopic: declared.DeadLetterTopic, sealedDescription: sealed.New(declared)}
	for _, s := range declared.Steps {
		step := Step{
			Name: s.Name, Kind: s.Kind, Group: s.Group, StateTopic: s.StateTopic,
			Links: slices.Clone(s.Links), Outputs: slices.Clone(s.Outputs),
		}
		for _, in := range s.Inputs {
			step.Inputs = append(step.Inputs, Input{Topic: in.Topic, From: in.From})
		}
		d.Steps = append(d.Steps, step)
	}
	return d
}

// Topics returns the topics that the job uses, sorted by name. To create the internal topics yourself, see
// docs/jobs/running.md#creating-the-topics-yourself.
func (d Description) Topics() (topics []Topic) {
	for _, t := range sealed.Open(d).Topics() {
		topics = append(topics, Topic(t))
	}
	return topics
}

// Groups returns the consumer groups, in the order of the steps.
func (d Description) Groups() []string { return sealed.Open(d).Groups() }

// MarshalJSON encodes the description as [Job.Describe] returned it, and ignores any changes to its fields.
func (d Description) MarshalJSON() ([]byte, error) { return json.Marshal(sealed.Open(d)) }

// UnmarshalJSON decodes the result of MarshalJSON.
func (d *Description) UnmarshalJSON(data []byte) error {
	var declared definition.Description
	if err := json.Unmarshal(data, &declared); err != nil {
		return err
	}
	*d = newDescription(declared)
	return nil
}

// Step describes one step of a job, together with the stateless operations that follow it.
//
// A table operation can consist of several steps. Their names begin with the operation's name, as in NAME-rows.
type Step struct {
	Name       string // for a source, "source-" followed by the topic, with each '.' replaced by '_'
	Kind       string // "source", "fold", "count", "aggregate", "join", "as-of join", or a kind of table step from docs/internals/format.md
	Group      string // the consumer group, and the prefix of the transactional IDs
	StateTopic string
	Inputs     []Input
	Links      []string // the internal topics that the step writes for downstream steps
	Outputs    []string // the topics of [Stream.To] and [Stream.ToTopics]
}

// Input is a topic that a step consumes.
type Input struct {
	Topic string
	From  string // the step that writes the topic; empty for a source topic
}

// Topic is a topic that a job uses.
type Topic struct {
	Name string
	// Role is the purpose of the topic. You must create the topics whose role is "source" or "output". The job
	// creates the topics whose role is "link", "state", "late", "dead-letters" or "definition".
	Role string
}
