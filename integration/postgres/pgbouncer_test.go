package postgres_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/postgres"
)

// pgBouncerAdvice is the parameter that makes pgx work without prepared statements.
const pgBouncerAdvice = "default_query_exec_mode=exec"

func TestPgBouncer(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	server := pgtest.Controlled(t)
	addr, err := server.PgBouncer(t.Context())
	pgtest.Check(t, err)
	for name, test := range map[string]func(t *testing.T, p *pipeline, defaultModeURL string){
		"faults":              testPgBouncerFaults,
		"prepared statements": testPgBouncerPreparedStatements,
	} {
		t.Run(name, func(t *testing.T) {
			direct, err := server.NewDatabase(t.Context())
			require.NoError(t, err)
			url := withHost(t, direct, addr)
			synctest.Test(t, func(t *testing.T) {
				test(t, newPipeline(t, withParameter(t, url, "default_query_exec_mode", "exec"), 1), url)
			})
		})
	}

	// PgBouncer answers for a server that is down, and makes clients wait. That needs real time.
	t.Run("database crash", func(t *testing.T) {
		direct, err := server.NewDatabase(t.Context())
		require.NoError(t, err)
		p := newPipeline(t, withParameter(t, withHost(t, direct, addr), "default_query_exec_mode", "exec"), 1)
		sink, relay := p.runSink(p.newMember()), p.runRelay(p.relays.newMember())
		statement := sink.link.next(sinkApply, freezeBefore)
		p.produce()
		statement.await()
		require.NoError(t, server.Crash(t.Context()))
		statement.release()
		p.eventually("Health reports the outage", func() bool {
			sink.running()
			return sink.external().Err != nil
		})
		require.NoError(t, server.Resume(t.Context()))
		p.eventually("PgBouncer has reconnected", func() bool { return p.db.Ping(p.Ctx) == nil })
		p.awaitExact(sink, relay)
	})
}

func testPgBouncerFaults(t *testing.T, p *pipeline, _ string) {
	require.NoError(t, postgres.Migrate(p.Ctx, p.db), "a second migration")
	sink, relay := p.runSink(p.newMember()), p.runRelay(p.relays.newMember())
	p.enqueue()
	p.produce()
	p.awaitExact(sink, relay)
	for _, r := range p.Read(p.output, 0) {
		if string(r.Key) == "enqueued" {
			require.Equal(t, kgo.RecordHeader{Key: "binary", Value: []byte{0, '\\', 0xff}}, r.Headers[0])
		}
	}

	for _, a := range []action{loseAnswer, cutBefore} {
		commit, deletion := sink.link.next(sinkCommit, a), relay.link.next("DELETE FROM", a)
		p.produce()
		commit.await()
		deletion.await()
		p.awaitExact(sink, relay)
	}

	// A frozen owner holds the lock on the position. Its successor ends its session, and it wakes up later.
	commit := sink.link.next(sinkCommit, freezeBefore)
	p.produce()
	commit.await()
	zombie, heartbeats := sink, sink.makeZombie()
	sink = p.runSink(p.newMember())
	p.produce()
	p.awaitExact(sink, relay)
	commit.release()
	time.Sleep(time.Second)
	heartbeats.Release()
	require.NoError(t, zombie.stop())
	p.awaitExact(sink, relay)

	// The relay is killed between publishing and deleting, and the sink in a transaction.
	deletion := relay.link.next("DELETE FROM", freezeBefore)
	p.enqueue()
	deletion.await()
	commit = sink.link.next(sinkCommit, freezeBefore)
	p.produce()
	commit.await()
	relay.crash()
	sink.crash()
	p.awaitExact(p.runSink(p.newMember()), p.runRelay(p.relays.newMember()))

	// Other clients share the server's connections, so no setting may outlast its transaction.
	for range queryOne[int](p.fixture, `SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()`) {
		tx, err := newPool(t, p.url).Begin(p.Ctx) // occupies one of them
		require.NoError(t, err)
		defer tx.Rollback(p.Ctx)
		var changed []string
		// Each transaction resets the value of transaction_isolation, but not its source.
		require.NoError(t, tx.QueryRow(p.Ctx, `SELECT array_agg(name) FROM pg_settings WHERE source = 'session' AND name <> 'transaction_isolation'`).Scan(&changed))
		require.Subset(t, []string{"application_name", "client_encoding", "DateStyle", "TimeZone", "standard_conforming_strings"}, changed,
			"only those that PgBouncer sets")
	}
}

// In pgx's default mode, a new client connection prepares statements that the server's connection already has.
func testPgBouncerPreparedStatements(t *testing.T, p *pipeline, defaultModeURL string) {
	requireAdvice := func(m *member) {
		t.Helper()
		p.eventually("Run returns", func() bool {
			m.pool.Reset()
			p.produce()
			time.Sleep(300 * time.Millisecond)
			return isClosed(m.done)
		})
		require.ErrorContains(t, m.wait(), pgBouncerAdvice)
	}
	inDefaultMode := func(m *member) *member {
		m.pool = newPool(t, defaultModeURL)
		return m
	}
	pool := newPool(t, defaultModeURL)
	var err error
	p.eventually("Migrate fails", func() bool {
		pool.Reset()
		err = postgres.Migrate(p.Ctx, pool)
		return err != nil
	})
	require.ErrorContains(t, err, pgBouncerAdvice)
	requireAdvice(p.runSink(inDefaultMode(p.newMember())))
	requireAdvice(p.runRelay(inDefaultMode(p.relays.newMember())))

	// The error is not blamed on an event if it arises in Apply.
	requireAdvice(p.newMember().startSink(postgres.Sink{DeadLetters: p.output, Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
		if _, err := tx.Exec(ctx, `SELECT $1::integer`, pgx.QueryExecModeCacheStatement, 1); err != nil {
			return err
		}
		return p.applyAndEmit(ctx, tx, events)
	}}))

	p.awaitExact(p.runSink(p.newMember()), p.runRelay(p.relays.newMember()))
}
