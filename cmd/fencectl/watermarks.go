package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/timereset"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
)

var watermarksCommand = command{
	name:    "watermarks",
	summary: "show each partition's watermark and the input that holds it back",
	description: `Shows the committed event time of each input, per partition. For a flow with
WatermarkClock, WATERMARK is the lowest of these times, and SLOWEST is the input that
has it. "-" means that an input has no time yet, and "ended" means that a bounded run
has finished the input. Pass the primary input to --input; the other inputs are found in
the offset commits.

If the slowest input is a link or a rekeyed topic, SOURCE is the upstream partition that
holds it back. Finding this partition requires the Read permission, because the command
reads the input's latest watermark records. To trace the delay further, run the command
for the upstream step.

For a job, the command shows each partition of each step. SOURCE is the source partition
that determines the step's time, however far upstream it is. For a step that reads a
source, WAIT is how long it waits for out-of-order events, and CLOSED is the time before
which it expects no more events. The watermarks of downstream steps already include this
wait. Tables have no event time, so tables and steps that read only tables are omitted.

Some delays in a job are normal:
  - If no result is waiting for it, event time reaches downstream steps with a delay of
    up to 15s per link, and 30s for an idle source.
  - With 32 or more partitions, a Total or Lookup that does not need event time can be
    5m behind.
  - A fold can show the default WAIT of 5s only because its links to downstream steps
    wait. The fold itself still processes events and writes its outputs immediately.

In a flow, the committed time of an idle input can be minutes old while no timer is due.
The members' health and metrics are more recent, and say whether timers are waiting.`,
	required:   []string{"group", "input"},
	jobOptions: []string{"job"},
	run:        runWatermarks,
}

type watermarkRow struct {
	Step      string           `json:"step,omitempty"` // set for a job
	Partition int32            `json:"partition"`
	Watermark time.Time        `json:"watermark,omitzero"`
	Ended     bool             `json:"ended,omitempty"`
	Slowest   string           `json:"slowest,omitempty"`
	Source    *sourcePartition `json:"source,omitempty"`
	Inputs    []inputTime      `json:"inputs"`

	// These are set for a job.
	WaitMillis int64     `json:"wait_ms,omitempty"`
	Closed     time.Time `json:"closed,omitzero"`
}

type sourcePartition struct {
	Source    string `json:"source"`
	Partition int    `json:"partition"`
}

// inputTime is the committed time of an input partition.
type inputTime struct {
	Topic string    `json:"topic"`
	Time  time.Time `json:"time,omitzero"`
	Ended bool      `json:"ended,omitempty"`

	millis     int64
	committed  int64        // -1 if there is no commit
	grace      format.Grace // of the partition
	quietSince int64        // see format.Metadata.QuietSince
	watermark  int64        // of the whole partition
}

// closedTime returns the time before which the input's reader waits for no more events.
func (in inputTime) closedTime() int64 { return in.grace.ClosedTime(in.millis) }

func (in inputTime) text() string {
	if in.Ended {
		return "ended"
	}
	return cli.FormatTime(in.Time)
}

func runWatermarks(ctx context.Context, s *session) error {
	if s.selectsJob() {
		return runJobWatermarks(ctx, s)
	}
	_, partitions, err := s.selectPartitions(ctx, s.input)
	if err != nil {
		return err
	}
	committed, err := s.client.Offsets(ctx, s.group)
	if err != nil {
		return err
	}
	if len(committed[s.input]) == 0 {
		s.note("group %s does not exist or has no committed offsets for topic %s", s.group, s.input)
	}

	topics := []string{s.input}
	for _, id := range partitions {
		m, _ := format.ParseMetadata(committed[s.input][id].Metadata)
		if m.Primary != "" {
			return &cli.UsageError{Err: fmt.Errorf("--input %s: it is a secondary input; pass the primary input, %s", s.input, m.Primary)}
		}
		topics = append(topics, m.Secondary...)
	}
	slices.Sort(topics[1:])
	topics = slices.Compact(topics)

	header := []any{"PARTITION", "WATERMARK", "SLOWEST", "SOURCE"}
	for _, topic := range topics {
		header = append(header, topic)
	}
	s.out.header(header...)

	var readErrs []error
	for _, id := range partitions {
		row := watermarkRow{Partition: id, Inputs: inputTimes(committed, topics, id)}
		slowest := slices.MinFunc(row.Inputs, func(a, b inputTime) int { return cmp.Compare(a.millis, b.millis) })
		row.Watermark = slowest.Time
		row.Ended = slowest.Ended

		source := "-"
		if !row.Ended {
			row.Slowest = slowest.Topic
			row.Source, err = slowestSource(ctx, s, slowest, id)
			if err != nil {
				readErrs = append(readErrs, err)
				source = "?"
			} else if row.Source != nil {
				source = fmt.Sprintf("partition %d of %s", row.Source.Partition, strings.Trim(fmt.Sprintf("%q", row.Source.Source), `"`))
			}
		}

		cells := []any{id, slowest.text(), cmp.Or(row.Slowest, "-"), source}
		for _, in := range row.Inputs {
			cells = append(cells, in.text())
		}
		s.out.row(row, cells...)
	}
	return errors.Join(readErrs...)
}

