package main

import (
	"cmp"
	"context"
	"fmt"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/repartition"
)

var repartitionCommand = command{
	name:    "repartition",
	summary: "move state after partitions were added to the input topic",
	description: `After you add partitions to the input topic, many keys map to a different partition, but
their state is still in the old partition. This command expands the snapshot topic to
match the input, and moves the latest snapshot of each affected key, including its
headers, timers and collections. Old partitions resume at the committed offset, and new
partitions start at their first record. No record is skipped or processed twice.

Each partition inherits the latest stream time of the partitions that its keys come
from, so its unprocessed records can become late. If a job's step has an unfinished
backfill, the backfill restarts in all partitions.

Start with --dry-run, which changes nothing and works while the service is running. The
move itself requires an empty group. If a check fails, the output gives the remedy,
nothing is moved, and the exit status is 1. If partitions were added more than once,
every expansion is checked before the first move.

Old partitions must have no unprocessed records for keys that move. If the new count is
a multiple of the old count, a running service clears this backlog. A stopped service
cannot start before the move; --drain lets it start on the old partitions only, and
prints the steps to follow. --drain also lets the service resolve a mismatch. The event
time of a job's step stands still during a drain, so its windows and timers wait until
after the move.

With any other count, a backlog from before and after the growth cannot be drained. Nor
can a loop or flow with timers, expiry, ticks or event time drain once an added partition
has records, because its time would pass those records. In both cases, the state of a
loop or flow must continue with a new input. Stop the producers, and pass an empty topic
as --to-input. The command copies the unprocessed records there, blocks the service on
the old input, and prints the next steps.

The copy is in the order of the timestamps, except that a key's records from its old
partition come first; its other records wait in memory. If producers have written a key
to both partitions at the same time, those records can be late, and the command warns.
The new topic must not be compacted or have a size limit, and its retention.ms must
exceed the backlog's age by an hour. A service that uses time also needs
message.timestamp.type=CreateTime there.

Producers take some minutes to discover new partitions (metadata.max.age.ms), so the
move also requires that:
  - no moving key was written to its old partition in the last 5 minutes;
  - a new partition has a record older than 5 minutes;
  - the input has a record newer than 5 minutes. Otherwise timestamps may not reflect
    arrival times, as in a mirrored topic.
--settled skips these three checks. Use it if all producers were stopped or restarted
after the partitions were added, or if they were added long ago.

If the command is killed or times out, run it again to resume. The service cannot start
until the move completes. It is blocked through the group's offsets, which expire after
offsets.retention.minutes (7 days by default). Finish before then, or the service could
start with part of its state missing.

Each moving key or entry is kept in memory with about 300 bytes of overhead; values are
streamed, and a large collection moves in many transactions.
The keys that stay are kept in memory too, for one partition at a time.

Each state must be stored under exactly the same key as its input records. A custom
flow.Spec.Key, derived keys such as KEY/points, and services with several inputs are not
supported. To check the keys, the command reads the input record that produced each
state, and refuses to continue if the keys differ. If this record has expired, it relies
on what the snapshot says about its writers, on the placement of the other states, or on
another record with the state's key. A state is also in doubt if an earlier snapshot
since the last rebuild names another key as its writer. If a state remains in doubt,
check your code and pass --partitioner to confirm that the keys match. Passing
--partitioner always counts as this confirmation. Without it, a loop with a single
partition gets a warning, because its records may read or write the states of other keys.

Adding partitions without stopping the producers:

You need not stop the producers or the service before you add the partitions, if the new
count is a multiple of the old count, and the service has no timers, expiry, ticks or
event time. Running members then keep processing the old partitions until you stop them
for the move, but are not ready. A restarted member fails to start.

Returning to the original input after --to-input:

Suppose that the service has moved from the input orders to orders-2, but the producers
must keep writing to orders, for example because it has other readers. Leave the
producers stopped, and follow these steps:
  1. Stop the service once fencectl lag shows zero. Make sure that nothing has written to
     orders since the backlog was copied, because step 3 skips its records.
  2. If orders-2 has fewer partitions than orders, add the missing partitions, and run
     this command with --settled for orders-2 and its snapshot topic.
  3. Delete the obsolete offsets, and copy the state back:
       kafka-consumer-groups.sh --bootstrap-server HOST:PORT --group orders \
           --delete-offsets --topic orders
       fencectl copy-state --group orders --prefix orders \
           --input orders-2 --snapshots orders-2-snapshots \
           --to-input orders --to-snapshots orders-state-3 --resume-at end
  4. Start the service with orders and orders-state-3, and start the producers.

ACLs: those of the service, Alter on the snapshot topic, and Write on --to-input.`,
	required: []string{"group", "input", "snapshots", "prefix"},
	optional: []string{"partitioner", "from", "settled", "drain", "to-input", "dry-run", "key-format", "transaction-timeout"},
	usages: map[string]string{
		"dry-run":  "show what would be moved, and change nothing",
		"to-input": "copy a backlog that cannot be drained to this empty topic, instead of moving state",
	},
	run: runRepartition,
}

