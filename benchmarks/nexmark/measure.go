package nexmark

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/shirou/gopsutil/v4/process"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/examples/nexmark/queries"
)

// runTimeout ends a run whose results never become exact.
const runTimeout = 3 * time.Minute

// measurement is the result of one run: events per second, and microseconds of CPU time per event.
type measurement struct{ rate, cpu float64 }

// measure runs a contestant once on new topics, and checks its results.
func (in *input) measure(ctx context.Context, brokers []string, start contestant) (m measurement, err error) {
	deadline, cancel := context.WithTimeoutCause(ctx, runTimeout, fmt.Errorf("timed out after %v", runTimeout))
	defer cancel()
	ctx, fail := context.WithCancelCause(deadline)
	defer fail(nil)
	t, err := kafka.NewTopics(brokers, "nexmark")
	if err != nil {
		return m, err
	}
	defer func() { err = errors.Join(err, deleteAll(t), t.Close()) }()
	cfg := runConfig{brokers: brokers, query: in.query, job: in.job, name: t.Name + "-job", output: t.Name + "-out", onFailure: fail,
		topics: queries.Topics{Persons: t.Name + sources[0], Auctions: t.Name + sources[1], Bids: t.Name + sources[2]}}
	for _, topic := range []string{cfg.topics.Persons, cfg.topics.Auctions, cfg.topics.Bids, cfg.output} {
		if err := t.Create(ctx, topic, partitions, nil); err != nil {
			return m, err
		}
	}
	// One client writes the input and reads the output.
	cl, err := kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.MetadataMinAge(10*time.Millisecond),
		kgo.TransactionalID(t.Name), kgo.TransactionTimeout(runTimeout), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0),
		kgo.ConsumeTopics(cfg.output), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.FetchMaxPartitionBytes(16<<20))
	if err != nil {
		return m, err
	}
	defer cl.Close()
	if err := in.write(ctx, cl, t.Name); err != nil {
		return m, fmt.Errorf("writing the input: %w", err)
	}
	r, err := start(ctx, cfg)
	if err != nil {
		return m, err
	}
	if m, err = in.release(ctx, cl, t.Name, r); err != nil {
		fail(err)
	}
	if err = errors.Join(err, r.stop()); err != nil {
		return m, err
	}
	final := newRows(in.want, r.updates)
	if err := kafka.Committed(ctx, brokers, cfg.output, final.add); err != nil {
		return m, err
	}
	return m, final.check()
}

// release commits the input, and measures until the contestant has committed all results and offsets.
func (in *input) release(ctx context.Context, cl *kgo.Client, prefix string, r instance) (m measurement, err error) {
	got := newRows(in.want, r.updates)
	runtime.GC()
	cpuBefore, err := cpuSeconds(r.pid)
	if err != nil {
		return m, err
	}
	began := time.Now()
	if err := cl.EndTransaction(ctx, kgo.TryCommit); err != nil {
		return m, fmt.Errorf("committing the input: %w", err)
	}
	for !got.exact() {
		fetches := cl.PollFetches(ctx)
		if ctx.Err() != nil {
			return m, fmt.Errorf("waiting for the results: %w; %w", context.Cause(ctx), got.check())
		}
		fetches.EachRecord(got.add)
	}
	for i, counts := range in.counts {
		topic := prefix + sources[i]
		if err := poll(ctx, "the committed offsets of "+topic, func() bool { return hasCommitted(ctx, cl, r.groups[topic], topic, counts) }); err != nil {
			return m, err
		}
	}
	seconds, events := time.Since(began).Seconds(), float64(len(in.records))
	cpuAfter, err := cpuSeconds(r.pid)
	const tick = 0.01 // of the CPU clock, which a tiny run may not advance
	return measurement{events / seconds, max(cpuAfter-cpuBefore, tick) * 1e6 / events}, err
}

// hasCommitted reports whether a group has committed the given number of records of each partition.
func hasCommitted(ctx context.Context, cl *kgo.Client, group, topic string, counts [partitions]int64) bool {
	if counts == [partitions]int64{} {
		return true
	}
	offsets, err := kadm.NewClient(cl).FetchOffsets(ctx, group)
	for p, n := range counts {
		if o := offsets[topic][int32(p)]; n > 0 && (o.Err != nil || o.At < n) {
			return false
		}
	}
	return err == nil
}

// cpuSeconds returns the CPU time of this process, plus that of another unless its ID is 0.
func cpuSeconds(other int) (sum float64, err error) {
	for _, pid := range slices.DeleteFunc([]int{os.Getpid(), other}, func(pid int) bool { return pid == 0 }) {
		times, err := (&process.Process{Pid: int32(pid)}).Times()
		if err != nil {
			return 0, fmt.Errorf("reading the CPU time of process %d: %w", pid, err)
		}
		sum += times.User + times.System
	}
	return sum, nil
}

// deleteAll deletes the topics of a run, including those that the contestant has created.
func deleteAll(t *kafka.Topics) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	topics, err := t.Admin.ListTopics(ctx)
	if err != nil {
		return fmt.Errorf("listing the topics to delete: %w", err)
	}
	return t.Delete(slices.DeleteFunc(topics.Names(), func(topic string) bool { return !strings.HasPrefix(topic, t.Name+"-") })...)
}
