// Package postgres measures the PostgreSQL sink and the outbox relay. Each case starts a server with fsync on, or uses a new
// database on that of POSTGRES_URL. Each run of a contestant gets new tables, a new process and a new group.
// Package contest describes the rounds. CPU time and memory are those of that process, without the server's.
//
// In postgres-sink both contestants call the manual's Apply, which sends one upsert per event in a pgx.Batch. Both have one
// goroutine for each of four partitions, and transactions of at most 500 events. The peer has no fence and stores no position:
// it commits its offsets to Kafka in the background. The clock runs from the moment when every partition has its first batch
// until the table has all events. Each key's total is checked.
//
// In postgres-relay both contestants publish batches of 5,000 rows from a backlog.
// The peer reads a table with a bigint key, produces without a transaction, and deletes the rows. The
// clock runs from the first produced row until the outbox is empty. Each row must arrive once, and in the order of its key.
package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/contest"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/integration/pgtest"
)

const (
	partitions = 4
	keys       = 10_000
	runTimeout = 5 * time.Minute
)

// scenario is the definition of a case.
type scenario struct {
	name    string
	measure func(session, context.Context) error
}

var scenarios = []scenario{
	{"postgres-sink", session.compareSinks},
	{"postgres-relay", session.compareRelays},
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
	if err == nil && os.Getenv("POSTGRES_URL") == "" { // leave an existing server's settings alone
		err = postponeCheckpoints(ctx, conn)
	}
	if err = errors.Join(err, conn.Close(ctx)); err != nil {
		return err
	}
	if !durable {
		return errors.New("the PostgreSQL server has fsync or synchronous_commit off; turn both on, or unset POSTGRES_URL")
	}
	return s.measure(session{Env: env, name: s.name, url: url, server: fmt.Sprint("PostgreSQL ", version)}, ctx)
}

// postponeCheckpoints keeps the filling of a large backlog from starting a checkpoint in some of the rounds.
func postponeCheckpoints(ctx context.Context, conn *pgx.Conn) error {
	for _, statement := range []string{`ALTER SYSTEM SET max_wal_size = '8GB'`, `ALTER SYSTEM SET min_wal_size = '2GB'`, `SELECT pg_reload_conf()`} {
		if _, err := conn.Exec(ctx, statement); err != nil {
			return fmt.Errorf("%s: %w", statement, err)
		}
	}
	return nil
}

// session is one run of a scenario.
type session struct {
	bench.Env
	name   string
	url    string // of the database
	server string // its product and version, which become part of a peer's name
}

// compare runs a contest between one of this library's programs and a peer's.
func (c session) compare(ctx context.Context, of contest.Contest, ours, peer string, measure func(r run, ctx context.Context, events int) (contest.Sample, error)) error {
	contestant := func(name string, spec memberSpec) contest.Contestant {
		return contest.Contestant{Name: name, Run: func(ctx context.Context, events int) (sample contest.Sample, err error) {
			err = c.withRun(ctx, spec, func(ctx context.Context, r run) error {
				sample, err = measure(r, ctx, events)
				return err
			})
			return sample, err
		}}
	}
	of.Name, of.Contestants = c.name, []contest.Contestant{
		contestant("ours", memberSpec{Program: ours, Profile: c.Profile}), contestant(peer+" on "+c.server, memberSpec{Program: peer})}
	if b := c.Baseline; b != nil && b.HasAllPrograms {
		baseline := contestant(b.Name(), memberSpec{Program: ours, executable: b.Executable})
		baseline.IsBaseline = true
		of.Contestants = append(of.Contestants, baseline)
	}
	return of.Run(ctx, c.Env)
}

// run is the environment of one run of a contestant.
type run struct {
	*kafka.Topics // its name is also the group
	spec          memberSpec
	pool          *pgxpool.Pool
}

const resetTables = `DROP SCHEMA IF EXISTS persistence CASCADE;
	DROP TABLE IF EXISTS totals, plain_outbox;
	CREATE TABLE totals (customer text PRIMARY KEY, cents bigint NOT NULL);
	CREATE TABLE plain_outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, topic text NOT NULL, key bytea, value bytea)`

// withRun calls do with empty tables. Its context ends after runTimeout.
func (c session) withRun(ctx context.Context, spec memberSpec, do func(context.Context, run) error) (err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, runTimeout, fmt.Errorf("timed out after %v", runTimeout))
	defer cancel()
	r := run{spec: spec}
	if r.pool, err = pgxpool.New(ctx, c.url); err != nil {
		return err
	}
	defer r.pool.Close()
	if _, err := r.pool.Exec(ctx, resetTables); err != nil {
		return fmt.Errorf("creating the tables: %w", err)
	}
	_, _ = r.pool.Exec(ctx, "CHECKPOINT") // so that none is due during the run; an existing server may not permit it
	if err := c.migrate(ctx, spec.executable); err != nil {
		return err
	}
	if r.Topics, err = kafka.NewTopics(c.Brokers, "postgres"); err != nil {
		return err
	}
	defer func() { err = errors.Join(r.ExplainTimeout(ctx, err), r.Close()) }()
	r.spec.Brokers, r.spec.URL, r.spec.Group = c.Brokers, c.url, r.Name
	return do(ctx, r)
}

// migrate creates the library's tables in a process of the executable, so that the baseline gets the schema of its revision.
func (c session) migrate(ctx context.Context, executable string) error {
	r := run{spec: memberSpec{Program: migration, URL: c.url, executable: executable}}
	return r.while(ctx, func(ctx context.Context, p *peer.Process) error {
		_, err := p.Await(ctx, "the migration")
		return err
	})
}

// while runs the contestant's process for as long as do takes.
func (r run) while(ctx context.Context, do func(context.Context, *peer.Process) error) error {
	cmd, err := Child.CommandOf(r.spec.executable, r.spec)
	if err != nil {
		return err
	}
	return peer.RunCommand(ctx, cmd, do)
}

// await repeats a query every 20 ms until it returns true.
func (r run) await(ctx context.Context, what, query string, args ...any) error {
	for {
		var done bool
		err := r.pool.QueryRow(ctx, query, args...).Scan(&done)
		if err == nil && !done {
			err = sleep(ctx, 20*time.Millisecond)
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