type repartitionSettings struct {
	from    int // 0 means the snapshot topic's partition count
	settled bool
	drain   bool
}

// snapshotsPerTransaction trades throughput against memory. Tests lower it to interrupt a move midway.
var snapshotsPerTransaction = 1000

func (r *repartitionRun) config() repartition.Config {
	return repartition.Config{
		Group: r.group, Input: r.input, Snapshots: r.snapshots, Prefix: r.prefix,
		Partitioner: r.partitioner, From: r.from, Recorded: r.recorded, SkipProducerChecks: r.repartition.settled,
		TransactionTimeout: r.transactionTimeout, SnapshotsPerTransaction: snapshotsPerTransaction,
		FormatKey: r.keyFormat.format, Inspect: r.inspect,
	}
}

type repartitionRow struct {
	Partition    int32 `json:"partition"`
	ResumeOffset int64 `json:"offset"`
	KeysOut      int   `json:"leave"`
	KeysIn       int   `json:"come"`
	EntriesIn    int   `json:"entries,omitempty"`
	BytesIn      int64 `json:"bytes"`
}

type repartitionTotal struct {
	Total   bool  `json:"total"`
	DryRun  bool  `json:"dry_run"`
	From    int   `json:"from"`
	To      int   `json:"to"`
	Keys    int   `json:"keys"`
	Entries int   `json:"entries,omitempty"`
	Bytes   int64 `json:"bytes"`
}

// repartitionRun is one run of the subcommand, which makes a move for each pending expansion of the input.
type repartitionRun struct {
	*session

	newInput string // the value of --to-input, or ""

	from     int   // the value of --from, which applies only to the first move; 0 afterwards
	recorded int32 // the partition count in the definition of the job that the service is a step of, or 0
	movedTo  int   // the partition count that the last move of this run has reached, or 0
}

func runRepartition(ctx context.Context, s *session) error {
	if s.partition >= 0 {
		return &cli.UsageError{Err: fmt.Errorf("--partition %d is not allowed: repartition works on all partitions together", s.partition)}
	}
	if s.partitioner == partitioner.Original {
		return &cli.UsageError{Err: fmt.Errorf("--partitioner %s: only redrive accepts it; use murmur2, crc32 or fnv1a", partitioner.Original)}
	}

	r := &repartitionRun{session: s, from: s.repartition.from}
	if newInputs := s.copyState.inputs; newInputs != nil {
		if len(newInputs) != 1 || s.dryRun || s.repartition.drain {
			return &cli.UsageError{Err: fmt.Errorf("--to-input %q: pass one topic, and neither --dry-run nor --drain", newInputs)}
		}
		r.newInput = newInputs[0]
	}
	return r.moveNext(ctx)
}

// moveNext moves the state for the earliest pending expansion of the input, and calls itself for the next expansion.
func (r *repartitionRun) moveNext(ctx context.Context) error {
	if r.snapshots == r.group+".state" { // the service may be a job's step
		var err error
		if r.recorded, err = r.recordedPartitions(ctx); err != nil {
			return err
		}
	}

	all, _, err := r.members(ctx)
	members := len(all)
	switch {
	case err != nil:
		return err
	case r.dryRun:
		return r.preview(ctx, members)
	case members > 0:
		r.note("group %s has %d members: stop the service first (a killed instance remains a member until its session timeout), or preview the move with --dry-run; %s", r.group, members, r.progress())
		return errProblemFound
	}
	mover, err := repartition.NewMover(ctx, r.client, r.conn.ClientOptions(r.timeout), r.config())
	if err != nil {
		return err
	}
	defer mover.Close()
	plan, err := mover.Plan(ctx)
	if err != nil {
		return err
	}

	blocked, err := plan.BlockedMove(ctx)
	if err != nil {
		return err
	}
	drains := r.repartition.drain && blocked != nil && (blocked.CanDrain() || blocked.DrainsMismatch)
	switch {
	case r.newInput != "" && plan.CanCopyBacklog():
		return r.copyBacklog(ctx, mover, plan)
	case r.newInput != "" && blocked == nil:
		r.note("there is no backlog to copy: run this without --to-input; %s", r.progress())
		return errProblemFound
	case drains && blocked.IsForecast: // the service needs the state of this move to process that backlog
	case drains:
		return r.drain(ctx, mover, plan)
	case blocked != nil:
		return r.reportBlockedMove(blocked, members)
	case r.repartition.drain:
		r.note("there is no backlog to drain: run this without --drain; %s", r.progress())
		return errProblemFound
	}

	r.printMovePlan(plan)
	if plan.Done() {
		r.note("all state is in the correct partitions; there is nothing to do")
		return nil
	}
	if err := mover.Move(ctx); err != nil {
		return fmt.Errorf("repartition incomplete: %w; the service cannot start until it completes. Run the command again %s", err, beforeLocksExpire)
	}
	if plan.To < plan.InputPartitions() {
		r.note("state was moved to %d partitions; continuing with the next expansion", plan.To)
		mover.Close()
		r.from, r.movedTo = 0, plan.To
		return r.moveNext(ctx)
	}
	r.note("all state is in the correct partitions; start the service")
	return nil
}

