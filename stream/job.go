package stream

import (
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/misread"
)

// Job is the definition of a job. Build it in one goroutine. Mistakes are collected, and reported by [Job.Run] and
// [Job.Describe] before anything connects. A complete Job is safe for concurrent use, and may run several times.
type Job struct {
	graph jobGraph
}

// jobGraph is the graph of a stream.Job. Operations add their steps to it, and record their mistakes in it.
type jobGraph struct {
	name     string
	config   jobConfig
	steps    []*step // senders come before their receivers
	streams  []*usage
	codecs   map[string][]*coding.Codec // for each output topic, the codec of each call of To
	mistakes []error

	knownCodecs []*coding.Codec // of sources, states, links and outputs; see codecFor
	tableTopics []*topicTable

	missedFields *misread.Outputs
	uses         codecUses
}

// Config holds the settings of a whole job. All are optional.
type Config struct {
	// DeadLetters writes a record that cannot be decoded or whose function fails to the topic JOB.dead-letters, in the
	// format of [flow.DeadLetters], and continues. By default it stops the job. For tables, see [FromTable].
	//
	// A dead letter or late record that "fencectl redrive" replays comes after newer ones, so a consumer takes it only if that gives a
	// correct result. Otherwise the record is late.
	//
	//   - A Fold, a Total, a Lookup and an output that is not compacted always take it. A Lookup uses the current row.
	//   - The command withholds a record that would return to a compacted source, or reach a compacted output directly or through lookups and joins.
	//     It also withholds a compacted source's event from a Fold.
	//   - A window takes it if it is still open or, for an updating one, has not been dropped.
	//   - A session takes it if it cannot belong to a closed one. With [Source.Grace], the step must not have passed its time either.
	//   - A join takes it if it cannot have missed a partner, and the time for an unmatched result of either has not passed.
	//   - An AsOf takes it if the key's row has not changed since. A row must also be newer than any deletion that may be forgotten.
	//   - Latest takes it if it is newer than its row and than any deletion that may be forgotten, and is not a result of a Fold.
	//   - The command refuses a record of a FromTable, because it could replace a newer row. Write the current row to the topic instead.
	//
	// The result of a replayed event can itself be late for a later step. A failed timer and a result that could not be encoded cannot be replayed.
	DeadLetters bool

	// Bounded processes the sources up to their present end, closes all windows, and returns from Run. The end is final;
	// see [flow.Spec.Bounded]. Once the run has begun, adding a To or a step behind an existing one is refused. A finished
	// run leaves its topics and groups for you to delete.
	Bounded bool

	// Partitions is the partition count of the internal topics that the job creates. The default is the highest count
	// among the sources. Existing topics keep theirs.
	Partitions int32

	// Replication is the replication factor of the internal topics. The default is the cluster's.
	Replication int16

	// LinkRetention lets Kafka delete a link's records this long after they were written, whatever their event times. Set it if the
	// cluster forbids unlimited retention, or if the job may not delete records. It must be at least an hour. By default, links have
	// unlimited retention, and only the job deletes their records, once it has processed them.
	//
	// New links get this retention.ms. Existing links keep their setting, which must not be shorter. The job still deletes processed
	// records if the cluster allows that.
	//
	// Choose more than the longest time for which the job may be stopped or behind. A step that needs an expired record
	// stops the job, and later starts fail with [persistence.OffsetBelowInput].
	LinkRetention time.Duration

	// Persist is how often each step writes changed state; see [flow.Spec.Persist]. An interval also delays event time
	// by as much in each step. By default, a [Lookup] that no step follows writes its copy of the table twice a second.
	Persist flow.Persist

	// Format is the format of the job's internal topics. Format 2 is faster, and releases up to 0.5 read only format 1.
	// With 0, an existing job keeps its format, and a new one gets 2. With 1, a new job gets 1. With 2, an existing job
	// also switches, once all its members have stopped, and keeps its state. A job cannot return to format 1, and a
	// bounded run cannot switch.
	Format int

	// Removed names the steps that an earlier version of the job had. Their state, open windows and unprocessed events
	// are abandoned, and their names cannot be used again. Without an entry, Run refuses a job that lacks a step.
	// The entry is needed for one deploy. Only a source can return after its removal, and it resumes at its old offsets.
	// An operation on tables can have several steps, but needs only its own name here.
	Removed []string

	// Feedback names the topics that the job both writes and reads. It refuses any other such cycle. A record that returns is an event
	// or a row like any other, so the job's functions must end the cycle. Its default timestamp is the time of writing, and not that
	// of its cause, which could be late by then.
	//
	// The job reads every record that it feeds back. kgo.ConsumeStartOffset can skip only the records that the topic had before the deploy.
	//
	// A step on the cycle must not wait for time that only its own results would advance. So unless all of its folds have [AnyOrder] and no
	// timers, give the topic's source an [Source.ArrivalTime] or an IdleTimeout. Feedback does not work with Bounded.
	Feedback []string

	// RestoreDefinition makes Run accept existing state that the topic JOB.definition does not describe, and links and
	// state topics that were replaced, without checking that they fit. Set it for one start of the unchanged job, after
	// that topic was lost or the others were restored from copies. That is the last version whose steps have run, because the
	// backfills of a deploy are restored from their commits.
	//
	// A step is still refused if it may have sent events to a link since its copy was taken. That check uses the members' clocks. So
	// if a step stopped sooner after a takeover than its last two owners' clocks differ, even a complete state can be refused.
	RestoreDefinition bool

	// StepOptions returns further options for the module of one step. Use it for what modules cannot share, such as
	// [persistence.LocalStore] or a kgo hook that registers metrics. A step that gets [persistence.Kafka] options here
	// shares no connections with the others.
	StepOptions func(step string) []persistence.Option
}

