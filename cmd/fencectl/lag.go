package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/linklag"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
)

var lagCommand = command{
	name:    "lag",
	summary: "show consumer lag and the offsets blocked by open transactions",
	description: `Shows, for each partition, the group's committed offset and the log start offset, last
stable offset (STABLE) and high watermark of the input and snapshot topics.

LAG is the input's high watermark minus the committed offset. The log start offset is
used instead if nothing is committed or retention has passed the committed offset.
LAG counts offsets, not records. It is 0 for a service that has caught up, even if the
log ends with transaction markers or aborted records.

OPEN is the high watermark minus the last stable offset. Tools that use read_committed
report that much less lag while a transaction is open. On the snapshot topic, OPEN is
the range that a recovery would have to wait for.

For a job, the command shows each input of each step. A link between steps can pack
several events into one record, so its LAG counts events, excluding any that the step
has already processed beyond its committed offset. The count is estimated from the first
records, which requires Read on the link and the state topic. It includes the records
that carry event time, and the events that are waiting in a member's memory for event
time to advance. A long backlog is extrapolated from those first records, and the command
then says so. If the traffic has changed, the result can be wrong by a large factor.

After a deploy, a step may reprocess its stored rows. This backfill is not included in
LAG. Instead, a line below the table shows its progress, and the job has not caught up
until the line disappears. The line appears once a member with the new version has taken
over one of the step's partitions. In JSON, each unfinished partition has a "backfill"
field in the row of one of its inputs, and "backfill_partitions" in the total counts
these partitions.

The command warns about source partitions that hold up results: partitions whose event
time is in the future, and partitions that have no lag but are more than a minute behind
the others.

In JSON, -1 means absent or unknown.`,
	required:   []string{"group", "input", "snapshots"},
	jobOptions: []string{"job"},
	run:        runLag,
}

// lagRow is the output of lag for one partition. Absent or unknown values are -1.
type lagRow struct {
	Step          string     `json:"step,omitempty"` // Step and Topic are set for a job
	Topic         string     `json:"topic,omitempty"`
	Partition     int32      `json:"partition"`
	Committed     int64      `json:"committed"`
	Lag           int64      `json:"lag"`
	Input         logOffsets `json:"input"`
	InputOpen     int64      `json:"input_open"`
	Snapshots     logOffsets `json:"snapshots"`
	SnapshotsOpen int64      `json:"snapshots_open"`
	Warning       string     `json:"warning,omitempty"` // why this partition of a job's source keeps results from coming

	Backfill          *backfillProgress `json:"backfill,omitempty"` // set for a job, in the row of a step's primary input
	committedBackfill *format.Backfill

	isExtrapolated bool // Lag assumes that a link's later records have as many events as its first
}

func (r lagRow) inputPartition() inputPartition { return inputPartition{r.Step, r.Topic, r.Partition} }

// lagTotal is the last row of the output: the sums of the known values.
type lagTotal struct {
	Total         bool  `json:"total"`
	Partitions    int   `json:"partitions"`
	Lag           int64 `json:"lag"`
	InputOpen     int64 `json:"input_open"`
	SnapshotsOpen int64 `json:"snapshots_open"`

	BackfillPartitions int `json:"backfill_partitions,omitempty"` // those whose backfill has not finished
}

// logOffsets has the offsets that delimit a partition's log. Unknown offsets are -1.
type logOffsets struct {
	Start            int64 `json:"log_start"`
	LastStableOffset int64 `json:"last_stable_offset"`
	HighWatermark    int64 `json:"high_watermark"`
}

// unstableOffsets returns the number of offsets that open transactions hide from read_committed consumers,
// or -1 if unknown.
func (b logOffsets) unstableOffsets() int64 {
	if b.HighWatermark < 0 || b.LastStableOffset < 0 {
		return -1
	}
	return b.HighWatermark - b.LastStableOffset
}

// lag returns the consumer lag for a committed offset, which is first clamped to the log, or -1 if
// the bounds are unknown.
func (b logOffsets) lag(committed int64) int64 {
	if b.HighWatermark < 0 || b.Start < 0 {
		return -1
	}
	return b.HighWatermark - min(max(committed, b.Start), b.HighWatermark)
}

func runLag(ctx context.Context, s *session) error {
	measure := measureLag
	if s.selectsJob() {
		measure = measureJobLag
	}
	rows, err := measure(ctx, s)
	if len(rows) > 0 {
		printLag(s, rows)
	}
	return err
}

