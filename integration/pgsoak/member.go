package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/internal/soaktest"
	"github.com/kafkafence/persistence/postgres"
)

// memberEnv holds a member's spec as JSON.
const memberEnv = "PERSISTENCE_PGSOAK_MEMBER"

const sessionTimeout = 2 * time.Second

// memberMain runs a member, if this process is one, and exits.
func memberMain() {
	text := os.Getenv(memberEnv)
	if text == "" {
		return
	}
	if err := runMember(text); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// runMember runs the whole pipeline until SIGTERM, or until one of its parts ends.
func runMember(specJSON string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	var s spec
	if err := json.Unmarshal([]byte(specJSON), &s); err != nil {
		return err
	}
	cfg, err := pgxpool.ParseConfig(s.URL)
	if err != nil {
		return err
	}
	cfg.MaxConns = partitions + 3 // and two relays and the writer
	pool, err := pgxpool.NewWithConfig(ctx, cfg)
	if err != nil {
		return err
	}
	sink, relay := runSink, runRelay
	if s.Control {
		sink, relay = runUnfencedSink, runUnfencedRelay
	}
	parts := map[string]func() error{
		"the writer":         func() error { return write(ctx, s, pool) },
		"the writers' relay": func() error { return relay(ctx, s, pool, s.Source) },
		"the sink":           func() error { return sink(ctx, s, pool) },
		"the sink's relay":   func() error { return relay(ctx, s, pool, s.Sink) },
	}
	ended := make(chan error, len(parts))
	for name, part := range parts {
		go func() {
			err := part()
			if err != nil || ctx.Err() == nil {
				err = errors.Join(fmt.Errorf("%s has ended", name), err)
			}
			ended <- err
		}()
	}
	for range parts {
		if err := <-ended; err != nil {
			return err
		}
	}
	return nil
}

// groupOptions uses short timeouts, so that other members take over quickly.
func groupOptions(s spec, input string) []kgo.Opt {
	return append(soaktest.ClientOptions(s.Brokers), kgo.ConsumerGroup(input), kgo.ConsumeTopics(input),
		kgo.SessionTimeout(sessionTimeout), kgo.RebalanceTimeout(3*time.Second), kgo.HeartbeatInterval(250*time.Millisecond),
		kgo.FetchMaxWait(200*time.Millisecond), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
}

func runModule(ctx context.Context, s spec, input string, state persistence.Option, run func(context.Context, *persistence.Module) error) error {
	m, err := persistence.New(state,
		persistence.Kafka(groupOptions(s, input)...),
		persistence.TransactionalIDPrefix(input),
		persistence.TransactionTimeout(10*time.Second),
		persistence.CommitInterval(500*time.Millisecond),
		persistence.Logger(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))))
	if err != nil {
		return err
	}
	defer m.Close(context.Background())
	return run(ctx, m)
}

func runSink(ctx context.Context, s spec, pool *pgxpool.Pool) error {
	sink := &postgres.Sink{Name: "balances", Pool: pool, Schema: s.Sink.Schema, Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
		outputs, err := apply(ctx, tx, s.Output, events)
		if err != nil {
			return err
		}
		for i, e := range events {
			tx.Emit(e, outputs[i])
		}
		return nil
	}}
	return runModule(ctx, s, s.Input, persistence.Stateless(), sink.Run)
}

func runRelay(ctx context.Context, s spec, pool *pgxpool.Pool, o outbox) error {
	relay := &postgres.Relay{Pool: pool, Schema: o.Schema, Retention: time.Minute} // receipts expire during a run
	return runModule(ctx, s, o.Input, persistence.SnapshotTopic(o.Receipts), relay.Run)
}
