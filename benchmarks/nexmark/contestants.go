package nexmark

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/examples/nexmark/queries"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// contestant starts a query, and returns once it serves all partitions.
type contestant func(context.Context, runConfig) (instance, error)

// runConfig holds the names and the callback for one run of a contestant.
type runConfig struct {
	brokers   []string
	query     queries.Query
	job       *manualJob
	name      string // of the job or application
	topics    queries.Topics
	output    string
	onFailure func(error) // called if the contestant fails before it is stopped
}

// instance is a contestant that has been started.
type instance struct {
	groups  map[string]string // the consumer group of each input topic
	updates bool              // the output is a table's changes, instead of one record per row
	pid     int               // of its process, or 0 if it runs in this one
	stop    func() error
}

// startJob is the contestant of this library.
func startJob(ctx context.Context, cfg runConfig) (instance, error) {
	job := stream.NewJob(cfg.name, stream.Config{Bounded: true, Persist: flow.Every(commitInterval)})
	if cfg.job != nil {
		job = stream.NewJob(cfg.name, stream.Config{Bounded: true})
		cfg.job.define(job, cfg.topics, cfg.output)
	} else {
		cfg.query.Add(queries.NewSources(job, cfg.topics), cfg.output)
	}
	member, err := job.NewMember(persistence.Kafka(kgo.SeedBrokers(cfg.brokers...)), persistence.Logger(slog.New(slog.DiscardHandler)))
	if err != nil {
		return instance{}, err
	}
	ended := make(chan error, 1)
	go func() {
		err := member.Run(ctx)
		if err != nil {
			cfg.onFailure(err)
		}
		ended <- err
	}()
	r := instance{groups: make(map[string]string), stop: func() error { return <-ended }}
	for _, step := range member.Description().Steps {
		for _, in := range step.Inputs {
			r.groups[in.Topic] = step.Group
		}
	}
	err = poll(ctx, "the job to start", func() bool {
		h := member.Health()
		return h.Ready() == nil && !slices.ContainsFunc(h.Steps, func(s stream.StepHealth) bool { return len(s.Health.Partitions) < partitions })
	})
	if err != nil {
		return r, errors.Join(err, r.stop())
	}
	return r, nil
}

// startStreams returns the contestant of Kafka Streams, which has two threads.
func startStreams(pool *peer.Pool) contestant {
	return func(ctx context.Context, cfg runConfig) (instance, error) {
		process, err := pool.Get(ctx, "peers.NexmarkPeer", "")
		if err != nil {
			return instance{}, err
		}
		t := cfg.topics
		if _, err := process.Request(ctx, "ready", "start %s %s %d %d %s %s %s %s",
			cfg.name, cfg.query.Name, commitInterval.Milliseconds(), partitions, t.Persons, t.Auctions, t.Bids, cfg.output); err != nil {
			return instance{}, err
		}
		go func() {
			select {
			case <-process.Ended():
				cfg.onFailure(process.Failure())
			case <-ctx.Done():
			}
		}()
		return instance{groups: map[string]string{t.Persons: cfg.name, t.Auctions: cfg.name, t.Bids: cfg.name}, updates: true, pid: process.Pid(),
			stop: func() error {
				_, err := process.Request(ctx, "stopped", "stop")
				return err
			}}, nil
	}
}

// poll calls done every 5 ms until it returns true.
func poll(ctx context.Context, what string, done func() bool) error {
	for !done() {
		select {
		case <-time.After(5 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("waiting for %s: %w", what, context.Cause(ctx))
		}
	}
	return nil
}
