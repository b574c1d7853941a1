package persistencetest

import (
	"slices"
	"strings"
	"sync"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file finds the consumer groups that run in a Cluster. A job of package stream has one for each step, and is
// recognized by the definition that it stores. Any other service is a single step in the cluster's own group.

// step is one consumer group with its topics.
type step struct {
	env          *kit.Env // has the step's group, transactional ID prefix, topics and partition count
	name         string   // empty unless the step belongs to a job, like the remaining fields
	isSource     bool     // it only forwards the events of a source, and keeps no state
	readsLinks   bool
	links        []string
	outputs      []string
	rejectTopics []string // the job's topics for late records and dead letters

	hasArrivalTime bool // it reads sources with stream.Source.ArrivalTime, or with an equally short IdleTimeout

	// These are as in definition.Step and definition.Input.
	kind                        string
	waitsForTime, emitsRows     bool
	tableInputs, awaitingInputs []string
	tableOutputs                []string
}

func (s step) inJob() bool { return s.name != "" }

func (s step) inputs() []string { return append([]string{s.env.Input}, s.env.Secondary...) }

// inputEnvs returns one copy of the environment per input topic, with Input set to that topic.
func (s step) inputEnvs() (all []*kit.Env) {
	for _, name := range s.inputs() {
		env := s.env.Copy()
		env.Input = name
		all = append(all, env)
	}
	return all
}

type commits map[string]map[int32]kfake.GroupCommit

func (c *Cluster) commitsOf(s step) commits {
	if group := c.brokers.GroupInfo(s.env.Group); group != nil {
		return group.Commits
	}
	return nil
}

func (c commits) metadata(topic string, partition int32) format.Metadata {
	m, _ := format.ParseMetadata(c[topic][partition].Metadata)
	return m
}

// isBounded reports whether the step belongs to a job that has started a bounded run.
func (c *Cluster) isBounded(s step) bool {
	if !s.inJob() {
		return false
	}
	all := c.commitsOf(s)
	for topic, partitions := range all {
		for id := range partitions {
			if all.metadata(topic, id).Bounded != nil {
				return true
			}
		}
	}
	return false
}

const definitionSuffix = ".definition"

// jobFinder tracks the topics that may hold a job's definition.
type jobFinder struct {
	mu     sync.Mutex
	topics []string // guarded by mu, because the brokers' goroutine appends to it
	read   map[string]storedDefinition
}

type storedDefinition struct {
	description definition.Description
	version     logVersion // of the topic when it was read
}

// watch notes the topics that clients create, so that a cluster without a job never has to search for one.
func (f *jobFinder) watch(brokers *kfake.Cluster) {
	f.read = make(map[string]storedDefinition)
	brokers.ControlKey(kmsg.CreateTopics.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
		f.mu.Lock()
		defer f.mu.Unlock()
		for _, t := range req.(*kmsg.CreateTopicsRequest).Topics {
			if strings.HasSuffix(t.Topic, definitionSuffix) && !slices.Contains(f.topics, t.Topic) {
				f.topics = append(f.topics, t.Topic)
			}
		}
		return nil, nil, false
	})
}

func (f *jobFinder) candidates() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.topics)
}

// isStateTopic reports whether a topic is named like the state topic of a job's step. It may be called from any goroutine.
func (f *jobFinder) isStateTopic(topic string) bool {
	job, _, _ := strings.Cut(topic, ".")
	return strings.HasSuffix(topic, ".state") && slices.Contains(f.candidates(), job+definitionSuffix)
}

// definitionIn returns the current definition in a topic. It has no steps if there is none.
func (c *Cluster) definitionIn(topic string) definition.Description {
	c.env.Helper()
	info, log, stored := c.brokers.TopicInfo(topic), c.brokers.PartitionInfo(topic, 0), c.jobs.read[topic]
	if info == nil || log == nil || log.LastStableOffset < log.HighWatermark {
		return stored.description
	}

	// The end alone would not show that the topic was lost and restored.
	version := logVersion{info.TopicID, log.LogStartOffset, log.HighWatermark}
	if version == stored.version {
		return stored.description
	}

	current, _ := definition.Parse(strings.TrimSuffix(topic, definitionSuffix), c.env.Read(topic, 0)) // a job reports the error itself
	c.jobs.read[topic] = storedDefinition{current.Description, version}
	return current.Description
}

// steps returns the steps that run in the cluster, senders before their receivers. A step whose topics do not all exist
// yet has no partitions.
func (c *Cluster) steps() (all []step) {
	c.env.Helper()
	for _, topic := range c.jobs.candidates() {
		job := c.definitionIn(topic)
		reports := slices.DeleteFunc([]string{job.LateTopic, job.DeadLetterTopic}, func(name string) bool { return name == "" })
		for _, d := range job.Steps {
			var inputs, tables, awaiting []string
			for _, input := range d.Inputs {
				inputs = append(inputs, input.Topic)
				if input.IsTable {
					tables = append(tables, input.Topic)
				}
				if input.AwaitsTable {
					awaiting = append(awaiting, input.Topic)
				}
			}

			env := c.env.Copy()
			env.Group, env.Prefix, env.State, env.Input, env.Secondary = d.Group, d.Group, d.StateTopic, inputs[0], inputs[1:]
			env.Partitions = int32(len(c.brokers.PartitionInfos(d.StateTopic)))
			if slices.ContainsFunc(slices.Concat(inputs, d.Links), func(name string) bool { return c.brokers.TopicInfo(name) == nil }) {
				env.Partitions = 0
			}
			all = append(all, step{env: env, name: d.Name, isSource: d.Kind == definition.KindSource, readsLinks: d.Inputs[0].From != "",
				links: d.Links, outputs: d.Outputs, rejectTopics: reports, hasArrivalTime: d.IdleTimeout != nil && *d.IdleTimeout == arrivalIdleTimeout,
				kind: d.Kind, waitsForTime: d.WaitsForTime, emitsRows: d.EmitsRows, tableInputs: tables, awaitingInputs: awaiting, tableOutputs: d.TableOutputs})
		}
	}
	if len(all) == 0 || c.brokers.GroupInfo(c.env.Group) != nil {
		all = append(all, step{env: c.env})
	}
	return all
}

func (c *Cluster) hasJob() bool { return c.steps()[0].inJob() }

func (c *Cluster) sumOfEndOffsets(topic string) (offsets int64) {
	for _, log := range c.brokers.PartitionInfos(topic) {
		offsets += log.HighWatermark
	}
	return offsets
}
