package live

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
)

// These are the times at scale 1.
const (
	settleTime = 2 * time.Second // for the commits of the earlier load
	lastCommit = 5 * time.Second // the default CommitInterval, after which offsets without a write are committed
	interval   = 8 * time.Second

	// A franz-go client closes its unused connections 60 s after its own start at the latest, and a member starts its clients one by one.
	laterAge = 65 * time.Second
)

// run is one run of a contestant, on new topics.
type run struct {
	workload
	env    bench.Env
	topics *kafka.Topics
	spec   programs.Spec
	sender *sender
	reader *reader
}

// withRun creates the topics of a run, and reads its results until do returns. The round seeds the random input.
func (w workload) withRun(ctx context.Context, env bench.Env, round int, do func(context.Context, *run) error) (err error) {
	t, err := kafka.NewTopics(env.Brokers, "live", kgo.ProducerLinger(0), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(t.ExplainTimeout(ctx, err), t.DeleteAll(), t.Close()) }()

	spec := programs.Spec{Program: w.program.name, Brokers: env.Brokers, Name: t.Name, Input: t.Name + "-in"}
	if err := w.createTopics(ctx, t, spec); err != nil {
		return err
	}

	r := &run{workload: w, env: env, topics: t, spec: spec,
		sender: &sender{workload: w, client: t.Client, topic: spec.Input, random: rand.New(rand.NewPCG(uint64(round), 0))},
		reader: &reader{arrived: make(map[string]time.Time)}}
	t.Client.AddConsumeTopics(w.program.resultTopic(spec))

	var reading sync.WaitGroup
	defer reading.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	reading.Go(func() { r.reader.read(ctx, t.Client, w.program) })
	return do(ctx, r)
}

// createTopics creates the topics of the input and the results. The member could create a state topic, but the reader starts before it.
func (w workload) createTopics(ctx context.Context, t *kafka.Topics, spec programs.Spec) error {
	if err := t.Create(ctx, spec.Input, w.partitions, nil); err != nil {
		return err
	}

	var configs map[string]*string
	if w.program.inState {
		configs = kafka.Compacted()
	}
	return t.Create(ctx, w.program.resultTopic(spec), w.partitions, configs)
}

// measure runs a contestant once under all loads, and checks its results. With countsLater, it also counts the
// connections after a minute.
func (w workload) measure(ctx context.Context, env bench.Env, serve contestant, round int, countsLater bool) (got measurement, err error) {
	err = w.withRun(ctx, env, round, func(ctx context.Context, r *run) error {
		err := serve(ctx, r.spec, w.partitions, func(ctx context.Context, m member) (err error) {
			began := time.Now()
			got, err = r.measureLoads(ctx, m)
			if err != nil {
				return err
			}

			if countsLater {
				got.laterConnections, err = r.connectionsAt(ctx, m, began.Add(r.scaled(laterAge)))
				if err != nil {
					return err
				}
			}
			return r.finish(ctx)
		})
		if err != nil {
			return err
		}
		return w.program.checkOutputs(ctx, env.Brokers, w.program.resultTopic(r.spec), r.sender.results())
	})
	return got, err
}

func (r *run) measureLoads(ctx context.Context, member member) (measurement, error) {
	m := meter{admin: r.topics.Admin, spec: r.spec, member: member, brokers: r.env.BrokerPids}
	got := measurement{samples: make(map[Load]sample)}
	for i, load := range Loads() {
		err := r.sender.during(ctx, load.Rate, func(ctx context.Context) (err error) {
			if i == 0 {
				got.startConnections, err = peakDuring(member.connections, func() error { return r.settleAfterStart(ctx, member, load) })
			} else {
				err = r.settle(ctx, load)
			}
			if err != nil {
				return err
			}

			for {
				got.samples[load], err = r.measureInterval(ctx, m, load)
				if !errors.Is(err, errLogCleaned) {
					return err
				}
				r.env.Progress("%s: repeating an interval: %v", r.name(), err)
			}
		})
		if err != nil {
			return got, fmt.Errorf("at %d events a second: %w", load.Rate, err)
		}
	}
	return got, nil
}

// connectionsAt counts the member's connections under light traffic, at the given time or soon after it.
func (r *run) connectionsAt(ctx context.Context, m member, at time.Time) (open int, err error) {
	err = r.sender.during(ctx, lightRate, func(ctx context.Context) error {
		if err := sleep(ctx, max(time.Until(at), r.scaled(settleTime))); err != nil {
			return err
		}
		open, err = m.connections()
		return err
	})
	return open, err
}

// settleAfterStart first waits until a new member answers, because its first events may have no result to wait for.
func (r *run) settleAfterStart(ctx context.Context, m member, load Load) error {
	if _, err := m.requests(ctx); err != nil {
		return err
	}
	return r.settle(ctx, load)
}

// settle waits until the member is warm and has caught up, and the earlier load has no more effects.
func (r *run) settle(ctx context.Context, load Load) error {
	if err := sleep(ctx, r.program.delay+r.scaled(settleTime)); err != nil {
		return err
	}

	// Without events, this library closes the last windows after its timeout, and Kafka Streams never does.
	if load.Rate == 0 {
		return sleep(ctx, r.scaled(max(r.program.idleTimeout, lastCommit)))
	}

	if _, err := r.reader.await(ctx, r.sender.results().between(time.Time{}, time.Now())); err != nil {
		return err
	}
	return sleep(ctx, r.scaled(load.warmUp))
}

// measureInterval measures the costs of an interval, and the latencies of the results that are due in it.
func (r *run) measureInterval(ctx context.Context, m meter, load Load) (sample, error) {
	before, err := m.read(ctx)
	if err != nil {
		return sample{}, err
	}

	// In a shorter interval, no window might close.
	if err := sleep(ctx, max(r.scaled(interval), programs.CountWindow)); err != nil {
		return sample{}, err
	}

	after, err := m.read(ctx)
	if err != nil {
		return sample{}, err
	}

	s, err := after.since(before)
	if err != nil {
		return sample{}, err
	}

	if load.Rate > 0 {
		s.millis, err = r.reader.await(ctx, r.sender.results().between(before.at, after.at))
		if err != nil {
			return sample{}, err
		}
	}

	// This comes last, so that it delays no result.
	s.transactions, err = m.transactions(ctx, before, after)
	return s, err
}

// finish waits until the member has written the results of all events.
func (r *run) finish(ctx context.Context) error {
	if err := r.sender.sendClosing(ctx); err != nil {
		return err
	}

	_, err := r.reader.await(ctx, r.sender.results())
	return err
}

func (r *run) scaled(d time.Duration) time.Duration { return time.Duration(float64(d) * r.env.Scale) }

// sleep returns an error if ctx has ended, even if d is not positive.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}
