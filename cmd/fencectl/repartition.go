package main

import (
	"context"
	"fmt"
)

// After an input has grown, a key's events go to another partition than its state is in.
// A repartition moves the state there, and lets the group go on. What must hold of every
// event is that it is folded into its key's state once:
//
//	in the key's partition now      It is folded by whoever has that partition: the
//	                                state comes without its source offset, which counts
//	                                another partition's events, so that none is taken for
//	                                an old one. A new partition begins with its first event.
//	                                In an old one the group's offset stays, and a key that
//	                                had events below it has a state there, which is refused.
//	in the partition that the key   It must be folded already: below the group's offset, or
//	has left                        up to the state's source offset. The tombstone that is
//	                                left there has that, so that a replay leaves it out.
//	                                One that is not folded cannot be moved without its
//	                                state, nor its state without it: the plan is refused,
//	                                and the service has to fold it first.
//	in any other                    The partitioner is another one. Refused.
//
// If the input has grown more than once meanwhile, this is done for one growth after the other.
//
// The move takes several transactions, and a member that started between them would take
// moved keys for new ones. So first each partition is held (see repartition_move.go): by a
// commit at the same offset whose metadata no takeover accepts. Only then does the snapshot
// topic grow, which has kept members from starting until then. A crash leaves held partitions,
// and the next run goes on: a transaction has moved a key, or not.

var repartitionCommand = command{
	name:    "repartition",
	summary: "move state after partitions were added to the input topic",
	about: `Adding partitions to the input topic sends many keys to a different partition, while
their state stays in the old one. This command expands the snapshot topic to match the
input and moves the latest snapshot of each such key, with its headers and timers. Old
partitions resume at the committed offset and new ones at their first record. No record
is skipped or processed twice.

Start with --dry-run, which changes nothing and works while the service is running. The
move itself requires an empty group. If a check fails, the output gives the remedy,
nothing is moved, and the exit status is 1.

Old partitions must have no unprocessed records for keys that move. A running service
clears this backlog, because it keeps processing its old partitions. A stopped service
cannot start before the move; --drain lets it start on the old partitions only, and
prints the steps to follow.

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

Each moving key is kept in memory with about 300 bytes of overhead; values are streamed.
State must be keyed by record key: a custom flow.Spec.Key is not supported. Neither are
services with several inputs.

ACLs: those of the service, and Alter on the snapshot topic.`,
	needs: []string{"group", "input", "snapshots", "prefix"},
	takes: []string{"partitioner", "from", "settled", "drain", "dry-run", "key-format", "transaction-timeout"},
	usages: map[string]string{
		"dry-run": "show what would be moved, and change nothing",
	},
	run: repartition,
}

// repartitionSettings are the subcommand's own.
type repartitionSettings struct {
	partitioner string // empty: murmur2
	from        int    // 0: as many as the snapshot topic has
	settled     bool
	drain       bool
	reached     int // partitions that the run has moved the states to already, when it goes on with another growth
}

// repartitionRow is a partition as it is after the move.
type repartitionRow struct {
	Partition int32 `json:"partition"`
	Offset    int64 `json:"offset"` // where it goes on
	Leave     int   `json:"leave"`  // keys
	Come      int   `json:"come"`
	Bytes     int64 `json:"bytes"` // that come
}

// repartitionTotal ends the output.
type repartitionTotal struct {
	Total  bool  `json:"total"`
	DryRun bool  `json:"dry_run"`
	From   int   `json:"from"`
	To     int   `json:"to"`
	Keys   int   `json:"keys"`
	Bytes  int64 `json:"bytes"`
}

func repartition(ctx context.Context, s *session) error {
	if s.partition >= 0 {
		return &usageError{fmt.Errorf("--partition %d is not allowed: repartition works on all partitions together", s.partition)}
	}
	if s.repartition.partitioner == cameFrom {
		return &usageError{fmt.Errorf("--partitioner %s: only redrive accepts it; use murmur2, crc32 or fnv1a", cameFrom)}
	}
	all, _, err := s.members(ctx)
	members := len(all)
	switch {
	case err != nil:
		return err
	case s.redrive.dryRun:
		return s.dryRun(ctx, members)
	case members > 0:
		s.note("group %s has %d members: stop the service first (a killed instance remains a member until its session timeout), or preview the move with --dry-run; %s", s.group, members, s.moved())
		return errWrong
	}
	m, err := s.newMoving(ctx)
	if err != nil {
		return err
	}
	defer m.close()
	if m.v, err = s.survey(ctx); err != nil {
		return err
	}
	if s.repartition.drain {
		return m.drain(ctx)
	}
	if len(m.v.faults) > 0 {
		return s.refuse(m.v, members)
	}
	s.showPlan(m.v)
	if m.v.done() {
		s.note("all state is in the correct partitions; there is nothing to do")
		return nil
	}
	if err := m.move(ctx); err != nil {
		return fmt.Errorf("repartition incomplete: %w; the service cannot start until it completes. Run the command again %s", err, soon)
	}
	if m.v.to < len(m.v.logs) {
		s.note("state was moved to %d partitions; continuing with the next expansion", m.v.to)
		m.close()
		s.repartition.from, s.repartition.reached = 0, m.v.to
		return repartition(ctx, s)
	}
	s.note("all state is in the correct partitions; start the service")
	return nil
}

