package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
)

var ownersCommand = command{
	name:    "owners",
	summary: "show which group member owns each partition, and since when",
	description: `Shows, for each input partition, the assigned member's client ID, host and
group.instance.id. SINCE and GENERATION come from the last offset commit: the time of
the committer's takeover, by its own clock, and its group generation. They describe
the previous owner until a newly assigned member completes its takeover.

If the group has standbys, STANDBYS lists the members that keep a copy of each
partition. "incoming" marks a member that will own the partition once its copy is warm.
A standby's lag is shown in offsets as of the last rebalance, or as "?" if the member
was not following the partition at that time. For the current lag, see the member's
health or metrics. Standbys are not visible under KIP-848, or while any member lacks the
Standbys option.

For a job, it shows each partition of each step.

The exit status is 1 if a partition has no member. It is 3 while a group that uses the
classic protocol is rebalancing, because its coordinator then reports no assignments.`,
	required:   []string{"group", "input"},
	jobOptions: []string{"job"},
	run:        runOwners,
}

type ownerRow struct {
	Step       string     `json:"step,omitempty"` // set for a job
	Partition  int32      `json:"partition"`
	Client     string     `json:"client,omitempty"`
	Host       string     `json:"host,omitempty"`
	Instance   string     `json:"instance,omitempty"`
	Member     string     `json:"member,omitempty"`
	Since      *time.Time `json:"since,omitempty"`
	Generation int32      `json:"generation,omitempty"`
	Committed  int64      `json:"committed"`

	Standbys []standbyRow `json:"standbys,omitempty"`
}

type owners struct {
	rows        []ownerRow
	unassigned  int
	rebalancing string // a group whose assignments are not known, or empty
}

func runOwners(ctx context.Context, s *session) error {
	found, err := readOwners(ctx, s)
	if err != nil {
		return err
	}
	printOwners(s, found.rows)

	if found.rebalancing != "" {
		return fmt.Errorf("group %s is rebalancing, so its coordinator does not report assignments; try again", found.rebalancing)
	}
	if found.unassigned > 0 {
		s.note("%d of %d partitions have no member and are not being processed", found.unassigned, len(found.rows))
		return errProblemFound
	}
	return nil
}

func readOwners(ctx context.Context, s *session) (*owners, error) {
	found := new(owners)
	if !s.selectsJob() {
		return found, addOwners(ctx, s, found, "")
	}

	job, err := s.describeJob(ctx)
	if err != nil {
		return nil, err
	}
	for _, step := range job.Steps {
		if err := addOwners(ctx, s.forStep(step), found, step.Name); err != nil {
			return nil, fmt.Errorf("step %s: %w", step.Name, err)
		}
	}
	return found, nil
}

func addOwners(ctx context.Context, s *session, found *owners, step string) error {
	_, partitions, err := s.selectPartitions(ctx, s.input)
	if err != nil {
		return err
	}
	members, rebalancing, err := s.members(ctx)
	if err != nil {
		return err
	}
	committed, err := s.client.Admin.FetchOffsetsForTopics(ctx, s.group, s.input)
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return fmt.Errorf("fetching offsets of group %s: %w", s.group, err)
	}

	ownerByPartition := make(map[int32]ownerRow)
	standbys := make(map[int32][]standbyRow)
	for _, m := range members {
		for _, id := range m.partitions {
			ownerByPartition[id] = m.ownerRow
		}
		for id, row := range m.standbys {
			standbys[id] = append(standbys[id], row)
		}
	}

	for _, id := range partitions {
		row, assigned := ownerByPartition[id]
		if !assigned {
			found.unassigned++
		}
		if !assigned && rebalancing {
			found.rebalancing = s.group
		}

		row.Step = step
		row.Partition = id
		row.Standbys = standbys[id]
		row.Committed = -1
		if commit, ok := committed.Lookup(s.input, id); ok && commit.Err == nil {
			m, _ := format.ParseMetadata(commit.Metadata)
			row.Committed = commit.At
			row.Generation = m.Generation
			if m.Since > 0 {
				row.Since = new(time.Unix(m.Since, 0).UTC())
			}
		}
		found.rows = append(found.rows, row)
	}
	return nil
}

func printOwners(s *session, rows []ownerRow) {
	hasStandbys := slices.ContainsFunc(rows, func(row ownerRow) bool { return len(row.Standbys) > 0 })
	shown := func(cells ...any) []any {
		if !s.selectsJob() {
			cells = cells[1:]
		}
		if !hasStandbys {
			cells = cells[:len(cells)-1]
		}
		return cells
	}

	var reported time.Time
	s.out.header(shown("STEP", "PARTITION", "CLIENT", "HOST", "INSTANCE", "SINCE", "GENERATION", "COMMITTED", "STANDBYS")...)
	for _, row := range rows {
		since := cmp.Or(row.Since, new(time.Time))
		s.out.row(row, shown(row.Step, row.Partition, cmp.Or(row.Client, "-"), cmp.Or(row.Host, "-"), cmp.Or(row.Instance, "-"),
			cli.FormatTime(*since), row.Generation, formatNumber(row.Committed), formatStandbys(row.Standbys))...)
		for _, follower := range row.Standbys {
			reported = wait.Later(reported, follower.Reported)
		}
	}
	if hasStandbys {
		s.note("the lag of standbys is as of the last rebalance (%s); the members' health and metrics show the current lag", cli.FormatTime(reported))
	}
}
