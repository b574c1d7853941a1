// Package postgres measures the PostgreSQL sink and the outbox relay. Each case starts a server with fsync on, or uses a new
// database on that of POSTGRES_URL. Each run of a contestant gets new tables, a new pool and a new group.
//
// In postgres-sink both contestants call the manual's Apply, which sends one upsert per event in a pgx.Batch. Both have one
// goroutine for each of four partitions, and transactions of at most 500 events. The peer has no fence and stores no position:
// it commits its offsets to Kafka in the background. The clock runs from the moment when every partition has its first batch
// until the table has all events. Each key's total is checked.
//
// In postgres-relay both contestants publish batches of 1,000 rows from a backlog, which one transaction commits when they
// are already running. The peer reads a table with a bigint key, produces without a transaction, and deletes the rows. The
// clock runs from that commit until the outbox is empty. Each row must arrive once, and in the order of its key.
//
// In postgres-relay-latency one row at a time is enqueued for an idle relay with default settings. The clock runs from the
// call of COMMIT until a read_committed consumer has the record. Random pauses spread the rows over the relay's poll interval.
package postgres

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/postgres"
)

const (
	ours       = "ours"
	partitions = 4
	keys       = 10_000 // at full scale
	runTimeout = 2 * time.Minute
)

// scenario is the definition of a case.
type scenario struct {
	name    string
	measure func(contest, context.Context) error
}

var scenarios = []scenario{
	{"postgres-sink", contest.compareSinks},
	{"postgres-relay", contest.compareRelays},
	{"postgres-relay-latency", contest.measureLatency},
}

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	for _, s := range scenarios {
		all = append(all, bench.Case{Name: s.name, Run: s.runOnDurableServer})
	}
	return all
}

func (s scenario) runOnDurableServer(ctx context.Context, env bench.Env) (err error) {
	server, err := pgtest.Start(ctx, pgtest.Options{Durable: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, server.Close()) }()
	url, err := server.NewDatabase(ctx)
	if err != nil {
		return err
	}
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return err
	}
	var version int
	var durable bool
	err = conn.QueryRow(ctx, `SELECT current_setting('server_version_num')::integer / 10000,
		current_setting('fsync') = 'on' AND current_setting('synchronous_commit') <> 'off'`).Scan(&version, &durable)
	if err = errors.Join(err, conn.Close(ctx)); err != nil {
		return err
	}
	if !durable {
		return errors.New("the PostgreSQL server has fsync or synchronous_commit off; turn both on, or unset POSTGRES_URL")
	}
	return s.measure(contest{Env: env, name: s.name, url: url, server: fmt.Sprint("PostgreSQL ", version)}, ctx)
}

// contest is one run of a scenario.
type contest struct {
	bench.Env
	name   string
	url    string // of the database
	server string // its product and version, which become part of a peer's name
}

// compare lets this library and the peer alternate, and writes their rates.
func (c contest) compare(peer, unit string, measure func(isOurs bool) (rate float64, err error)) error {
	peer += " on " + c.server
	rates, err := result.Rounds([]string{ours, peer}, c.Rounds, func(name string, round int) (float64, error) {
		rate, err := measure(name == ours)
		if err != nil {
			return 0, fmt.Errorf("%s, round %d: %w", name, round, err)
		}
		c.Progress("%s: round %d: %-45s %8.0f %s", c.name, round, name, rate, unit)
		return rate, nil
	})
	if err != nil {
		return err
	}
	return c.Out.Write(result.Compare(c.name, unit, rates[ours], peer, rates[peer]))
}

// run is the environment of one run of a contestant.
type run struct {
	*kafka.Topics // its name is also the group
	brokers       []string
	pool          *pgxpool.Pool
	fail          context.CancelCauseFunc
}

const resetTables = `DROP SCHEMA IF EXISTS persistence CASCADE;
	DROP TABLE IF EXISTS totals, plain_outbox;
	CREATE TABLE totals (customer text PRIMARY KEY, cents bigint NOT NULL);
	CREATE TABLE plain_outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, topic text NOT NULL, key bytea, value bytea)`

// withRun calls do with empty tables. Its context ends when a contestant fails, or after runTimeout.
func (c contest) withRun(ctx context.Context, do func(context.Context, run) error) (err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, runTimeout, fmt.Errorf("timed out after %v", runTimeout))
	defer cancel()
	r := run{brokers: c.Brokers}
	ctx, r.fail = context.WithCancelCause(ctx)
	defer r.fail(nil)
	config, err := pgxpool.ParseConfig(c.url)
	if err != nil {
		return err
	}
	config.MaxConns = partitions + 1 // one more for the checks
	if r.pool, err = pgxpool.NewWithConfig(ctx, config); err != nil {
		return err
	}
	defer r.pool.Close()
	if _, err := r.pool.Exec(ctx, resetTables); err != nil {
		return fmt.Errorf("creating the tables: %w", err)
	}
	if err := postgres.Migrate(ctx, r.pool); err != nil {
		return err
	}
	if r.Topics, err = kafka.NewTopics(c.Brokers, "postgres"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	return do(ctx, r)
}

// while runs a contestant in a goroutine for as long as do takes.
func (r run) while(ctx context.Context, contestant func(context.Context) error, do func() error) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() {
		err := contestant(ctx)
		if err != nil {
			r.fail(err)
		}
		ended <- err
	}()
	err := do()
	stop()
	return errors.Join(err, <-ended)
}

// serve calls runModule with a module that has default settings, and closes it.
func (r run) serve(ctx context.Context, input string, runModule func(context.Context, *persistence.Module) error, opts ...persistence.Option) error {
	m, err := persistence.New(append(opts, persistence.Kafka(kgo.SeedBrokers(r.brokers...), kgo.ConsumerGroup(r.Name), kgo.ConsumeTopics(input)),
		persistence.TransactionalIDPrefix(r.Name), persistence.Logger(slog.New(slog.DiscardHandler)))...)
	if err != nil {
		return err
	}
	return errors.Join(runModule(ctx, m), m.Close(context.Background()))
}

// await repeats a query every 5 ms until it returns true.
func (r run) await(ctx context.Context, what, query string, args ...any) error {
	for {
		var done bool
		err := r.pool.QueryRow(ctx, query, args...).Scan(&done)
		if err == nil && !done {
			err = sleep(ctx, 5*time.Millisecond)
		}
		if err != nil {
			return fmt.Errorf("waiting for %s: %w", what, err)
		}
		if done {
			return nil
		}
	}
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// unlessStopped returns nil for the error of a peer whose context has ended.
func unlessStopped(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}
