package main

import (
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

Old partitions must have no unprocessed records for keys that move. A running service
clears this backlog, because it keeps processing its old partitions. A stopped service
cannot start before the move; --drain lets it start on the old partitions only, and
prints the steps to follow. --drain also lets the service resolve a mismatch.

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

ACLs: those of the service, and Alter on the snapshot topic.`,
	required: []string{"group", "input", "snapshots", "prefix"},
	optional: []string{"partitioner", "from", "settled", "drain", "dry-run", "key-format", "transaction-timeout"},
	usages: map[string]string{
		"dry-run": "show what would be moved, and change nothing",
	},
	run: runRepartition,
}

type repartitionSettings struct {
	from     int // 0 means the snapshot topic's partition count
	settled  bool
	drain    bool
	recorded int32 // see repartition.Config.Recorded
	movedTo  int   // partition count reached by an earlier move of this run, or 0
}

// snapshotsPerTransaction trades throughput against memory. Tests lower it to interrupt a move midway.
var snapshotsPerTransaction = 1000

func (s *session) repartitionConfig() repartition.Config {
	return repartition.Config{
		Group: s.group, Input: s.input, Snapshots: s.snapshots, Prefix: s.prefix,
		Partitioner: s.partitioner, From: s.repartition.from, Recorded: s.repartition.recorded, SkipProducerChecks: s.repartition.settled,
		TransactionTimeout: s.transactionTimeout, SnapshotsPerTransaction: snapshotsPerTransaction,
		FormatKey: s.keyFormat.format, Inspect: s.inspect,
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

// runRepartition moves the state for the earliest pending expansion of the input, and calls itself
// for the next one.
func runRepartition(ctx context.Context, s *session) error {
	if s.partition >= 0 {
		return &cli.UsageError{Err: fmt.Errorf("--partition %d is not allowed: repartition works on all partitions together", s.partition)}
	}
	if s.partitioner == partitioner.Original {
		return &cli.UsageError{Err: fmt.Errorf("--partitioner %s: only redrive accepts it; use murmur2, crc32 or fnv1a", partitioner.Original)}
	}
	if s.snapshots == s.group+".state" { // the service may be a job's step
		var err error
		if s.repartition.recorded, err = s.recordedPartitions(ctx); err != nil {
			return err
		}
	}

	all, _, err := s.members(ctx)
	members := len(all)
	switch {
	case err != nil:
		return err
	case s.dryRun:
		return s.previewRepartition(ctx, members)
	case members > 0:
		s.note("group %s has %d members: stop the service first (a killed instance remains a member until its session timeout), or preview the move with --dry-run; %s", s.group, members, s.repartitionProgress())
		return errProblemFound
	}
	mover, err := repartition.NewMover(ctx, s.client, s.conn.ClientOptions(s.timeout), s.repartitionConfig())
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
	drains := s.repartition.drain && blocked != nil && (blocked.CanDrain() || blocked.DrainsMismatch)
	switch {
	case drains && blocked.IsForecast: // the service needs the state of this move to process that backlog
	case drains:
		return s.drain(ctx, mover, plan)
	case blocked != nil:
		return s.reportBlockedMove(blocked, members)
	case s.repartition.drain:
		s.note("there is no backlog to drain: run this without --drain; %s", s.repartitionProgress())
		return errProblemFound
	}

	s.printMovePlan(plan)
	if plan.Done() {
		s.note("all state is in the correct partitions; there is nothing to do")
		return nil
	}
	if err := mover.Move(ctx); err != nil {
		return fmt.Errorf("repartition incomplete: %w; the service cannot start until it completes. Run the command again %s", err, beforeLocksExpire)
	}
	if plan.To < plan.InputPartitions() {
		s.note("state was moved to %d partitions; continuing with the next expansion", plan.To)
		mover.Close()
		s.repartition.from, s.repartition.movedTo = 0, plan.To
		return runRepartition(ctx, s)
	}
	s.note("all state is in the correct partitions; start the service")
	return nil
}

// previewRepartition implements --dry-run. It fences no producer, so it is safe while the service is
// running.
func (s *session) previewRepartition(ctx context.Context, members int) error {
	plan, err := repartition.NewPlan(ctx, s.client, s.repartitionConfig())
	if err != nil {
		return err
	}

	blocked, err := plan.BlockedMove(ctx)
	switch {
	case err != nil:
		return err
	case blocked != nil:
		return s.reportBlockedMove(blocked, members)
	}
	s.printMovePlan(plan)
	result, flagsToDrop := "all checks passed", "--dry-run"
	if plan.To < plan.InputPartitions() {
		result = fmt.Sprintf("all checks passed for every move, of which the table shows the first, to %d partitions", plan.To)
	}
	if s.repartition.drain {
		flagsToDrop += " and --drain"
	}
	switch {
	case plan.Done():
		s.note("all state is in the correct partitions; there is nothing to do")
	case members > 0:
		s.note("%s; stop the service (group %s has %d members), and run this without %s", result, s.group, members, flagsToDrop)
	default:
		s.note("%s; run this without %s", result, flagsToDrop)
	}
	return nil
}

// beforeLocksExpire is the deadline for resuming a move. Repartition locks are committed offsets of an empty
// group, which the brokers eventually delete.
const beforeLocksExpire = "before the group offsets that block the service expire (offsets.retention.minutes, 7 days by default)"

// repartitionProgress describes what this run has moved, for the end of a failure message.
func (s *session) repartitionProgress() string {
	if n := s.repartition.movedTo; n > 0 {
		return fmt.Sprintf("state was moved to %d partitions only; the service cannot start until the repartition is complete", n)
	}
	return "nothing was moved"
}

func (s *session) printMovePlan(plan *repartition.Plan) {
	total := repartitionTotal{Total: true, DryRun: s.dryRun, From: plan.From, To: plan.To}
	s.out.header("PARTITION", "GOES ON AT", "KEYS THAT LEAVE", "KEYS THAT COME", "BYTES THAT COME")
	for _, r := range plan.Summary() {
		total.Keys += r.KeysIn
		total.Entries += r.EntriesIn
		total.Bytes += r.BytesIn
		s.out.row(repartitionRow(r), r.Partition, r.ResumeOffset, r.KeysOut, r.KeysIn, r.BytesIn)
	}
	s.out.line(total, "from %d partitions to %d, %d keys with %d bytes move", total.From, total.To, total.Keys, total.Bytes)
	if total.Entries > 0 {
		s.out.text("these bytes include %d entries of collections", total.Entries)
	}
}

func (s *session) reportBlockedMove(plan *repartition.Plan, members int) error {
	if plan.IsForecast {
		s.note("the later move from %d partitions to %d is blocked", plan.From, plan.To)
	}
	for _, problem := range plan.Problems {
		s.note("%s", problem)
	}
	switch {
	case plan.DrainsMismatch:
		s.note("first check that group %s belongs to the service that writes %s: a wrong name also causes a mismatch, "+
			"and a drain would then let the service start with state missing", s.group, s.snapshots)
		s.note("the service must resolve the mismatch on its old partitions: stop it, run this with --drain and without --dry-run, and follow the printed steps")
	case !plan.HasBacklog:
	case plan.DrainUnsafe:
		s.note("the backlog cannot be drained: %d is not a multiple of %d, so old partitions have records of keys whose state is in another partition. %s", plan.To, plan.From, repartition.FallbackAdvice(s.input))
	case members > 0 && plan.IsForecast:
		s.note("the service can process this backlog only after the first move: stop the service, run this with --drain and follow the printed steps")
	case members > 0:
		s.note("the service is running and will process this backlog: repeat with --dry-run until all checks pass, then stop the service")
	case s.repartition.drain: // only reached with --dry-run
		s.note("the service must process this backlog first, but cannot start yet: run this without --dry-run and follow the printed steps")
		s.printDrainSteps(plan)
	default:
		s.note("the service must process this backlog first, but cannot start yet: run this with --drain and follow the printed steps")
	}
	s.note("%s", s.repartitionProgress())
	if plan.Locked {
		s.note("partitions are held by an unfinished repartition: resume it %s", beforeLocksExpire)
	}
	return errProblemFound
}

// drain implements --drain: it lets the service start on the old partitions only, to process their
// backlog.
func (s *session) drain(ctx context.Context, mover *repartition.Mover, plan *repartition.Plan) error {
	if err := mover.PrepareDrain(ctx); err != nil {
		return fmt.Errorf("preparing the drain: %w; run the command again %s", err, beforeLocksExpire)
	}
	s.printDrainSteps(plan)
	return nil
}

type drainRow struct {
	DryRun     bool     `json:"dry_run"`
	Partitions int      `json:"partitions"` // the service can process partitions 0 to Partitions-1
	Steps      []string `json:"steps"`
}

func (s *session) printDrainSteps(plan *repartition.Plan) {
	row := drainRow{DryRun: s.dryRun, Partitions: plan.From}
	if plan.InputPartitions()%plan.From != 0 {
		row.Steps = append(row.Steps, "Stop all producers until the last step. Otherwise their records would reach old partitions that do not have their keys' state.")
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
	text := fmt.Sprintf("The service can start with partitions 0 to %d %s. Follow these steps:", plan.From-1, when)
	for i, step := range row.Steps {
		text += fmt.Sprintf("\n%d. %s", i+1, step)
	}
	s.out.line(row, "%s", text)
}
