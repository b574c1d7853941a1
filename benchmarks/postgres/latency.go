package postgres

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/postgres"
)

const latencyRows = 200

func (c contest) measureLatency(ctx context.Context) error {
	warmUp := c.Scaled(latencyRows/10, 1)
	rows := sequence{warmUp + c.Scaled(latencyRows, 3), partitions}
	var medians, p99s []float64
	for round := range c.Rounds {
		var millis []float64
		if err := c.withOutbox(ctx, ourOutbox, rows, func(ctx context.Context, r run) (err error) {
			millis, err = r.timeEach(ctx, rows)
			return err
		}); err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
		millis = slices.Sorted(slices.Values(millis[warmUp:]))
		medians, p99s = append(medians, result.Median(millis)), append(p99s, result.Percentile(millis, 99))
		c.Progress("%s: round %d: median %.1f ms, p99 %.1f ms", c.name, round, medians[round], p99s[round])
	}
	return errors.Join(c.Out.Write(result.Measure(c.name, "median", "ms", medians)), c.Out.Write(result.Measure(c.name, "p99", "ms", p99s)))
}

// timeEach enqueues one row after another, and returns the milliseconds from each COMMIT until a consumer has the record.
func (r run) timeEach(ctx context.Context, rows sequence) (millis []float64, err error) {
	reader, err := kgo.NewClient(kgo.SeedBrokers(r.brokers...), kgo.ConsumeTopics(r.Name), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	for i := range rows.records {
		if err := sleep(ctx, pollInterval/4+rand.N(pollInterval)); err != nil {
			return nil, err
		}
		var began time.Time
		if err := pgx.BeginFunc(ctx, r.pool, func(tx pgx.Tx) error {
			err := postgres.Enqueue(ctx, tx, rows.row(r.Name, i))
			began = time.Now()
			return err
		}); err != nil {
			return nil, err
		}
		for received := 0; received == 0; {
			if received = reader.PollFetches(ctx).NumRecords(); ctx.Err() != nil {
				return nil, fmt.Errorf("waiting for row %d: %w", i, context.Cause(ctx))
			}
		}
		millis = append(millis, float64(time.Since(began))/float64(time.Millisecond))
	}
	return millis, nil
}