// preview implements --dry-run. It fences no producer, so it is safe while the service is
// running.
func (r *repartitionRun) preview(ctx context.Context, members int) error {
	plan, err := repartition.NewPlan(ctx, r.client, r.config())
	if err != nil {
		return err
	}

	blocked, err := plan.BlockedMove(ctx)
	switch {
	case err != nil:
		return err
	case blocked != nil:
		return r.reportBlockedMove(blocked, members)
	}
	r.printMovePlan(plan)
	result, flagsToDrop := "all checks passed", "--dry-run"
	if plan.To < plan.InputPartitions() {
		result = fmt.Sprintf("all checks passed for every move, of which the table shows the first, to %d partitions", plan.To)
	}
	if r.repartition.drain {
		flagsToDrop += " and --drain"
	}
	switch {
	case plan.Done():
		r.note("all state is in the correct partitions; there is nothing to do")
	case members > 0:
		r.note("%s; stop the service (group %s has %d members), and run this without %s", result, r.group, members, flagsToDrop)
	default:
		r.note("%s; run this without %s", result, flagsToDrop)
	}
	return nil
}

// beforeLocksExpire is the deadline for resuming a move. Repartition locks are committed offsets of an empty
// group, which the brokers eventually delete.
const beforeLocksExpire = "before the group offsets that block the service expire (offsets.retention.minutes, 7 days by default)"

// progress describes what this run has moved, for the end of a failure message.
func (r *repartitionRun) progress() string {
	if n := r.movedTo; n > 0 {
		return fmt.Sprintf("state was moved to %d partitions only; the service cannot start until the repartition is complete", n)
	}
	return "nothing was moved"
}

func (r *repartitionRun) printMovePlan(plan *repartition.Plan) {
	total := repartitionTotal{Total: true, DryRun: r.dryRun, From: plan.From, To: plan.To}
	r.out.header("PARTITION", "GOES ON AT", "KEYS THAT LEAVE", "KEYS THAT COME", "BYTES THAT COME")
	for _, p := range plan.Summary() {
		total.Keys += p.KeysIn
		total.Entries += p.EntriesIn
		total.Bytes += p.BytesIn
		r.out.row(repartitionRow(p), p.Partition, p.ResumeOffset, p.KeysOut, p.KeysIn, p.BytesIn)
	}
	r.out.line(total, "from %d partitions to %d, %d keys with %d bytes move", total.From, total.To, total.Keys, total.Bytes)
	if total.Entries > 0 {
		r.out.text("these bytes include %d entries of collections", total.Entries)
	}
}

func (r *repartitionRun) reportBlockedMove(plan *repartition.Plan, members int) error {
	if plan.IsForecast {
		r.note("the later move from %d partitions to %d is blocked", plan.From, plan.To)
	}
	for _, problem := range plan.Problems {
		r.note("%s", problem)
	}
	switch {
	case plan.DrainsMismatch:
		r.note("first check that group %s belongs to the service that writes %s: a wrong name also causes a mismatch, "+
			"and a drain would then let the service start with state missing", r.group, r.snapshots)
		r.note("the service must resolve the mismatch on its old partitions: stop it, run this with --drain and without --dry-run, and follow the printed steps")
	case !plan.HasBacklog:
	case !plan.CanDrain():
		remedy := repartition.ReprocessAdvice(r.input)
		if plan.CanCopyBacklog() {
			remedy = fmt.Sprintf("To keep the state, continue with a new input: stop the service and the producers, create a topic with %d partitions, "+
				"run this with --to-input TOPIC and without --dry-run, and follow the printed steps", plan.NewInputPartitions())
		}
		cause := "the service's timers, ticks or windows would miss the events in the added partitions"
		if plan.DrainUnsafe {
			cause = fmt.Sprintf("%d is not a multiple of %d, so old partitions have records of keys whose state is in another partition", plan.To, plan.From)
		}
		r.note("the backlog cannot be drained: %s. %s", cause, remedy)
	case plan.DrainNeedsStoppedProducers() && !r.repartition.drain:
		r.note("the service must process this backlog first, but cannot process any record that a producer places by the new count: " +
			"stop all producers and the service, then run this with --drain and follow the printed steps")
	case members > 0 && plan.IsForecast:
		r.note("the service can process this backlog only after the first move: stop the service, run this with --drain and follow the printed steps")
	case members > 0:
		r.note("the service is running and will process this backlog: repeat with --dry-run until all checks pass, then stop the service")
	case r.repartition.drain: // only reached with --dry-run
		r.note("the service must process this backlog first, but cannot start yet: run this without --dry-run and follow the printed steps")
		r.printDrainSteps(plan)
	default:
		r.note("the service must process this backlog first, but cannot start yet: run this with --drain and follow the printed steps")
	}
	r.note("%s", r.progress())
	if plan.Locked {
		r.note("partitions are held by an unfinished repartition: resume it %s", beforeLocksExpire)
	}
	return errProblemFound
}

