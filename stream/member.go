package stream

import (
	"context"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/member"
)

// Run runs one member of the job. It is short for [Job.NewMember] and [Member.Run].
func (j *Job) Run(ctx context.Context, opts ...persistence.Option) error {
	m, err := j.NewMember(opts...)
	if err != nil {
		return err
	}
	return m.Run(ctx)
}

// Member is one instance of a job, and runs all of the job's steps in this process. The partitions of each step
// are divided between this member and the members in other processes. The methods of Member are safe for
// concurrent use.
type Member struct {
	job     *graph.Job
	running *member.Member

	sealedMember
}

// sealedMember gives packages metrics and status the running steps. They reach them through sealed.Open, which users cannot call.
type sealedMember = sealed.Value[*member.Member]

// NewMember validates the job and creates a module for each step, without connecting to Kafka. opts apply to
// every module, and must specify the brokers. The job sets the consumer groups, topics and transactional IDs
// itself, and adds the attributes "job" and "step" to the logger.
//
// Some options work differently in a job:
//
//   - kgo.RecordPartitioner applies only to the outputs.
//   - kgo.ConsumeStartOffset and [persistence.InputPartitioner] apply only to the sources.
//   - [persistence.CreateSnapshotTopic] has no effect; see [Config.Replication].
//   - Local stores are set per step; see [Config.StepOptions].
func (j *Job) NewMember(opts ...persistence.Option) (*Member, error) {
	description, err := assemble.Describe(&j.graph)
	if err != nil {
		return nil, err
	}

	running, err := member.New(assemble.ForMember(&j.graph, description), opts)
	if err != nil {
		return nil, err
	}
	return &Member{job: &j.graph, running: running, sealedMember: sealed.New(running)}, nil
}

// Run checks the job against its stored definition, creates the internal topics, and runs all steps. It blocks
// until ctx is canceled, Close is called or a step fails. It then shuts all steps down gracefully and closes
// the member. Run can be called only once, and not after Close.
//
// Run logs and returns the first failure. A transient cluster fault does not count as a failure; see
// [persistence.OutageTimeout]. After ctx is canceled or Close is called, Run returns nil, unless a step could
// not flush.
//
// With [Config.Bounded], Run returns nil only once all steps have finished in all members. If the member is
// stopped earlier, the error matches the error of ctx or [persistence.ErrClosed].
func (m *Member) Run(ctx context.Context) error {
	return m.running.Run(ctx, func() error { return m.Health().Ready() })
}

// CatchUp blocks until the whole job, across all members, has processed the records that were in its sources
// when CatchUp was called, and has finished its backfills (see [BackfillHealth]). When CatchUp returns nil, the
// outputs of these records are committed. However, if a step holds some results back for event time, CatchUp
// does not wait for any results of that step.
//
// You can call CatchUp at any time, from a different goroutine than Run. It can take a few seconds even if
// there is little left to process, and longer with [Config.Persist].
//
// CatchUp retries failed requests. It returns an error if ctx is done, and [persistence.ErrClosed] if the
// member stops.
func (m *Member) CatchUp(ctx context.Context) error { return m.running.CatchUp(ctx) }

// Close shuts the member down gracefully, and blocks until the member has stopped. It returns any errors from
// [persistence.Module.Close]. If you create a member but never run it, you must call Close. Close may be called
// more than once, but not from the job's functions.
func (m *Member) Close() error { return m.running.Close() }