func inputTimes(committed kadm.OffsetResponses, topics []string, partition int32) (all []inputTime) {
	for _, topic := range topics {
		offset, found := committed.Lookup(topic, partition)
		m, _ := format.ParseMetadata(offset.Metadata)
		in := newInputTime(topic, m.StreamTime)
		in.quietSince = m.QuietSince
		if found {
			in.committed = offset.At
		}

		if m.Primary != "" { // only that input's commit describes the partition
			m, _ = format.ParseMetadata(committed[m.Primary][partition].Metadata)
		}
		in.watermark = m.Watermark
		if m.Grace != nil {
			in.grace = *m.Grace
		}
		all = append(all, in)
	}
	return all
}

func newInputTime(topic string, millis int64) inputTime {
	in := inputTime{Topic: topic, Ended: millis >= format.EndOfTime, millis: millis, committed: -1}
	if millis > timereset.NoTime && !in.Ended {
		in.Time = time.UnixMilli(millis).UTC()
	}
	return in
}

// The search for a source partition reads at most maxSourceSearch offsets. It ends after plainInputRecords records if
// none of them belongs to a link.
const (
	maxSourceSearch   = 1_000_000
	plainInputRecords = 100
)

// slowestSource searches the records before an input's committed offset for the source partition that holds its time
// back. It returns nil if they have no watermark records.
func slowestSource(ctx context.Context, s *session, in inputTime, partition int32) (found *sourcePartition, err error) {
	if in.committed <= 0 {
		return nil, nil
	}
	announced, hasLinkRecords, read := make(announcements), false, 0
	err = cursor.ReadBack(ctx, s.client.Kafka, in.Topic, partition, in.committed-maxSourceSearch, in.committed, func(r *kgo.Record) (more bool) {
		if w, err := format.WatermarkOf(r); err == nil {
			if announced.add(w) <= in.millis {
				found = &sourcePartition{w.Source, w.Partition}
			}
		}
		hasLinkRecords, read = hasLinkRecords || len(announced) > 0 || format.RekeyedHeader(r) != nil, read+1
		return found == nil && (hasLinkRecords || read < plainInputRecords)
	})
	if err != nil {
		return nil, cluster.ReadError(in.Topic, partition, err)
	}
	return cmp.Or(found, announced.slowest()), nil
}

// announcements has the highest time that each partition of each source has announced, or -1.
type announcements map[string][]int64

// add records w, and returns the highest time of its source partition.
func (a announcements) add(w format.Watermark) int64 {
	for len(a[w.Source]) < w.Partitions {
		a[w.Source] = append(a[w.Source], -1)
	}
	a[w.Source][w.Partition] = max(a[w.Source][w.Partition], w.Time)
	return a[w.Source][w.Partition]
}

// slowest returns a source partition that has announced nothing, or else the lowest time. It returns nil if a is empty.
func (a announcements) slowest() (slowest *sourcePartition) {
	var lowest int64
	for _, source := range slices.Sorted(maps.Keys(a)) {
		if at := slices.Min(a[source]); slowest == nil || at < lowest {
			slowest, lowest = &sourcePartition{source, slices.Index(a[source], at)}, at
		}
	}
	return slowest
}