// NewJob returns an empty job. Its name is the prefix of its consumer groups, transactional IDs and internal topics, and
// must be unique in the cluster. It may have up to 60 ASCII letters, digits, '-' and '_'.
func NewJob(name string, config Config) *Job {
	return &Job{graph: newJobGraph(name, jobConfig(config))}
}

// jobConfig mirrors stream.Config, which documents the fields.
type jobConfig struct {
	DeadLetters       bool
	Bounded           bool
	Partitions        int32
	Replication       int16
	LinkRetention     time.Duration
	Persist           flow.Persist
	Format            int
	Removed           []string
	Feedback          []string
	RestoreDefinition bool
	StepOptions       func(step string) []persistence.Option
}

// newJobGraph returns a job without steps, and records the mistakes in its name and settings.
func newJobGraph(name string, config jobConfig) jobGraph {
	j := jobGraph{name: name, config: config, codecs: make(map[string][]*coding.Codec), missedFields: new(misread.Outputs)}
	j.checkName("job", name)
	if config.Partitions < 0 || config.Replication < 0 {
		j.failf("Config: Partitions %d and Replication %d: must not be negative; use 0 for the default", config.Partitions, config.Replication)
	}
	if config.LinkRetention != 0 && config.LinkRetention < time.Hour { // even a healthy step keeps waiting events in its link for minutes
		j.failf("Config: LinkRetention %v: must be at least an hour, or 0 for unlimited retention", config.LinkRetention)
	}
	if config.Format < 0 || config.Format > int(definition.Format2) {
		j.failf("Config: Format %d: must be 1 or 2, or 0 to keep the job's format", config.Format)
	}
	return j
}

const (
	maxInputs      = 8 // of a module
	maxTopicLength = 249
)

var (
	validName  = regexp.MustCompile(`^[A-Za-z0-9_-]{1,60}$`)
	validTopic = regexp.MustCompile(`^[A-Za-z0-9._-]{1,249}$`)
)

// failf records a mistake in the definition, once for each text.
func (j *jobGraph) failf(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	if !slices.ContainsFunc(j.mistakes, func(known error) bool { return known.Error() == err.Error() }) {
		j.mistakes = append(j.mistakes, err)
	}
}

func (j *jobGraph) checkName(what, name string) {
	if !validName.MatchString(name) {
		j.failf("%s name %q: must have 1 to 60 ASCII letters, digits, '-' or '_'", what, name)
	}
}

func (j *jobGraph) checkTopic(operation, topic string) {
	if !validTopic.MatchString(topic) {
		j.failf("%s: topic %q: must have 1 to 249 ASCII letters, digits, '.', '-' or '_'", operation, topic)
	} else if j.isInternal(topic) {
		j.failf("%s: topic %s: names that start with %q are reserved for the job; rename the topic or the job", operation, topic, j.name+".")
	}
}

// bind returns the codec for the keys or values of one of the user's topics, or nil for nil.
func (j *jobGraph) bind(codec *coding.Codec, topic string, isKey bool) *coding.Codec {
	if codec == nil {
		return nil
	}
	j.checkCodec("topic "+topic, codec)

	bound := codec.ForTopic(topic, isKey)
	j.uses.topics = append(j.uses.topics, bound)
	return bound
}

func (j *jobGraph) checkCodec(place string, codec *coding.Codec) {
	if err := codecs.Mistake(codec.Info); err != nil {
		j.failf("%s: %v", place, err)
	}
}

// require records a mistake unless a required argument is present.
func (j *jobGraph) require(present bool, operation, argument string) {
	if !present {
		j.failf("%s: %s is nil", operation, argument)
	}
}

// usage tracks whether a stream is consumed.
type usage struct {
	job      *jobGraph
	origin   string // the operation that made the stream, and where it was called
	consumed bool
}

// newUsage registers the result of an operation, and the place where the user has called it.
func (j *jobGraph) newUsage(operation string) *usage {
	// The user's call is the first frame outside package stream and its internal packages.
	var callers [16]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers[:])])
	caller, more := frames.Next()
	for more && isOwnFunction(caller.Function) {
		caller, more = frames.Next()
	}

	u := &usage{job: j, origin: fmt.Sprintf("%s at %s:%d", operation, caller.File, caller.Line)}
	j.streams = append(j.streams, u)
	return u
}

