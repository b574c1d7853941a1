package graph

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
)

// Job is the graph of a stream.Job. Operations add their steps to it, and record their mistakes in it.
type Job struct {
	Name         string
	Config       Config
	Steps        []*Step // senders come before their receivers
	Usages       []*Usage
	OutputCodecs map[string][]*coding.Codec // for each output topic, the codec of each call of To
	Mistakes     []error

	KnownCodecs []*coding.Codec // of sources, states, links and outputs; see publish.codecFor
	TableTopics []*usertopic.Table
}

// Config mirrors stream.Config, which documents the fields.
type Config struct {
	DeadLetters       bool
	Bounded           bool
	Partitions        int32
	Replication       int16
	LinkRetention     time.Duration
	Persist           flow.Persist
	Removed           []string
	Feedback          []string
	RestoreDefinition bool
	StepOptions       func(step string) []persistence.Option
}

// NewJob returns a job without steps, and records the mistakes in its name and settings.
func NewJob(name string, config Config) Job {
	j := Job{Name: name, Config: config, OutputCodecs: make(map[string][]*coding.Codec)}
	j.CheckName("job", name)
	if config.Partitions < 0 || config.Replication < 0 {
		j.Failf("Config: Partitions %d and Replication %d: must not be negative; use 0 for the default", config.Partitions, config.Replication)
	}
	if config.LinkRetention != 0 && config.LinkRetention < time.Hour { // even a healthy step keeps waiting events in its link for minutes
		j.Failf("Config: LinkRetention %v: must be at least an hour, or 0 for unlimited retention", config.LinkRetention)
	}
	return j
}

var (
	validName  = regexp.MustCompile(`^[A-Za-z0-9_-]{1,60}$`)
	validTopic = regexp.MustCompile(`^[A-Za-z0-9._-]{1,249}$`)
)

// Failf records a mistake in the definition, once for each text.
func (j *Job) Failf(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	if !slices.ContainsFunc(j.Mistakes, func(known error) bool { return known.Error() == err.Error() }) {
		j.Mistakes = append(j.Mistakes, err)
	}
}

// CheckName records a mistake unless the name of a job, step or output can be a part of a topic's name.
func (j *Job) CheckName(what, name string) {
	if !validName.MatchString(name) {
		j.Failf("%s name %q: must have 1 to 60 ASCII letters, digits, '-' or '_'", what, name)
	}
}

func IsValidTopic(topic string) bool { return validTopic.MatchString(topic) }

// CheckTopic records a mistake if the name of one of the user's topics is invalid, or is reserved for the
// job's internal topics.
func (j *Job) CheckTopic(operation, topic string) {
	if !IsValidTopic(topic) {
		j.Failf("%s: topic %q: must have 1 to 249 ASCII letters, digits, '.', '-' or '_'", operation, topic)
	} else if j.IsInternal(topic) {
		j.Failf("%s: topic %s: names that start with %q are reserved for the job; rename the topic or the job", operation, topic, j.Name+".")
	}
}

func (j *Job) Require(present bool, operation, argument string) {
	if !present {
		j.Failf("%s: %s is nil", operation, argument)
	}
}

// ActiveSteps returns the steps that run. A source has no step of its own if only other steps read its topic.
func (j *Job) ActiveSteps() []*Step {
	return slices.DeleteFunc(slices.Clone(j.Steps), func(s *Step) bool { return s.Kind == definition.KindSource && len(s.Links)+len(s.Outputs) == 0 })
}

func (j *Job) IsFeedback(topic string) bool { return slices.Contains(j.Config.Feedback, topic) }

// qualify derives the name of a group or internal topic. The names of jobs and steps have no dots, so derived
// names cannot collide.
func (j *Job) qualify(parts ...string) string { return j.Name + "." + strings.Join(parts, ".") }

// IsInternal reports whether the topic's name is reserved for the job.
func (j *Job) IsInternal(topic string) bool { return definition.IsReserved(j.Name, topic) }

func (j *Job) LateTopic() string { return j.qualify("late") }

func (j *Job) DeadLetterTopic() string { return j.qualify("dead-letters") }
