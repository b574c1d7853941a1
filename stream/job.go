package stream

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// Job is the definition of a job. Build it in one goroutine. Mistakes are collected, and reported by [Job.Run] and
// [Job.Describe] before anything connects. A complete Job is safe for concurrent use, and may run several times.
type Job struct {
	graph graph.Job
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
	return &Job{graph: graph.NewJob(name, graph.Config(config))}
}