// drain implements --drain: it lets the service start on the old partitions only, to process their
// backlog.
func (r *repartitionRun) drain(ctx context.Context, mover *repartition.Mover, plan *repartition.Plan) error {
	if err := mover.PrepareDrain(ctx); err != nil {
		return fmt.Errorf("preparing the drain: %w; run the command again %s", err, beforeLocksExpire)
	}
	r.printDrainSteps(plan)
	return nil
}

type drainRow struct {
	DryRun     bool     `json:"dry_run"`
	Partitions int      `json:"partitions"` // the service can process partitions 0 to Partitions-1
	Steps      []string `json:"steps"`
}

func (r *repartitionRun) printDrainSteps(plan *repartition.Plan) {
	row := drainRow{DryRun: r.dryRun, Partitions: plan.From}
	if plan.DrainNeedsStoppedProducers() {
		row.Steps = append(row.Steps, "Stop all producers until the last step. Otherwise their records would reach partitions that do not have their keys' state. "+
			"If a producer has written since this command began, run the command again.")
	}
	if plan.DrainsMismatch {
		row.Steps = append(row.Steps, fmt.Sprintf("For the next start only, set your choice for each mismatch that fencectl verify reports. "+
			"For SnapshotsTruncated, follow its repair instead. Change the offsets only of partitions 0 to %d, because the other offsets hold the added partitions.", plan.From-1))
	}
	row.Steps = append(row.Steps,
		fmt.Sprintf("Start the service with persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse). It will not report ready, because partitions %d to %d are refused.", plan.From, plan.InputPartitions()-1),
		"Run this with --dry-run, and without --drain, until all checks pass.",
		"Stop the service, and run this without --dry-run and --drain.",
		"Start the service without that option.")
	when := "now"
	if row.DryRun {
		when = "after a run without --dry-run"
	}
	r.out.line(row, "The service can start with partitions 0 to %d %s. Follow these steps:%s", plan.From-1, when, numberedLines(row.Steps))
}

type backlogRow struct {
	Records int      `json:"records"`
	Steps   []string `json:"steps"`
}

// copyBacklog implements --to-input.
func (r *repartitionRun) copyBacklog(ctx context.Context, mover *repartition.Mover, plan *repartition.Plan) error {
	copied, err := mover.CopyBacklog(ctx, r.newInput, r.conn.ClientOptions(r.timeout))
	if err != nil {
		return err
	}

	newSnapshots := r.newInput + "-snapshots"
	service := func(input, snapshots string) string {
		return fmt.Sprintf("--group %s --prefix %s --input %s --snapshots %s", r.group, r.prefix, input, snapshots)
	}
	row := backlogRow{Records: copied}
	row.Steps = append(row.Steps, fmt.Sprintf("Revoke the producers' access to %s, so that none is forgotten. Then copy the state, with your connection options.\n"+
		"   fencectl copy-state %s --to-input %s --to-snapshots %s --resume-at start", r.input, service(r.input, r.snapshots), r.newInput, newSnapshots))
	if plan.NewInputPartitions() > plan.From {
		row.Steps = append(row.Steps, fmt.Sprintf("Move the state in the copy.\n   fencectl repartition %s --from %d --partitioner %s --settled",
			service(r.newInput, newSnapshots), plan.From, cmp.Or(r.partitioner, partitioner.Default)))
	}
	row.Steps = append(row.Steps,
		fmt.Sprintf("Start the service with the input %s and the snapshot topic %s.", r.newInput, newSnapshots),
		fmt.Sprintf("If nothing else reads %[2]s, let the producers write to %[1]s. "+
			"Otherwise keep them stopped, and return to %[2]s as fencectl help repartition describes.", r.newInput, r.input))

	r.out.line(row, "%d unprocessed records were copied to %s. Follow these steps:%s", copied, r.newInput, numberedLines(row.Steps))
	return nil
}

func numberedLines(steps []string) (text string) {
	for i, step := range steps {
		text += fmt.Sprintf("\n%d. %s", i+1, step)
	}
	return text
}
