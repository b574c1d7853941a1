package main

import (
	"context"
	"flag"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/postgres"
)

var (
	database   = flag.String("database", "", "URL of a PostgreSQL database with the table counts")
	enqueueKey = flag.String("key", "", "key of the record to enqueue")
)

func init() {
	programs["sink"] = withDatabase(runSink)
	programs["relay"] = withDatabase(runRelay)
	programs["enqueue"] = withDatabase(enqueue)
}

// withDatabase returns a program that first creates or upgrades the library's tables.
func withDatabase(program func(context.Context, *pgxpool.Pool) error) func(context.Context) error {
	return func(ctx context.Context) error {
		pool, err := pgxpool.New(context.Background(), *database)
		if err != nil {
			return err
		}
		defer pool.Close()
		if err := postgres.Migrate(context.Background(), pool); err != nil {
			return err
		}
		return program(ctx, pool)
	}
}

// outboxRecord returns the output for a key's count. It has a key, headers and a timestamp, which the outbox must keep.
func outboxRecord(key string, n int) *kgo.Record {
	r := output(key, n)
	r.Key = []byte(key)
	r.Headers = []kgo.RecordHeader{{Key: "key", Value: r.Key}, {Key: "null"}}
	r.Timestamp = time.Date(2020, 1, 1, 0, n, 0, 0, time.UTC)
	return r
}

// runSink counts a key's events in the table counts, and emits each count.
func runSink(ctx context.Context, pool *pgxpool.Pool) error {
	*state = "" // a sink is stateless
	sink := postgres.Sink{Name: "counts", Pool: pool, Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
		for _, e := range events {
			var n int
			err := tx.QueryRow(ctx, `INSERT INTO counts VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1 RETURNING n`, string(e.Value)).Scan(&n)
			if err != nil {
				return err
			}
			tx.Emit(e, outboxRecord(string(e.Value), n))
		}
		return nil
	}}
	return serve(ctx, sink.Run, *input)
}

// runRelay publishes the outbox in small batches, so that a few rows leave several receipts.
func runRelay(ctx context.Context, pool *pgxpool.Pool) error {
	relay := postgres.Relay{Pool: pool, MaxBatch: 4}
	return serve(ctx, relay.Run, *input)
}

// enqueue adds one record to the outbox, and returns.
func enqueue(_ context.Context, pool *pgxpool.Pool) error {
	ctx := context.Background()
	return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return postgres.Enqueue(ctx, tx, outboxRecord(*enqueueKey, 1)) })
}
