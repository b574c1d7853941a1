package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
)

// This file follows the committed times of a job's steps back to its sources.

// jobTimes has the steps of a job, senders first.
type jobTimes []stepTimes

type stepTimes struct {
	definition.Step
	rows    []watermarkRow                // by partition
	slowest sourceTime                    // the source partition that holds its lowest watermark back
	sources map[inputPartition]sourceTime // all source partitions that lead to it
}

// sourceTime is the time of a source's partition in the step that reads it.
type sourceTime struct {
	inputPartition
	inputTime
	idleTimeout *time.Duration // nil if the stored definition does not say
}

type inputPartition struct {
	step, topic string
	partition   int32
}

func (in inputTime) isFuture(now time.Time) bool {
	return in.Time.After(now.Add(wording.ResetTolerance))
}

func readJobTimes(ctx context.Context, s *session, job definition.Description) (times jobTimes, _ error) {
	for _, step := range job.Steps {
		step = withoutTables(step)
		if len(step.Inputs) == 0 {
			continue
		}

		committed, err := s.client.Offsets(ctx, step.Group)
		if err != nil {
			return nil, err
		}
		first, err := s.client.Topic(ctx, step.Inputs[0].Topic)
		if err != nil {
			return nil, err
		}
		var partitions [][]inputTime
		for id := range int32(len(first.Partitions)) {
			inputs := inputTimes(committed, s.forStep(step).inputs(), id)
			if isLink(step.Inputs[0]) {
				raiseToWatermark(inputs)
			}
			partitions = append(partitions, inputs)
		}
		times = append(times, times.traceToSources(step, partitions))
	}
	return times, nil
}

// withoutTables returns a step with only the inputs that have an event time.
func withoutTables(step definition.Step) definition.Step {
	step.Inputs = slices.DeleteFunc(slices.Clone(step.Inputs), func(in definition.Input) bool { return in.IsTable })
	return step
}

// raiseToWatermark corrects the times of a step's links. Each is the time at the link's committed offset, which is too
// low while events wait in the step's queue.
func raiseToWatermark(links []inputTime) {
	for i := range links {
		in := &links[i]
		raised := newInputTime(in.Topic, max(in.millis, in.watermark))
		in.millis = raised.millis
		in.Time = raised.Time
		in.Ended = raised.Ended
	}
}

// traceToSources finds the watermark of each partition of a step, and the source partition that holds it back. j must have the step's
// senders. partitions has the times of the step's inputs.
func (j jobTimes) traceToSources(step definition.Step, partitions [][]inputTime) stepTimes {
	t := stepTimes{Step: step, sources: make(map[inputPartition]sourceTime)}
	var lowest int64
	for id, inputs := range partitions {
		var slowest inputTime
		var source sourceTime
		for i, in := range inputs {
			upstream := sourceTime{inputPartition{step.Name, in.Topic, int32(id)}, in, step.IdleTimeout}
			if sender := slices.IndexFunc(j, func(s stepTimes) bool { return s.Name == step.Inputs[i].From }); sender >= 0 {
				upstream = j[sender].slowest
				maps.Copy(t.sources, j[sender].sources)
			} else {
				t.sources[upstream.inputPartition] = upstream
			}
			isSlower := cmp.Or(cmp.Compare(in.millis, slowest.millis), cmp.Compare(upstream.millis, source.millis)) < 0
			if i == 0 || isSlower {
				slowest, source = in, upstream
			}
		}
		row := watermarkRow{Step: step.Name, Partition: int32(id), Watermark: slowest.Time, Ended: slowest.Ended, Inputs: inputs}
		row.WaitMillis = slowest.grace.Period
		if !row.Ended {
			row.Closed = newInputTime(slowest.Topic, slowest.closedTime()).Time
			row.Slowest = slowest.Topic
			row.Source = &sourcePartition{source.Topic, int(source.partition)}
		}
		t.rows = append(t.rows, row)
		if id == 0 || slowest.millis < lowest {
			t.slowest, lowest = source, slowest.millis
		}
	}
	return t
}

func runJobWatermarks(ctx context.Context, s *session) error {
	job, err := s.describeJob(ctx)
	if err != nil {
		return err
	}
	times, err := readJobTimes(ctx, s, job)
	if err != nil {
		return err
	}
	s.out.header("STEP", "PARTITION", "WATERMARK", "SOURCE", "WAIT", "CLOSED")
	for _, step := range times {
		for _, row := range step.rows {
			source := "-"
			if row.Source != nil {
				source = fmt.Sprintf("partition %d of %s", row.Source.Partition, row.Source.Source)
			}
			watermark := inputTime{Time: row.Watermark, Ended: row.Ended}
			closed := inputTime{Time: row.Closed, Ended: row.Ended}
			s.out.row(row, row.Step, row.Partition, watermark.text(), source, time.Duration(row.WaitMillis)*time.Millisecond, closed.text())
		}
	}
	return nil
}
