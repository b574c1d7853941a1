package latency

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
)

const (
	fullEvents   = 400
	sendInterval = 20 * time.Millisecond
	key          = "key" // of every event
)

// run is one run of a contestant, on new topics.
type run struct {
	*kafka.Topics
	workload
	env           bench.Env
	input, output string
}

func value(i int) string { return fmt.Sprintf("%050d", i) }

// measure runs a contestant once, and returns the sorted latencies in milliseconds.
func (w workload) measure(ctx context.Context, env bench.Env, serve contestant) (millis []float64, err error) {
	events := env.Scaled(fullEvents, 5)
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute+time.Duration(events)*sendInterval)
	defer cancel()
	t, err := kafka.NewTopics(env.Brokers, "latency", kgo.ProducerLinger(0), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(t.ExplainTimeout(ctx, err), t.DeleteAll(), t.Close()) }()
	r := run{t, w, env, t.Name + "-in", programs.Spec{Name: t.Name}.Output()}
	var outputConfigs map[string]*string
	if w.isSnapshot {
		r.output = programs.Spec{Name: t.Name}.State()
		outputConfigs = kafka.Compacted()
	}
	if err := errors.Join(t.Create(ctx, r.input, w.partitions, nil), t.Create(ctx, r.output, w.partitions, outputConfigs)); err != nil {
		return nil, err
	}
	if w.table != nil {
		stop, startErr := w.table.start(ctx, r)
		if startErr != nil {
			return nil, startErr
		}
		defer func() { err = errors.Join(err, stop()) }()
	}

	t.Client.AddConsumeTopics(r.output)
	if err := serve(r, ctx, func(ctx context.Context) (err error) {
		if _, err = r.timeEach(ctx, 0, 1); err == nil { // the first event waits for the contestant's start
			millis, err = r.timeEach(ctx, 1, events)
		}
		return err
	}); err != nil {
		return nil, err
	}
	slices.Sort(millis)
	return millis, w.checkOutputs(ctx, env.Brokers, r.output, 1+events)
}

// timeEach sends events at a steady pace, whether or not the earlier outputs have arrived, and returns their latencies.
func (r run) timeEach(ctx context.Context, first, events int) (millis []float64, err error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	var arrived []time.Time
	var reading sync.WaitGroup
	reading.Go(func() {
		for len(arrived) < events && ctx.Err() == nil {
			r.Client.PollFetches(ctx).EachRecord(func(output *kgo.Record) {
				if !r.isResult(output) {
					return
				}
				covered := r.eventsCovered(first+len(arrived), string(output.Value))
				for first+len(arrived) < covered {
					arrived = append(arrived, time.Now())
				}
			})
		}
	})

	var sent []time.Time
	tick := time.Tick(sendInterval)
	for i := 0; i < events && ctx.Err() == nil; i++ {
		<-tick
		sent = append(sent, time.Now())
		event := &kgo.Record{Topic: r.input, Key: []byte(key), Value: []byte(r.event(first + i))}
		r.Client.Produce(ctx, event, func(_ *kgo.Record, err error) {
			if err != nil {
				fail(err)
			}
		})
	}

	reading.Wait()
	if ctx.Err() != nil {
		return nil, fmt.Errorf("%d of %d outputs arrived: %w", len(arrived), events, context.Cause(ctx))
	}

	for i, at := range sent {
		millis = append(millis, arrived[i].Sub(at).Seconds()*1000)
	}
	return millis, nil
}

// isResult is false for the library's own records in a snapshot topic.
func (w workload) isResult(output *kgo.Record) bool {
	return !w.isSnapshot || string(output.Key) == key
}

// eventsCovered returns how many events have their result after an output, given that number before it.
func (w workload) eventsCovered(before int, output string) int {
	if !w.isCount {
		return before + 1
	}
	count, _ := strconv.Atoi(output) // checkOutputs reports a wrong output
	return max(count, before+1)
}

func (w workload) checkOutputs(ctx context.Context, brokers []string, topic string, events int) error {
	var outputs []string
	collect := func(r *kgo.Record) {
		if w.isResult(r) {
			outputs = append(outputs, string(r.Value))
		}
	}
	if err := kafka.Committed(ctx, brokers, topic, collect); err != nil {
		return err
	}

	covered := 0
	for i, output := range outputs {
		covered = w.eventsCovered(covered, output)
		if output != w.result(covered-1) {
			return fmt.Errorf("output %d is that of event %s", i, output)
		}
	}
	if covered != events {
		return fmt.Errorf("there are %d outputs instead of %d", covered, events)
	}
	return nil
}
