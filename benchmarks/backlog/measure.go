package backlog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/contest"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
)

// measure runs a contestant once with new state, and checks its results.
func (in *input) measure(ctx context.Context, c contestant) (sample contest.Sample, err error) {
	limit := 2*time.Minute + time.Duration(in.events/10_000)*time.Second // ends a run whose results never become exact
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("timed out after %v", limit))
	defer cancel()
	t, err := kafka.NewTopics(in.brokers, "run", kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.FetchMaxPartitionBytes(16<<20))
	if err != nil {
		return sample, err
	}
	defer func() { err = errors.Join(t.ExplainTimeout(ctx, err), t.DeleteAll(), t.Close()) }()
	spec := programs.Spec{Program: c.program, Brokers: in.brokers, Name: t.Name, Input: in.Name, Partitions: in.partitions,
		PromptOffsets: c.needsPromptOffsets()}
	var configs map[string]*string
	if c.writesTable() {
		configs = kafka.Compacted()
	}
	if err := t.Create(ctx, spec.Output(), in.partitions, configs); err != nil {
		return sample, err
	}
	if c.program == programs.Floor { // the other programs create their own state topics
		if err := t.Create(ctx, spec.State(), in.partitions, kafka.Compacted()); err != nil {
			return sample, err
		}
	}
	if err := in.writeFirstWave(ctx, t, spec); err != nil {
		return sample, err
	}

	isJob := in.want.states == digest{}
	outputs, want := c.outputs(in.want)
	err = c.serve(ctx, spec, func(ctx context.Context, p *peer.Process) (err error) {
		sample, err = contest.Measure(ctx, p.Pid(), in.events, func() error {
			if isJob { // its input's offsets say nothing about its later steps
				if err := in.awaitResults(ctx, t.Client, spec, outputs, want); err != nil {
					return err
				}
			}
			return in.awaitOffsets(ctx, spec.Name)
		})
		return err
	})
	if err == nil && !isJob {
		err = in.check(ctx, spec.State(), snapshots, in.want.states)
	}
	if err != nil {
		return sample, err
	}
	return sample, in.check(ctx, spec.Output(), outputs, want)
}

// outputs returns the format and the rows of a contestant's output topic.
func (c contestant) outputs(want expected) (format, digest) {
	switch {
	case c.onlyCounts():
		return appended, digest{}
	case c.keepsAccounts():
		return keyed, want.outputs
	case c.writesTable():
		return table, want.outputs
	case c.writesUpdates():
		return updated, want.outputs
	}
	return appended, want.outputs
}

// awaitResults waits until a job's output has the wanted rows, and writes the input's later waves on the way.
func (in *input) awaitResults(ctx context.Context, cl *kgo.Client, run programs.Spec, apply format, want digest) error {
	cl.AddConsumeTopics(run.Output())
	got := new(rows)
	await := func(want digest) error { return awaitRows(ctx, cl, got, apply, want) }

	if err := in.writeLaterWaves(ctx, run, await); err != nil {
		return err
	}
	return await(want)
}

func awaitRows(ctx context.Context, cl *kgo.Client, got *rows, apply format, want digest) error {
	for got.digest != want {
		fetches := cl.PollFetches(ctx)
		if ctx.Err() != nil {
			return fmt.Errorf("waiting for the results: %w: %w", got.check(want), context.Cause(ctx))
		}
		fetches.EachRecord(func(r *kgo.Record) { apply(got, r) })
	}
	return nil
}

// awaitOffsets waits until the groups of a run have committed the whole input.
func (in *input) awaitOffsets(ctx context.Context, run string) error {
	var missing []kadm.ListedOffset
	in.ends.Each(func(end kadm.ListedOffset) { missing = append(missing, end) })
	reached := make(map[kadm.ListedOffset]int64) // by the partition's end

	for {
		groups, _ := in.Admin.ListGroups(ctx) // a failed request is repeated
		for _, group := range withPrefix(groups.Groups(), run) {
			committed, _ := in.Admin.FetchOffsets(ctx, group)
			for _, end := range missing {
				if o, _ := committed.Lookup(end.Topic, end.Partition); o.Err == nil {
					reached[end] = max(reached[end], o.At)
				}
			}
		}
		missing = slices.DeleteFunc(missing, func(end kadm.ListedOffset) bool { return reached[end] >= end.Offset })
		if len(missing) == 0 {
			return nil
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("waiting for the committed offsets (%s): %w", describeLag(missing, reached), context.Cause(ctx))
		}
	}
}

func describeLag(ends []kadm.ListedOffset, reached map[kadm.ListedOffset]int64) string {
	var lagging []string
	for _, end := range ends {
		lagging = append(lagging, fmt.Sprintf("%s/%d is at %d of %d", end.Topic, end.Partition, reached[end], end.Offset))
	}
	slices.Sort(lagging)
	return strings.Join(lagging, ", ")
}

func (in *input) check(ctx context.Context, topic string, apply format, want digest) error {
	var got rows
	if err := kafka.Committed(ctx, in.brokers, topic, func(r *kgo.Record) { apply(&got, r) }); err != nil {
		return err
	}
	if err := got.check(want); err != nil {
		return fmt.Errorf("topic %s: %w", topic, err)
	}
	return nil
}

func withPrefix(names []string, prefix string) []string {
	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, prefix) })
}