// isOwnFunction takes the full name of a function. It reports whether the function belongs to package stream or
// to one of its internal packages.
func isOwnFunction(name string) bool {
	public := strings.TrimSuffix(reflect.TypeFor[usage]().PkgPath(), "/internal/graph")
	return strings.HasPrefix(name, public+".") || strings.HasPrefix(name, public+"/internal/")
}

// consume marks a stream as consumed by an operation, and returns its job.
func (u *usage) consume(operation string) *jobGraph {
	if u == nil {
		panic("stream: " + operation + " was given a zero Stream or Keyed; use the result of From or of another operation")
	}
	u.consumed = true
	return u.job
}

// consumeAlso is like usage.consume for a further input of an operation in this job.
func (j *jobGraph) consumeAlso(u *usage, operation string) {
	if other := u.consume(operation); other != j {
		j.failf("%s: the result of %s belongs to job %q; connect jobs through a topic, with To and From", operation, u.origin, other.name)
	}
}

// activeSteps returns the steps that run. A source has no step of its own if only other steps read its topic.
func (j *jobGraph) activeSteps() []*step {
	return slices.DeleteFunc(slices.Clone(j.steps), func(s *step) bool { return s.Kind == definition.KindSource && len(s.Links)+len(s.Outputs) == 0 })
}

// build validates the definition, and returns a new spec for each of the active steps.
func (j *jobGraph) build() (steps []*step, specs []call.Spec, err error) {
	mistakes := slices.Concat(j.mistakes, j.checkGraph())
	steps = j.activeSteps()
	if len(mistakes) == 0 {
		for _, s := range steps {
			spec, err := s.build(s.Step, definition.Format(j.config.Format).OrNewest())
			if err == nil {
				err = new(spec).Prepare() // on a copy, because the engine applies the defaults itself
			}
			if err != nil {
				mistakes = append(mistakes, fmt.Errorf("step %q: %w", s.Name, err))
			}
			specs = append(specs, spec)
		}
	}

	if len(mistakes) > 0 {
		return nil, nil, fmt.Errorf("stream: job %q: %w", j.name, errors.Join(mistakes...))
	}

	j.uses.guardBranches()
	return steps, specs, nil
}

// codecUses has a job's codecs by what it does with them.
type codecUses struct {
	topics  []*coding.Codec // of the user's topics
	outputs []*coding.Codec // those of topics that encode values
	stored  []*coding.Codec // of links and states
}

// guardBranches makes the codecs refuse a value whose branch of a union the job could change.
func (u *codecUses) guardBranches() {
	for _, decoder := range slices.Concat(u.topics, u.stored) {
		for _, encoder := range u.outputs {
			codecs.GuardBranches(decoder.Info, encoder.Info, true)
		}
		for _, encoder := range u.stored {
			codecs.GuardBranches(decoder.Info, encoder.Info, false)
		}
	}
}

// checkGraph returns the mistakes that only the complete definition shows.
func (j *jobGraph) checkGraph() (mistakes []error) {
	failf := func(format string, args ...any) { mistakes = append(mistakes, fmt.Errorf(format, args...)) }
	if len(j.steps)+len(j.tableTopics) == 0 {
		failf("it reads no topic; call From")
	}
	for _, u := range j.streams {
		if !u.consumed {
			failf("nothing consumes the result of %s; write it with To, pass it to another operation, or remove it", u.origin)
		}
	}

	// A second From of a topic also repeats the name of its step, but gets only the more exact message.
	names, sources := make(map[string]bool), make(map[string]bool)
	for _, s := range j.steps {
		isFrom := s.Kind == definition.KindSource && !s.EmitsRows
		if isFrom && sources[s.Inputs[0].Topic] {
			failf("topic %s is read twice; call From once, and use its stream several times", s.Inputs[0].Topic)
		} else if names[s.Name] {
			failf("two steps are named %q; each needs its own name", s.Name)
		}
		names[s.Name] = true
		if isFrom {
			sources[s.Inputs[0].Topic] = true
		}

		if err := s.checkRows(); err != nil {
			mistakes = append(mistakes, err)
		}
		if len(s.Inputs) > maxInputs {
			failf("step %q receives events from %d steps and sources; the limit is %d, so merge some of them in an earlier step", s.Name, len(s.Inputs), maxInputs)
		}
	}

	for _, s := range j.activeSteps() {
		if slices.Contains(j.config.Removed, s.Name) {
			failf("step %q is in Config.Removed, but the job still has it", s.Name)
		}
		for _, topic := range append([]string{s.StateTopic}, s.Links...) {
			if len(topic) > maxTopicLength {
				failf("internal topic %s has %d characters, but the limit is %d; shorten the name of the job, a step or the source", topic, len(topic), maxTopicLength)
			}
		}
	}

	for _, t := range j.tableTopics {
		if t.isOutput && len(j.codecs[t.name]) > 1 {
			failf("topic %s gets a table and another output, which could replace its rows; give each its own topic", t.name)
		}
	}
	return append(mistakes, j.checkFeedback()...)
}
