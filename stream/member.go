package stream

import (
	"context"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/member"
	"github.com/kafkafence/persistence/stream/internal/misread"
)

// Run runs one member of the job. It is short for [Job.NewMember] and [Member.Run].
func (j *Job) Run(ctx context.Context, opts ...persistence.Option) error {
	m, err := j.NewMember(opts...)
	if err != nil {
		return err
	}
	return m.Run(ctx)
}

// Member runs all steps of a job in this process. Members in other processes share the partitions of each step. Its
// methods are safe for concurrent use.
type Member struct {
	job      *graph.Job
	declared definition.Description
	running  *member.Member

	missedFields *misread.Outputs
}

// MemberStep is a member's part of one step. Use its module to observe it, but do not run or close it.
type MemberStep struct {
	Step
	Module  *persistence.Module
	running *member.Step
}

// Stats returns the metrics of the step's flow.
func (s MemberStep) Stats() flow.Stats {
	current := s.running.Flow().Stats()
	return flow.Stats(stats.Export(current, flow.Durations(current.Calls)))
}

// NewMember validates the job and creates a module for each step, without connecting. opts apply to all of them, and must
// name the brokers. The job sets the consumer groups, topics and transactional IDs itself, and adds the attributes "job"
// and "step" to the logger. kgo.RecordPartitioner applies only to the outputs, and kgo.ConsumeStartOffset and
// [persistence.InputPartitioner] only to the sources. [persistence.CreateSnapshotTopic] has no effect; see
// [Config.Replication]. For a local store, see [Config.StepOptions].
func (j *Job) NewMember(opts ...persistence.Option) (*Member, error) {
	description, err := assemble.Describe(&j.graph)
	if err != nil {
		return nil, err
	}

	running, err := member.New(assemble.ForMember(&j.graph, description), opts)
	if err != nil {
		return nil, err
	}
	return &Member{job: &j.graph, declared: description, running: running, missedFields: j.graph.MissedFields}, nil
}

// Description returns the result of [Job.Describe].
func (m *Member) Description() Description { return mirror[Description](m.declared) }

// Steps returns the steps, senders before their receivers.
func (m *Member) Steps() []MemberStep {
	described := m.Description().Steps
	steps := make([]MemberStep, len(described))
	for i, s := range m.running.Steps() {
		steps[i] = MemberStep{Step: described[i], Module: s.Module, running: s}
	}
	return steps
}

// Run checks the job against its stored definition, creates its internal topics and runs all steps. It blocks until ctx is
// canceled, Close is called or a step fails, and then shuts all steps down gracefully and closes the member.
//
// A transient fault of the cluster is no failure; see [persistence.OutageTimeout].
//
// It logs and returns the first failure. After cancellation or Close it returns nil, unless a step could not flush. With
// [Config.Bounded], it returns nil only once all steps have finished in all members; if it is stopped before, the error
// matches ctx's error or [persistence.ErrClosed]. Run can be called only once, and not after Close.
func (m *Member) Run(ctx context.Context) error { return m.running.Run(ctx) }

// CatchUp blocks until the whole job, in all of its members, has processed what its sources had at the call, and has finished its backfills;
// see [BackfillHealth]. The outputs of those records are then committed. It does not wait for results that wait for event time, nor for
// the other results of their steps. It can take a few seconds even if little is left, and longer with [Config.Persist].
//
// Call it on another goroutine than Run, at any time. It retries failed requests. It fails when ctx ends, or with
// [persistence.ErrClosed] when the member stops.
func (m *Member) CatchUp(ctx context.Context) error { return m.running.CatchUp(ctx) }

// Close stops the member gracefully, and blocks until it has. It returns the errors of [persistence.Module.Close]. Call it
// for a member that never runs. It may be called more than once, but not by the job's functions.
func (m *Member) Close() error { return m.running.Close() }
