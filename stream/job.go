package stream

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// Job is the definition of a job. Create it with [NewJob], and add its operations from a single goroutine. The
// job collects any mistakes in the definition, and [Job.Run] and [Job.Describe] report them before connecting
// to Kafka.
//
// Once it is fully built, a Job is safe for concurrent use and may be run several times.
type Job struct {
	graph graph.Job
}

// Config holds the settings that apply to a whole job. All fields are optional.
type Config struct {
	// DeadLetters keeps the job running when a record cannot be decoded or makes one of your functions fail.
	// The job writes the record to the topic JOB.dead-letters, in the format of [flow.DeadLetters]. By default,
	// a bad record stops the job. For tables, see [FromTable].
	//
	// You can replay dead letters and late records with "fencectl redrive". A replayed record arrives after
	// newer records, so a step or output accepts it only if the result will still be correct. Otherwise the
	// record is reported as late. The rules are:
	//
	//   - A Fold, a Total, a Lookup and an output that is not compacted always accept the record. A Lookup uses
	//     the current row.
	//   - A window accepts the record while the window is open. An updating window accepts the record until the
	//     window's state is dropped.
	//   - A session accepts the record if the record cannot belong to a closed session. With [Source.Grace],
	//     the step must also not have passed the record's time.
	//   - A join accepts the record if the step still stores the other side's events for the record's whole
	//     time range; see [Join]. A LeftJoin or OuterJoin also reports the record as late if a partner may
	//     already have been emitted as unmatched, or if the record has no partner and its own unmatched result
	//     is overdue.
	//   - An AsOf accepts the record if the key's row has not changed since the record's time. A replayed row
	//     must also be newer than any deletion that the step may have forgotten.
	//   - A Latest accepts the record if the record is newer than the current row, is newer than any deletion
	//     that the step may have forgotten, and is not a result of a Fold.
	//
	// The result of a replayed event can itself be late for a downstream step.
	//
	// Some records are not replayed:
	//
	//   - The command withholds a record that would return to a compacted source, or that would reach a
	//     compacted output, either directly or through lookups and joins. It also withholds the events of a
	//     compacted source from a Fold, and a record that a join would pass to a Latest or to the table of an AsOf.
	//   - The command refuses a record of a FromTable, because the record could replace a newer row. Write the
	//     current row to the topic instead.
	//   - A failed timer and a result that could not be encoded cannot be replayed.
	DeadLetters bool

	// Bounded runs the job as a batch: the job processes the sources up to their current end and closes all
	// windows, and then Run returns. The end is final; see [flow.Spec.Bounded]. Once the run has begun, the job
	// refuses a deploy that adds a To or a step downstream of an existing step. When the run has finished,
	// delete its topics and groups yourself.
	Bounded bool

	// Partitions is the partition count of the internal topics that the job creates. The default is the highest
	// partition count among the sources. Changing it does not affect existing topics. A step that reads links
	// keeps the count with which it first ran, and ignores partitions that are added to its topics later.
	//
	// The added partitions stay unused because the original count decides where each key's state is. With
	// kgo.Balancers, kgo.BalanceRacks or KIP-848, the unused partitions count toward a member's share, so the load
	// can become uneven. To give a step more partitions, raise Partitions and replace the step; see
	// docs/jobs/changes.md#replacing-a-step.
	Partitions int32

	// Replication is the replication factor of the internal topics. By default, the cluster chooses it.
	Replication int16

	// LinkRetention limits the retention of links, the internal topics between steps. Kafka may delete a record
	// this long after the record was written, regardless of its event time. Set LinkRetention if your cluster
	// forbids unlimited retention, or if the job is not allowed to delete records. It must be at least an hour.
	// By default, links have unlimited retention, and the job itself deletes records once it has processed
	// them.
	//
	// Choose a retention that is longer than the job will ever be stopped or lagging. If a step needs a record
	// that has expired, the job stops, and later starts fail with [persistence.OffsetBelowInput].
	//
	// New links get this value as their retention.ms. Existing links keep their retention.ms, which must not be
	// shorter than LinkRetention. The job still deletes processed records if the cluster allows it.
	LinkRetention time.Duration

	// Persist controls how often each step writes changed state; see [flow.Spec.Persist]. If you set an
	// interval, each step also delays event time by that interval. By default, a [Lookup] with no downstream
	// step writes its copy of the table twice a second.
	Persist flow.Persist

	// Removed lists the steps that you have removed since an earlier version of the job. Run refuses to start
	// if a step is missing and is not listed here. An entry is needed for only one deploy. For a table
	// operation that consists of several steps, list only the operation's name.
	//
	// The state, open windows and unprocessed events of a removed step are abandoned, and its name cannot be
	// reused. The exception is a source, which you can add back later, and which then resumes at its old
	// offsets.
	Removed []string

	// Feedback lists the topics that the job both writes and reads. The job refuses a cycle through any topic
	// that is not listed. Feedback cannot be combined with Bounded.
	//
	// A record that is fed back is an ordinary event or row, so your functions must make sure that the cycle
	// ends. By default, the record's timestamp is the time at which the record is written. The time of the
	// event that caused the record is not used, because it could make the record late.
	//
	// A step on the cycle must not wait for event time that only its own results would advance. Set
	// [Source.ArrivalTime] or IdleTimeout on the source that reads the topic. You do not need either if all
	// folds on the cycle have [AnyOrder] and no timers.
	//
	// The job reads every record that it feeds back. kgo.ConsumeStartOffset can skip only the records that were
	// in the topic before the deploy.
	Feedback []string

	// RestoreDefinition recovers a job after the topic JOB.definition was lost, or after links or state topics
	// were restored from copies. It makes Run accept existing state that JOB.definition does not describe, as
	// well as links and state topics that were replaced, without checking that they fit the job.
	//
	// Set it for a single start of the unchanged job. Use the most recent version of the job whose steps have
	// run, because a deploy's backfills are restored from the steps' commits.
	//
	// A step that resumes from a backup reprocesses all events since the backup, so its inputs must still have these
	// events, and it writes their outputs again. To restore a step's state:
	//
	//  1. Restore the state topic with steps 1 to 3 of docs/operate/runbooks.md#restore-snapshots-from-a-backup.
	//     Keep the records' timestamps if your tool can.
	//  2. Delete the offsets of the step's group.
	//  3. Start once with RestoreDefinition, and without kgo.ConsumeStartOffset. A partition that is empty in the
	//     backup would start at that offset.
	//
	// Run still refuses a step that may have sent events to a link since the copy of its state was taken, and the
	// error gives the remedies. This check relies on the members' clocks. It can refuse even a complete copy if the
	// time between the step's last takeover and its stop was shorter than the clock difference between its last two
	// owners.
	RestoreDefinition bool

	// StepOptions returns additional options for the module that runs the named step. Use it for anything that
	// modules cannot share, such as a [persistence.LocalStore] or a kgo hook that registers metrics. If you
	// return [persistence.Kafka] options for a step, that step does not share connections with the other steps.
	StepOptions func(step string) []persistence.Option
}

// NewJob returns an empty job. name is used as the prefix of the job's consumer groups, transactional IDs and
// internal topics, and must be unique in the cluster. It may consist of up to 60 ASCII letters, digits, '-' and
// '_'.
func NewJob(name string, config Config) *Job {
	return &Job{graph: graph.NewJob(name, graph.Config(config))}
}