// measureJobLag returns the rows of all steps, with their backfills and warnings.
func measureJobLag(ctx context.Context, s *session) (rows []lagRow, err error) {
	job, err := s.describeJob(ctx)
	if err != nil {
		return nil, err
	}

	rows, err = measureInputs(ctx, s, job.Steps)
	markBackfills(rows)

	times, timesErr := readJobTimes(ctx, s, job)
	now := time.Now()
	for i, row := range rows {
		rows[i].Warning = times.warning(job.Job, row, now)
	}

	if err := countLinkEvents(ctx, s, job, rows); err != nil {
		s.note("the lag of some links is in offsets, each of which may have many events: %v", err)
	}
	noteExtrapolatedLinks(s, rows)
	return rows, cmp.Or(err, timesErr)
}

// noteExtrapolatedLinks names each link whose lag is not a count. The note goes to stderr, because scripts parse LAG as a number.
func noteExtrapolatedLinks(s *session, rows []lagRow) {
	isNoted := make(map[string]bool)
	for _, row := range rows {
		if row.isExtrapolated && !isNoted[row.Topic] {
			isNoted[row.Topic] = true
			s.note("the lag of %s is extrapolated from its first records, and can be far too high or too low if the traffic has changed", row.Topic)
		}
	}
}

// countLinkEvents converts the lag in the rows of links to events. If that fails for a row, it stays in offsets.
func countLinkEvents(ctx context.Context, s *session, job definition.Description, rows []lagRow) (firstErr error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout/2) // an estimate must not make the command fail
	defer cancel()

	states := make(map[string]string) // by link, the state topic of its receiver
	for _, step := range job.Steps {
		for _, in := range step.Inputs {
			if isLink(in) {
				states[in.Topic] = step.StateTopic
			}
		}
	}

	for i := range rows {
		if row := &rows[i]; states[row.Topic] != "" && row.Lag > 0 {
			firstErr = cmp.Or(firstErr, countEvents(ctx, s, states[row.Topic], row))
		}
	}
	return firstErr
}

// countEvents converts the lag of a link's partition from offsets to unprocessed events.
func countEvents(ctx context.Context, s *session, stateTopic string, row *lagRow) error {
	stored, err := s.client.RecentLedger(ctx, stateTopic, row.Partition)
	if err != nil {
		return err
	}

	from := row.Input.HighWatermark - row.Lag
	estimate := linklag.New(stored[row.Topic], from, row.Input.HighWatermark)
	if err := s.client.ReadSample(ctx, row.Topic, row.Partition, from, row.Input.LastStableOffset, estimate.Add); err != nil {
		return err
	}
	row.Lag = estimate.Lag()
	row.isExtrapolated = estimate.IsExtrapolated()
	return nil
}

// measureInputs returns the lag of each input partition of the steps. It continues after an input has failed.
func measureInputs(ctx context.Context, s *session, steps []definition.Step) (rows []lagRow, err error) {
	for _, step := range steps {
		ofStep := s.forStep(step)
		for _, in := range step.Inputs {
			ofStep.input = in.Topic
			measured, inputErr := measureLag(ctx, ofStep)
			for _, row := range measured {
				row.Step, row.Topic = step.Name, in.Topic
				rows = append(rows, row)
			}
			if inputErr != nil {
				err = errors.Join(err, fmt.Errorf("step %s: %w", step.Name, inputErr))
			}
			if ctx.Err() != nil {
				return rows, cmp.Or(err, context.Cause(ctx))
			}
		}
	}
	return rows, err
}

// printLag prints the rows and their total, in which a partition of a step with several inputs counts once.
func printLag(s *session, rows []lagRow) {
	cells := func(step, topic string, others ...any) []any {
		if !s.selectsJob() {
			return others
		}
		return append([]any{step, topic}, others...)
	}
	s.out.header(cells("STEP", "INPUT", "PARTITION", "COMMITTED", "LAG", "INPUT START", "STABLE", "HIGH WATERMARK", "OPEN", "SNAPSHOTS START", "STABLE", "HIGH WATERMARK", "OPEN")...)
	type stepPartition struct {
		step string
		id   int32
	}
	total, counted := lagTotal{Total: true}, make(map[stepPartition]bool)
	for _, row := range rows {
		total.Lag += max(row.Lag, 0)
		total.InputOpen += max(row.InputOpen, 0)
		if p := (stepPartition{row.Step, row.Partition}); !counted[p] {
			counted[p] = true
			total.Partitions++
			total.SnapshotsOpen += max(row.SnapshotsOpen, 0)
		}
		s.out.row(row, cells(row.Step, row.Topic, row.Partition, formatNumber(row.Committed), formatNumber(row.Lag),
			formatNumber(row.Input.Start), formatNumber(row.Input.LastStableOffset), formatNumber(row.Input.HighWatermark), formatNumber(row.InputOpen),
			formatNumber(row.Snapshots.Start), formatNumber(row.Snapshots.LastStableOffset), formatNumber(row.Snapshots.HighWatermark), formatNumber(row.SnapshotsOpen))...)
	}

	backfills := sumBackfills(rows)
	for _, backfill := range backfills {
		total.BackfillPartitions += backfill.partitions
	}
	s.out.row(total, cells("all", "", "all", "", total.Lag, "", "", "", total.InputOpen, "", "", "", total.SnapshotsOpen)...)

	for _, backfill := range backfills {
		s.out.text("backfill: %s", backfill)
	}
	for _, row := range rows {
		if row.Warning != "" {
			s.out.text("warning: %s", row.Warning)
		}
	}
}

