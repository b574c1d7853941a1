package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/copystate"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/fence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

var copyStateCommand = command{
	name:    "copy-state",
	summary: "copy the state of a loop or flow for another input or cluster",
	description: `Snapshots contain offsets of their input, so they do not work with another topic, or
with a mirror of that topic. This command copies the committed snapshots to a new
snapshot topic without those offsets, and sets the group's offsets. Timers, collections
and event time are kept. Afterward, start the service with the new topics.

The --to options say what changes, and the other options describe the service as it was.
After a failover, connect to the mirror and pass only --to-snapshots and --resume-at.
If the mirror has renamed the inputs, pass their original names as --input, and their
new names as --to-input.
Each new input needs the partition count and the partitioner of the old input.

--resume-at is the first event that the state does not contain:
  start       the new input has only new events
  end         the service has processed all events, and the new input is their mirror
  translated  the offsets that the group has for the new input, such as those that a
              mirror has synced. They usually lag, so some events count twice
  cautious    like translated, but earlier in each partition whose snapshots may lack
              events before that offset. Use this after an unplanned failover
  preserved   the offsets in the snapshots, if the mirror preserves offsets
  a time      the first event with that timestamp or a later one, in every partition
The command refuses start and end if the old input has unprocessed events.
An input that is still the same topic, with the same topic ID, keeps its offset. Under
InOrder, an event of a new input can overtake a waiting event with the same time.

The table shows when each partition's newest snapshot was written, and the timestamp of
the event at which the service resumes. Warnings name the partitions in which events
could be skipped or count twice. They do not change the exit status. Start with
--dry-run, which changes nothing and works while the service is running. The copy
requires an empty group.

The old snapshot topic is never changed. Pass a --timeout that suits the size of the
state. If the command is killed or times out, run it again to resume. The service cannot
start until the copy is complete. The keys of one partition are kept in memory.

The command refuses a job's step, a flow that writes or reads Links or a rekeyed topic,
and a bounded run. It recognizes a flow that only writes Links by the group's commits,
so it misses that flow if the commits are lost or lack the field "links".

ACLs: those of the service in both clusters, and Create on the new snapshot topic.`,
	required:      []string{"group", "input", "snapshots", "prefix", "to-snapshots"},
	optional:      []string{"to-input", "to-brokers", "to-command-config", "resume-at", "reset-time", "dry-run", "transaction-timeout"},
	severalInputs: true,
	usages: map[string]string{
		"input":   "all inputs of the service, separated by commas, with the primary input first",
		"dry-run": "show what would be copied, and change nothing",
	},
	run: runCopyState,
}

type copyStateSettings struct {
	conn       connection.Config // of the new cluster; zero if the cluster stays the same
	inputs     []string
	snapshots  string
	resumeAt   string
	resetsTime bool
}

func setResumeAt(s *settings, value string) error {
	at, err := time.Parse(time.RFC3339, value)
	isTime := err == nil && at.Unix() >= 0 // to the brokers, a negative timestamp means the start or the end
	names := []string{copystate.Start, copystate.End, copystate.Translated, copystate.Cautious, copystate.Preserved}
	if !isTime && !slices.Contains(names, value) {
		return errors.New("must be start, end, translated, cautious, preserved, or a time since 1970 such as 2027-01-04T09:00:00Z")
	}
	s.copyState.resumeAt = value
	return nil
}

type copyStateTotal struct {
	Total   bool `json:"total"`
	DryRun  bool `json:"dry_run"`
	Keys    int  `json:"keys"`
	Entries int  `json:"entries"`
}

func runCopyState(ctx context.Context, s *session) error {
	to := &s.copyState
	if to.inputs == nil {
		to.inputs = s.inputs()
	}
	switch {
	case s.partition >= 0:
		return &cli.UsageError{Err: fmt.Errorf("--partition %d is not allowed: copy-state works on all partitions together", s.partition)}
	case len(to.inputs) != len(s.inputs()):
		return &cli.UsageError{Err: fmt.Errorf("--to-input %q: pass one topic for each of %q, and repeat the name of an input that stays", to.inputs, s.inputs())}
	}

	target := s
	if len(to.conn.Brokers) > 0 || to.conn.CommandConfig != "" {
		var err error
		if target, err = connectToNewCluster(ctx, s); err != nil {
			return err
		}
		defer target.client.Kafka.Close()
	}

	err := copyStateTo(ctx, s, target)
	if refusal, isRefused := errors.AsType[copystate.Refusal](err); isRefused {
		s.note("%v", refusal)
		s.note("nothing was changed")
		return errProblemFound
	}
	if errors.Is(err, copystate.ErrFinished) {
		s.note("%v; start the service with the snapshot topic %s", err, to.snapshots)
		return nil
	}
	return err
}

