package postgres_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/postgres"
)

// This program adds each order to its customer's total. It needs a broker, the topic "orders", and this table:
//
//	CREATE TABLE totals (customer text PRIMARY KEY, cents bigint NOT NULL)
func ExampleSink() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	if err := postgres.Migrate(ctx, pool); err != nil {
		log.Fatal(err)
	}
	if err := runSink(ctx, pool); err != nil {
		log.Fatal(err)
	}
}

func runSink(ctx context.Context, pool *pgxpool.Pool) error {
	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers("localhost:9092"), kgo.ConsumerGroup("totals"), kgo.ConsumeTopics("orders")),
		persistence.Stateless(),
		persistence.TransactionalIDPrefix("totals"),
	)
	if err != nil {
		return err
	}
	sink := postgres.Sink{Name: "totals", Pool: pool, Apply: applyOrders}
	return errors.Join(sink.Run(ctx, module), module.Close(context.Background()))
}

func applyOrders(ctx context.Context, tx *postgres.Tx, orders []*kgo.Record) error {
	// Partitions that lock shared rows in the same order cannot deadlock.
	slices.SortStableFunc(orders, func(a, b *kgo.Record) int { return bytes.Compare(a.Key, b.Key) })
	var b pgx.Batch
	for _, order := range orders {
		cents, err := strconv.ParseInt(string(order.Value), 10, 64)
		if err != nil {
			return err
		}
		b.Queue(`INSERT INTO totals (customer, cents) VALUES ($1, $2)
			ON CONFLICT (customer) DO UPDATE SET cents = totals.cents + EXCLUDED.cents`, string(order.Key), cents)
	}
	return tx.SendBatch(ctx, &b).Close()
}

// This sink stores the results of a job's stream.Count. It needs a Pool, a module that consumes the job's output, and this table:
//
//	CREATE TABLE sold (product text, hour timestamptz, count bigint NOT NULL, PRIMARY KEY (product, hour))
func ExampleSink_jobOutput() {
	_ = postgres.Sink{Name: "sold", Apply: applyCounts}
}

func applyCounts(ctx context.Context, tx *postgres.Tx, results []*kgo.Record) error {
	var b pgx.Batch
	for _, result := range results {
		var sold struct { // or stream.Windowed[string, int64]
			Key   string
			Start time.Time
			Value int64
		}
		if err := json.Unmarshal(result.Value, &sold); err != nil {
			return err
		}
		b.Queue(`INSERT INTO sold (product, hour, count) VALUES ($1, $2, $3)`, sold.Key, sold.Start, sold.Value)
	}
	return tx.SendBatch(ctx, &b).Close()
}

// This program marks an order as shipped, and publishes that. It needs a broker, the topic "shipments", the topic "relay"
// with one partition, and this table:
//
//	CREATE TABLE orders (id text PRIMARY KEY, shipped boolean NOT NULL)
func ExampleRelay() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	if err := postgres.Migrate(ctx, pool); err != nil {
		log.Fatal(err)
	}
	if err := ship(ctx, pool, "order-17"); err != nil {
		log.Fatal(err)
	}
	if err := runRelay(ctx, pool); err != nil {
		log.Fatal(err)
	}
}

func ship(ctx context.Context, pool *pgxpool.Pool, order string) error {
	return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		updated, err := tx.Exec(ctx, `UPDATE orders SET shipped = true WHERE id = $1 AND NOT shipped`, order)
		if err != nil || updated.RowsAffected() == 0 {
			return err
		}
		return postgres.Enqueue(ctx, tx, &kgo.Record{Topic: "shipments", Key: []byte(order), Value: []byte("shipped")})
	})
}

func runRelay(ctx context.Context, pool *pgxpool.Pool) error {
	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers("localhost:9092"), kgo.ConsumerGroup("relay"), kgo.ConsumeTopics("relay")),
		persistence.SnapshotTopic("relay-receipts"),
		persistence.CreateSnapshotTopic(-1, nil),
		persistence.TransactionalIDPrefix("relay"),
	)
	if err != nil {
		return err
	}
	relay := postgres.Relay{Pool: pool}
	return errors.Join(relay.Run(ctx, module), module.Close(context.Background()))
}