func (s *session) dryRun(ctx context.Context, members int) error {
	v, err := s.survey(ctx)
	switch {
	case err != nil:
		return err
	case len(v.faults) > 0:
		return s.refuse(v, members)
	}
	s.showPlan(v)
	way, without := "all checks passed", "--dry-run"
	if v.to < len(v.logs) {
		way = fmt.Sprintf("all checks passed for the first move, to %d partitions; the next move can only be checked afterwards", v.to)
	}
	if s.repartition.drain {
		without += " and --drain"
	}
	switch {
	case v.done():
		s.note("all state is in the correct partitions; there is nothing to do")
	case members > 0:
		s.note("%s; stop the service (group %s has %d members), and run this without %s", way, s.group, members, without)
	default:
		s.note("%s; run this without %s", way, without)
	}
	return nil
}

// soon warns of what holds partitions: offsets of a group without members.
const soon = "before the group offsets that block the service expire (offsets.retention.minutes, 7 days by default)"

// moved ends what a run says that cannot go on.
func (s *session) moved() string {
	if n := s.repartition.reached; n > 0 {
		return fmt.Sprintf("state was moved to %d partitions only; the service cannot start until the repartition is complete", n)
	}
	return "nothing was moved"
}

func (s *session) showPlan(v *survey) {
	rows := make([]repartitionRow, v.to)
	for id := range rows {
		rows[id].Partition, rows[id].Offset = int32(id), v.logs[id].resume()
	}
	total := repartitionTotal{Total: true, DryRun: s.redrive.dryRun, From: v.from, To: v.to}
	for key, state := range v.moves {
		home := &rows[v.home(key)]
		rows[state.partition].Leave++
		home.Come++
		home.Bytes += int64(state.size)
		total.Keys++
		total.Bytes += int64(state.size)
	}
	s.out.head("PARTITION", "GOES ON AT", "KEYS THAT LEAVE", "KEYS THAT COME", "BYTES THAT COME")
	for _, r := range rows {
		s.out.row(r, r.Partition, r.Offset, r.Leave, r.Come, r.Bytes)
	}
	s.out.line(total, "from %d partitions to %d, %d keys with %d bytes move", total.From, total.To, total.Keys, total.Bytes)
}

// refuse says what is in the way and what to do about it.
func (s *session) refuse(v *survey, members int) error {
	for _, fault := range v.faults {
		s.note("%s", fault)
	}
	switch {
	case !v.unfolded:
	case v.mixed:
		s.note("the backlog cannot be drained: %d is not a multiple of %d, so old partitions have records of keys whose state is in another partition. %s", v.to, v.from, s.otherwise())
	case members > 0:
		s.note("the service is running and will process this backlog: repeat with --dry-run until all checks pass, then stop the service")
	case s.repartition.drain: // and --dry-run
		s.note("the service must process this backlog first, but cannot start yet: run this without --dry-run and follow the printed steps")
		s.showDrain(v)
	default:
		s.note("the service must process this backlog first, but cannot start yet: run this with --drain and follow the printed steps")
	}
	s.note("%s", s.moved())
	if v.held {
		s.note("partitions are held by an unfinished repartition: resume it %s", soon)
	}
	return errWrong
}

// drain lets the service start with the old partitions alone.
func (m *moving) drain(ctx context.Context) error {
	v := m.v
	if !v.unfolded || v.mixed {
		if len(v.faults) > 0 {
			return m.refuse(v, 0)
		}
		m.note("there is no backlog to drain: run this without --drain; nothing was changed")
		return errWrong
	}
	if err := m.openOld(ctx); err != nil {
		return fmt.Errorf("preparing the drain: %w; run the command again %s", err, soon)
	}
	m.showDrain(v)
	return nil
}

// drainRow is what is to be done when the old partitions are open.
type drainRow struct {
	DryRun     bool     `json:"dry_run"`
	Partitions int      `json:"partitions"` // the service can start with those below
	Steps      []string `json:"steps"`
}

func (s *session) showDrain(v *survey) {
	row := drainRow{DryRun: s.redrive.dryRun, Partitions: v.from}
	if len(v.logs)%v.from != 0 {
		row.Steps = append(row.Steps, "Stop all producers until the last step. Otherwise their records would reach old partitions that do not have their keys' state.")
	}
	row.Steps = append(row.Steps,
		fmt.Sprintf("Start the service with persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse). It will not report ready, because partitions %d to %d are refused.", v.from, len(v.logs)-1),
		"Run this with --dry-run, and without --drain, until all checks pass.",
		"Stop the service, and run this without --dry-run and --drain.",
		"Start the service without that option.")
	when := "now"
	if row.DryRun {
		when = "after a run without --dry-run"
	}
	text := fmt.Sprintf("The service can start with partitions 0 to %d %s. Follow these steps:", v.from-1, when)
	for i, step := range row.Steps {
		text += fmt.Sprintf("\n%d. %s", i+1, step)
	}
	s.out.line(row, "%s", text)
}