// connectToNewCluster returns a session for the new cluster, which does not receive the credentials of the old cluster.
func connectToNewCluster(ctx context.Context, s *session) (*session, error) {
	target, settings := *s, *s.settings
	target.settings = &settings
	settings.conn = s.copyState.conn
	settings.conn.Extra = s.conn.Extra

	err := settings.conn.Resolve(map[string]bool{"brokers": len(settings.conn.Brokers) > 0})
	if err == nil && len(settings.conn.Brokers) == 0 {
		err = errors.New("pass --to-brokers, or set bootstrap.servers in the file")
	}
	if err != nil {
		return nil, &cli.UsageError{Err: fmt.Errorf("--to-command-config: %w", err)}
	}
	for _, warning := range settings.conn.Warnings {
		s.note("warning: %s", warning)
	}

	cl, err := settings.conn.Connect(ctx, s.timeout)
	if err != nil {
		return nil, err
	}
	target.client = cluster.NewClient(cl, s.note)
	return &target, nil
}

func copyStateTo(ctx context.Context, s, target *session) error {
	to := s.copyState
	for _, side := range slices.Compact([]*session{s, target}) {
		members, _, err := side.members(ctx)
		if err != nil {
			return err
		}
		if len(members) > 0 {
			s.note("group %s has %d members: stop the service before the copy (a killed instance remains a member until its session timeout)", s.group, len(members))
		}
		if len(members) > 0 && !s.dryRun {
			return errProblemFound
		}
	}

	var plan *copystate.Plan
	var writer *fence.Writer
	input, err := target.client.Topic(ctx, to.inputs[0])
	if errdefs.IsUnknownTopic(err) {
		return fmt.Errorf("%w; %s", err, copystate.RenamedInputAdvice)
	}
	if err == nil && !s.dryRun {
		service := fence.Service{Group: s.group, Prefix: s.prefix, Input: input, TransactionTimeout: s.transactionTimeout,
			Snapshots: func() wire.Topic { return plan.NewTopic() }}
		writer, err = fence.NewWriter(ctx, target.client, target.conn.ClientOptions(s.timeout), service)
	}
	if err != nil {
		return err
	}
	if writer != nil {
		defer writer.Close()
	}

	plan, err = copystate.NewPlan(ctx, copystate.Config{
		Group: s.group, ResumeAt: to.resumeAt, ResetsTime: to.resetsTime, SnapshotsPerTransaction: snapshotsPerTransaction,
		Old: copystate.Topics{Client: s.client, Inputs: s.inputs(), Snapshots: s.snapshots},
		New: copystate.Topics{Client: target.client, Inputs: to.inputs, Snapshots: to.snapshots},
	})
	if err != nil {
		return err
	}
	if err := printCopyPlan(s, plan); err != nil || s.dryRun {
		return err
	}

	if err := plan.Execute(ctx, writer); err != nil {
		return fmt.Errorf("the copy is incomplete: %w; run the command again before you start the service", err)
	}
	s.note("the copy is complete; start the service with the snapshot topic %s", to.snapshots)
	return nil
}

func printCopyPlan(s *session, plan *copystate.Plan) error {
	total := copyStateTotal{Total: true, DryRun: s.dryRun}
	s.out.header("PARTITION", "INPUT", "KEYS", "NEWEST SNAPSHOT", "RESUMES AT", "EVENT TIME")
	for _, r := range plan.Rows() {
		s.out.row(r, r.Partition, r.Input, r.Keys, cli.FormatTime(r.NewestSnapshot), r.Offset, cli.FormatTime(r.EventTime))
		if r.Input == s.copyState.inputs[0] { // the rows of the other inputs repeat the counts
			total.Keys += r.Keys
			total.Entries += r.Entries
		}
	}
	s.out.line(total, "%d keys and %d entries of collections to copy from %s to %s", total.Keys, total.Entries, s.snapshots, s.copyState.snapshots)
	err := s.out.flush() // the table must precede the warnings and the progress

	if plan.IsMirrored {
		s.note("the snapshots were not made from this cluster's topic %s, as on a mirror. Unless the service had processed all events and the mirror had "+
			"copied everything, nobody can know exactly which events the state contains: resuming too early counts events twice, and resuming too late "+
			"skips events. If the service was lagging, the state also lacks events that are older than the newest snapshot", s.input)
	}
	for _, warning := range plan.Warnings {
		s.note("warning: %s", warning)
	}
	switch {
	case s.dryRun && len(plan.Warnings) > 0:
		s.note("to make the copy despite these warnings, run this without --dry-run")
	case s.dryRun:
		s.note("all checks passed; to make the copy, run this without --dry-run")
	}
	return err
}
