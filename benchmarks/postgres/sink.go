package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/manual"
	"github.com/kafkafence/persistence/postgres"
)

const (
	sinkEvents = 250_000
	sinkBatch  = 500 // the default of Sink.MaxBatch
)

func (c contest) compareSinks(ctx context.Context) (err error) {
	events := c.sequence(sinkEvents)
	input, err := kafka.NewTopics(c.Brokers, "postgres-input")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, input.Close()) }()
	if err := input.Create(ctx, input.Name, partitions, nil); err != nil {
		return err
	}
	produced := kgo.AbortingFirstErrPromise(input.Client)
	for i := range events.records {
		input.Client.Produce(ctx, events.order(input.Name, i), produced.Promise())
	}
	if err := errors.Join(input.Client.Flush(ctx), produced.Err()); err != nil {
		return fmt.Errorf("writing the input: %w", err)
	}
	return c.compare("unfenced pgx loop", "events/s", func(isOurs bool) (rate float64, err error) {
		consume := run.consumeUnfenced
		if isOurs {
			consume = run.consumeWithSink
		}
		err = c.withRun(ctx, func(ctx context.Context, r run) error {
			clock := &sinkClock{events: int64(events.records), started: make(chan struct{}), allApplied: make(chan struct{})}
			err := r.while(ctx, func(ctx context.Context) error { return consume(r, ctx, input.Name, clock.apply) }, func() error {
				took, err := clock.wait(ctx, r)
				rate = float64(events.records) / took.Seconds()
				return err
			})
			if err != nil {
				return err
			}
			c.Progress("%s: %d transactions", c.name, clock.batches.Load())
			return r.checkTable(ctx, events)
		})
		return rate, err
	})
}

// applyFunc writes a batch of events in a transaction.
type applyFunc func(context.Context, manual.BatchSender, []*kgo.Record) error

// sinkClock times the calls of the manual's Apply. It holds each partition's first batch until all partitions have one.
type sinkClock struct {
	events              int64
	began               time.Time // set before started is closed
	started, allApplied chan struct{}
	batches, applied    atomic.Int64
}

func (s *sinkClock) apply(ctx context.Context, tx manual.BatchSender, events []*kgo.Record) error {
	if s.batches.Add(1) == partitions {
		s.began = time.Now()
		close(s.started)
	}
	select {
	case <-s.started:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if err := manual.Apply(ctx, tx, events); err != nil {
		return err
	}
	n := int64(len(events))
	if sum := s.applied.Add(n); sum >= s.events && sum-n < s.events {
		close(s.allApplied)
	}
	return nil
}

// wait returns the time until the last transaction has committed.
func (s *sinkClock) wait(ctx context.Context, r run) (time.Duration, error) {
	select {
	case <-s.allApplied:
	case <-ctx.Done():
		return 0, fmt.Errorf("%d of %d events were applied: %w", s.applied.Load(), s.events, context.Cause(ctx))
	}
	err := r.await(ctx, "the last commit", `SELECT coalesce(sum(cents), 0) >= $1::bigint FROM totals`, s.events*(s.events+1)/2)
	return time.Since(s.began), err
}

func (r run) checkTable(ctx context.Context, events sequence) error {
	totals := make(map[string]int)
	var customer string
	var cents int
	rows, _ := r.pool.Query(ctx, `SELECT customer, cents FROM totals`) // ForEachRow returns the error
	if _, err := pgx.ForEachRow(rows, []any{&customer, &cents}, func() error { totals[customer] = cents; return nil }); err != nil {
		return err
	}
	return events.checkTotals(totals)
}

func (r run) consumeWithSink(ctx context.Context, input string, apply applyFunc) error {
	sink := postgres.Sink{Name: "totals", Pool: r.pool, MaxBatch: sinkBatch,
		Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error { return apply(ctx, tx, events) }}
	return r.serve(ctx, input, sink.Run, persistence.Stateless())
}

// consumeUnfenced applies each event at least once. It fetches while its goroutines write, so that they never wait for Kafka.
func (r run) consumeUnfenced(parent context.Context, input string, apply applyFunc) error {
	cl, err := kgo.NewClient(kgo.SeedBrokers(r.brokers...), kgo.ConsumerGroup(r.Name), kgo.ConsumeTopics(input),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.AutoCommitMarks())
	if err != nil {
		return err
	}
	defer cl.Close()
	ctx, stop := context.WithCancelCause(parent)
	defer stop(nil)
	var fetched [partitions]chan []*kgo.Record
	var writers sync.WaitGroup
	for p := range fetched {
		fetched[p] = make(chan []*kgo.Record, sinkEvents/sinkBatch)
		writers.Go(func() {
			for records := range fetched[p] {
				for batch := range slices.Chunk(records, sinkBatch) {
					if err := pgx.BeginFunc(ctx, r.pool, func(tx pgx.Tx) error { return apply(ctx, tx, batch) }); err != nil {
						stop(err)
						return
					}
					cl.MarkCommitRecords(batch[len(batch)-1])
				}
			}
		})
	}
	for ctx.Err() == nil {
		fetches := cl.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			stop(err)
			break
		}
		fetches.EachPartition(func(f kgo.FetchTopicPartition) { fetched[f.Partition] <- f.Records })
	}
	for _, queue := range fetched {
		close(queue)
	}
	writers.Wait()
	return unlessStopped(parent, context.Cause(ctx))
}
