package stream

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/jobstep"
)

// This file connects the typed operations to flows, and derives the names that a job uses in Kafka.

// The values of Step.Kind.
const (
	kindSource    = "source"
	kindFold      = "fold"
	kindCount     = "count"
	kindAggregate = "aggregate"
	kindJoin      = "join"
	kindAsOf      = "as-of join"
)

// step is one flow of a job, with the stateless operations that follow it.
type step struct {
	Step
	job       *Job
	source    *source // not nil if the step reads one of the user's topics
	senders   []*step
	tiesFixed bool // see fixTieOrder
	build     func() (program, error)
}

// program is a step's flow, without its state type.
type program struct {
	runner
	newDriver func(deadLettered func(*flow.FoldError)) (stepDriver, error)
}

// runner is a *flow.Flow.
type runner interface {
	Run(context.Context, *persistence.Module) error
	Handle(context.Context, *persistence.Partition) error
	Stats() flow.Stats
}

// sourcePrefix starts the name of a source's step.
const sourcePrefix = "source-"

// The names of jobs and steps have no dots, so the derived names cannot collide.
func (j *Job) qualify(parts ...string) string { return j.name + "." + strings.Join(parts, ".") }
func (j *Job) isInternal(topic string) bool   { return strings.HasPrefix(topic, j.name+".") }
func (j *Job) lateTopic() string              { return j.qualify("late") }
func (j *Job) deadLetterTopic() string        { return j.qualify("dead-letters") }

func (j *Job) newStep(name, kind string) *step {
	s := &step{job: j, Step: Step{Name: name, Kind: kind, Group: j.qualify(name), StateTopic: j.qualify(name, "state")}}
	j.steps = append(j.steps, s)
	return s
}

// addLink returns the topic that carries a sender's events to one side of s.
func (s *step) addLink(sender *step, side string, values *Encoding) (topic string) {
	topic = s.job.qualify(s.Name, side, sender.Name)
	if !slices.Contains(sender.Links, topic) {
		sender.Links = append(sender.Links, topic)
		s.Inputs = append(s.Inputs, Input{Topic: topic, From: sender.Name, Values: values})
		if s.senders = append(s.senders, sender); s.InOrder {
			sender.fixTieOrder()
		}
	}
	return topic
}

// fixTieOrder makes the step's results of the same time have the same order in every replay. A result takes its place from
// the event that caused it. For a pair that is the event that came second, so a join must then run in time order.
func (s *step) fixTieOrder() {
	if s.tiesFixed || s.Kind != kindJoin && s.Kind != kindFold {
		return
	}
	s.tiesFixed, s.InOrder = true, s.InOrder || s.Kind == kindJoin
	for _, sender := range s.senders {
		sender.fixTieOrder()
	}
}

// grace returns how far the step's events can be behind its clock. A link has no such events, because its sender holds
// the time back by the source's grace period.
func (s *step) grace() time.Duration {
	if s.source == nil {
		return 0
	}
	return s.source.grace
}

// isLate reports whether the current event of a step that reads a source is beyond the grace period.
func isLate[S any](s *step, k *flow.Key[S]) bool {
	return s.source != nil && k.Now().Sub(k.EventTime()) > s.source.grace
}

// writesLateTopic reports whether the step writes its late events to the job's topic. The readers of a source agree on
// which are late, so one of them is enough, unless the wall clock has a say. A link has late events only after its
// source's grace period was raised.
func (s *step) writesLateTopic() bool {
	if s.source == nil || s.source.idleTimeout > 0 {
		return true
	}
	first := slices.IndexFunc(s.job.steps, func(reader *step) bool {
		return reader.source == s.source && (reader.Kind != kindSource || len(reader.Links) > 0)
	})
	return first >= 0 && s.job.steps[first] == s
}

// newProgram completes a step's spec with the settings of the job and the step's place in it.
func newProgram[S any](s *step, spec flow.Spec[S]) (program, error) {
	config := s.job.config
	spec.Clock, spec.Links = flow.WatermarkClock, s.Links
	if s.writesLateTopic() {
		spec.LateTopic = s.job.lateTopic()
	}
	if spec.InOrder = s.InOrder; s.InOrder && spec.TieOrder == nil {
		spec.TieOrder = s.inputTopics()
	}
	spec.Bounded, spec.Persist, spec.Grace = config.Bounded, config.Persist, s.grace()
	if config.DeadLetters {
		spec.Poison = flow.DeadLetters(s.job.deadLetterTopic())
		spec.TimerPoison = spec.Poison
	}
	if s.source != nil {
		spec.Timestamp, spec.SkewFromRecord = s.source.timestamp, true
		spec.MaxClockSkew, spec.IdleTimeout = s.source.maxClockSkew, s.source.idleTimeout
	} else {
		spec.LinkInputs = s.inputTopics()
		spec.MaxClockSkew = 250 * 365 * 24 * time.Hour // the source has checked the times, so this member's clock must not hold them back
	}
	if len(s.Links) == 0 {
		spec.LinkDelay = 0
	}
	rules := &jobstep.Rules{Job: s.job.name, Step: s.Name}
	if s.source != nil {
		rules.Source = s.source.topic
		rules.HasSourceTime = s.source.timeOf != nil
	}
	jobstep.Attach(&spec, rules)
	f, err := flow.New(spec)
	return program{f, func(deadLettered func(*flow.FoldError)) (stepDriver, error) { return newDriver(s, spec, deadLettered) }}, err
}

// call collects what one call of a step produces.
type call struct {
	original  []byte // the value of the source's record, in the step of a source
	records   []*kgo.Record
	timestamp time.Time // of the records; zero leaves it to package window
	late      bool      // the event is beyond the grace period, and must not enter a link
}