// measureLag returns a row for each selected partition of the input. If only some lookups fail, it returns the rows and
// an error.
func measureLag(ctx context.Context, s *session) (rows []lagRow, err error) {
	input, partitions, err := s.selectPartitions(ctx, s.input)
	if err != nil {
		return nil, err
	}
	snapshots, err := s.client.Topic(ctx, s.snapshots)
	if err != nil {
		return nil, err
	}
	hasUnusedPartitions := s.selectsJob() && len(snapshots.Partitions) > len(input.Partitions)
	if len(input.Partitions) != len(snapshots.Partitions) && !hasUnusedPartitions {
		s.note("topic %s has %d partitions but %s has %d; for details, run fencectl doctor", s.input, len(input.Partitions), s.snapshots, len(snapshots.Partitions))
	}
	committed, err := s.client.Admin.FetchOffsetsForTopics(ctx, s.group, s.input)
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) { // some brokers return no offsets instead of this error
		return nil, fmt.Errorf("fetching offsets of group %s: %w", s.group, err)
	}
	hasOffsets := false
	committed.Each(func(o kadm.OffsetResponse) { hasOffsets = hasOffsets || o.Err != nil || o.At >= 0 })
	if !hasOffsets {
		s.note("group %s does not exist or has no committed offsets for topic %s", s.group, s.input)
	}
	logs, err := listOffsets(ctx, s)
	if err != nil {
		return nil, err
	}
	var lookupErrs []error
	for _, id := range partitions {
		row := lagRow{Partition: id, Committed: -1, Lag: -1, Input: logs.lookup(s.input, id), Snapshots: logs.lookup(s.snapshots, id)}
		row.InputOpen, row.SnapshotsOpen = row.Input.unstableOffsets(), row.Snapshots.unstableOffsets()
		offset, known := committed.Lookup(s.input, id)
		if known && offset.Err != nil {
			lookupErrs = append(lookupErrs, fmt.Errorf("fetching the committed offset of partition %d of topic %s: %w", id, s.input, offset.Err))
		} else {
			if known {
				row.Committed = offset.At
				row.committedBackfill = committedBackfill(offset.Metadata)
			}
			row.Lag = row.Input.lag(row.Committed)
		}
		rows = append(rows, row)
	}
	return rows, errors.Join(append(lookupErrs, logs.errors(partitions)...)...)
}

type offsetListings struct {
	topics                []string
	starts, stables, ends kadm.ListedOffsets
}

func listOffsets(ctx context.Context, s *session) (l offsetListings, err error) {
	l.topics = []string{s.input, s.snapshots}
	if l.starts, err = s.client.Admin.ListStartOffsets(ctx, l.topics...); err != nil {
		return l, fmt.Errorf("listing log start offsets: %w", err)
	}
	// List the high watermarks last, so that no last stable offset exceeds them.
	if l.stables, err = s.client.Admin.ListCommittedOffsets(ctx, l.topics...); err != nil {
		return l, fmt.Errorf("listing last stable offsets: %w", err)
	}
	if l.ends, err = s.client.Admin.ListEndOffsets(ctx, l.topics...); err != nil {
		return l, fmt.Errorf("listing high watermarks: %w", err)
	}
	return l, nil
}

func (l offsetListings) lookup(topic string, partition int32) logOffsets {
	offset := func(listed kadm.ListedOffsets) int64 {
		o, ok := listed.Lookup(topic, partition)
		if !ok || o.Err != nil {
			return -1
		}
		return o.Offset
	}
	return logOffsets{offset(l.starts), offset(l.stables), offset(l.ends)}
}

// errors returns the first ListOffsets error of each given partition in each topic.
func (l offsetListings) errors(partitions []int32) (errs []error) {
	for _, topic := range l.topics {
		for _, id := range partitions {
			for _, listed := range []kadm.ListedOffsets{l.starts, l.stables, l.ends} {
				if o, ok := listed.Lookup(topic, id); ok && o.Err != nil {
					errs = append(errs, fmt.Errorf("listing offsets of partition %d of topic %s: %w", id, topic, o.Err))
					break
				}
			}
		}
	}
	return errs
}
