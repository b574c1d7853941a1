package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/stream"
)

// The job has its own copy of the inputs, because the operator deletes those that the other services have processed.
func (w *env) jobInput() string  { return w.group + "-job-in" }
func (w *env) jobOutput() string { return w.group + "-job-out" }

// jobPartitions is the partition count of the job's links. No state topic has fewer.
const jobPartitions = memberCount

func (w *env) isCreatedByJob(topic string) bool { return strings.HasPrefix(topic, w.group+"-job.") }

// newJob returns the job that jobModel and tableModel describe. Its steps with state read links.
func (w *env) newJob(persist flow.Persist) *stream.Job {
	job := stream.NewJob(w.group+"-job", stream.Config{Persist: persist, Partitions: jobPartitions})
	numbers := stream.From(job, w.jobInput(), stream.Source[int]{
		Time:  func(e stream.Event[int]) (time.Time, error) { return timeOf(e.Value), nil },
		Grace: disorder * time.Millisecond,
	}).Filter(func(n int) bool { return n != endOfInput })
	keyed := stream.By(numbers, func(n int) int { return n % jobKeys })
	// Results get the time of writing, because retention would delete records with their event times.
	output := stream.Output[jobResult]{Time: func(stream.Event[jobResult]) time.Time { return time.Time{} }}

	stream.Fold(foldStep, keyed, func(k *stream.Key[int, int64, jobResult], e stream.Event[int]) error {
		k.State = checksum(k.State, e.Value)
		k.Emit(jobResult{series{foldStep, k.Key}, millis(e.Time), k.State})
		return nil
	}, nil).ToWith(w.jobOutput(), output)

	type count = stream.Windowed[int, int64]
	write := func(step string, s stream.Stream[count]) {
		stream.Map(s, func(c count) jobResult { return jobResult{series{step, c.Key}, millis(c.Start), c.Value} }).ToWith(w.jobOutput(), output)
	}
	counts := stream.Count(countStep, keyed, window.Tumbling(countWindow, 0))
	write(countStep, counts)
	write(rollUpStep, stream.Aggregate(rollUpStep, stream.By(counts, func(c count) int { return c.Key % rollUpKeys }), window.Tumbling(rollUpWindow, 0),
		func(sum int64, e stream.Event[count]) (int64, error) { return sum + e.Value.Value, nil }))

	if w.tables {
		w.addTables(job, keyed)
	}
	return job
}

// jobRecord returns the record of one of the job's inputs.
func (w *env) jobRecord(partition, number int) *kgo.Record {
	return &kgo.Record{Topic: w.jobInput(), Partition: int32(partition), Value: []byte(strconv.Itoa(number))}
}

// jobPatience is how long the job may write none of its missing results, once the kills have ended.
const jobPatience = 2 * time.Minute

// awaitJob ends the job's input, and waits until all results are committed. It also returns nil if the job is stuck, so
// that the check can name the missing results.
func (w *env) awaitJob(ctx context.Context, ms *members, r *reader, logf func(string, ...any)) error {
	var ends []*kgo.Record
	for partition := range partitions {
		ends = append(ends, w.jobRecord(partition, endOfInput))
	}
	if err := errors.Join(w.client.ProduceSync(ctx, ends...).FirstErr(), r.CatchUp(ctx)); err != nil {
		return fmt.Errorf("ending the job's input: %w", err)
	}

	var missing int
	var advanced, reported time.Time
	for {
		var v result
		v.checkJob(r.jobLogs())
		if w.tables {
			v.checkTables(r.tableLogs(), v.job.inputs)
		}
		if len(v.lost) == 0 {
			return nil
		}

		if len(v.lost) != missing {
			missing = len(v.lost)
			advanced = time.Now()
		}
		if time.Since(reported) >= 10*time.Second {
			reported = time.Now()
			logf("%d results of the job are not committed yet: %v; the first: %s", missing, v.job, v.lost[0])
		}
		if time.Since(advanced) >= jobPatience {
			for _, m := range ms.all() {
				logf("the job has made no progress for %v; the log of %s ends with:\n%s", jobPatience, m.name, m.Stderr())
			}
			return nil
		}

		if err := ms.checkRunning(); err != nil {
			return err
		}
		if !wait.Sleep(ctx, time.Second) {
			return fmt.Errorf("waiting for %d results of the job: %w", missing, context.Cause(ctx))
		}
	}
}

// jobLogs returns the job's inputs, results and late records read so far.
func (r *reader) jobLogs() jobLogs {
	l := jobLogs{late: len(r.Records(r.w.job.LateTopic))}
	for _, rec := range r.Records(r.w.jobInput()) {
		if n := numberOf(rec.Value); n != endOfInput {
			l.inputs = append(l.inputs, n)
		}
	}
	for _, rec := range r.Records(r.w.jobOutput()) {
		var res jobResult
		if json.Unmarshal(rec.Value, &res) != nil {
			res.Step = strconv.Quote(string(rec.Value)) // the check reports it as unexpected
		}
		l.results = append(l.results, res)
	}
	return l
}
