package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/timereset"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

var resetTimeCommand = command{
	name:    "reset-time",
	summary: "reset the event time of a stopped job if it is in the future",
	description: `Resets every event time in a job that is more than a minute ahead of this machine's
clock. The next event in the affected source partition then sets the time. Stop all
members first. The state and the sources' offsets are kept, and each event is still
counted once. If the command is interrupted, run it again.

Effects of a reset:
  - A window that was closed by the wrong time can emit a second result, containing the
    events that arrive after the reset.
  - Events that are waiting in a Fold or AsOf keep their order. An event from the future
    is given the last valid time of its input.
  - In a window or join, an event from the future stays in the state until its time.
  - In an AsOf, a row from the future is superseded by the rows that arrived after it.
    If these rows were reported as late, replay them with fencectl redrive.
  - The rows of FromTable have no event time, so their timestamps never need a reset.

Replay the late records with fencectl redrive before you start the job again. A step that
reads its source directly, through ByRecordKey or CoPartitioned, gets the replayed
records after the source's unread events. If that step has windows, stop the producers
and let the job catch up before you stop the members. Start the producers again after the
replay.

An event from the future does not advance event time unless the member's clock is ahead
too, so usually there is nothing to reset. The event takes effect at its own time.

The command resets nothing if an affected partition has a mismatch, because a reset
could hide the mismatch. This check reads the partition's state, also with --dry-run.

Each affected partition's state, and the unprocessed records of its links, are written
again in one transaction. Choose --timeout and --transaction-timeout to suit their size.
The command needs the job's own ACLs.`,
	required:   []string{"job"},
	jobOptions: []string{"job"},
	optional:   []string{"dry-run", "transaction-timeout"},
	usages: map[string]string{
		"transaction-timeout": "time limit for one partition (default 1m)",
		"dry-run":             "show what would be reset, and change nothing; the job may be running",
	},
	run: runResetTime,
}

// resetRow is an input partition that was reset, with its committed time before that.
type resetRow struct {
	Step      string `json:"step"`
	Partition int32  `json:"partition"`
	inputTime
}

func runResetTime(ctx context.Context, s *session) error {
	job, err := s.describeJob(ctx)
	if err != nil {
		return err
	}
	if job.Bounded {
		s.note("job %s has run with Config.Bounded, so its time cannot be reset; run it under a new name", job.Job)
		return errProblemFound
	}
	for _, step := range job.Steps {
		members, _, err := s.forStep(step).members(ctx)
		if err != nil {
			return err
		}
		if len(members) > 0 && !s.dryRun {
			s.note("group %s has %d members, so nothing was changed; stop the job, and wait until their sessions have timed out", step.Group, len(members))
			return errProblemFound
		}
	}

	inspectStep := func(ctx context.Context, step definition.Step, primaryInput string, partition int32) (inspect.Result, error) {
		ofStep := s.forStep(step)
		ofStep.input = primaryInput
		return ofStep.inspect(ctx, partition)
	}
	reset := make(map[string]bool) // by step
	r := timereset.Resetter{Client: s.client, Options: s.conn.ClientOptions(s.timeout), TransactionTimeout: s.transactionTimeout,
		Limit: time.Now().Add(wording.ResetTolerance), DryRun: s.dryRun, Inspect: inspectStep,
		OnReset: func(step, topic string, partition int32, was int64) {
			reset[step] = true
			row := resetRow{step, partition, newInputTime(topic, was)}
			s.out.row(row, step, topic, partition, row.text())
		}}

	// The remedy for a refusal is to start the job, which must not run with only some of its steps reset.
	if !s.dryRun {
		for _, step := range job.Steps {
			if err := r.Check(ctx, step); err != nil {
				return fmt.Errorf("%w; nothing was changed", err)
			}
		}
	}

	s.out.header("STEP", "INPUT", "PARTITION", "TIME BEFORE")
	for _, step := range job.Steps {
		if err := r.ResetStep(ctx, step); err != nil {
			if s.dryRun {
				return fmt.Errorf("%w; nothing was changed", err)
			}
			return fmt.Errorf("reset incomplete: %w; run the command again to resume", err)
		}
		emitsAtOnce := strings.HasPrefix(step.Kind, "updating-")
		if reset[step.Name] && timereset.KeepsFutureEvents(step) && !emitsAtOnce {
			s.note("in step %s, an event from the future keeps its time, so its result comes only then", step.Name)
		}
	}
	switch {
	case len(reset) == 0:
		s.note("no time is in the future; there is nothing to do")
		s.note("an event from the future that has moved no time still takes effect at its own time")
	case s.dryRun:
		s.note("nothing was changed; stop the job, and run this without --dry-run")
	default:
		s.note("the time is reset; replay any late records with fencectl redrive --topic %s, and then start the job", job.LateTopic)
	}
	return nil
}
