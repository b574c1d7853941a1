package postgres_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// failover is a pipeline in virtual time, on servers that the test controls.
type failover struct {
	*pipeline
	primary, replica       *pgtest.Server
	primaryURL, replicaURL string
	replicaDB              *pgxpool.Pool

	calls   chan func(context.Context) error // see outside
	results chan error
}

// The cases run one after another on one server and database, because creating those takes most of the time.
func TestFailover(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	primary := pgtest.Controlled(t)
	url, err := primary.NewDatabase(t.Context())
	require.NoError(t, err)
	for _, c := range []struct {
		name       string
		partitions int32
		test       func(*testing.T, *failover)
	}{
		{"lagging replica", 2, testFailoverToLaggingReplica},
		{"standby", 1, testFailoverWaitsForPromotionOfStandby},
		{"standby with an empty outbox", 1, testRelayOnStandbyThatDoesNotReplay},
		{"split brain", 2, testFailoverWithSplitBrain},
		{"crash and restart", 1, testDatabaseCrashAndRestart},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := &failover{primary: primary, primaryURL: url, calls: make(chan func(context.Context) error), results: make(chan error)}
			defer f.reset(t)
			defer close(f.calls)
			go func() {
				for call := range f.calls {
					ctx, cancel := context.WithTimeout(t.Context(), kit.Timeout)
					f.results <- call(ctx)
					cancel()
				}
			}()
			synctest.Test(t, func(t *testing.T) {
				f.pipeline = newPipeline(t, url, c.partitions)
				c.test(t, f)
			})
		})
	}
}

// reset leaves a running primary with an empty database, and no replica.
func (f *failover) reset(t *testing.T) {
	if f.replica != nil {
		require.NoError(t, f.replica.Close())
	}
	db := newPool(t, f.primaryURL)
	if db.Ping(t.Context()) != nil {
		require.NoError(t, f.primary.Resume(t.Context()))
	}
	_, err := db.Exec(t.Context(), `DROP SCHEMA persistence CASCADE; DROP TABLE applied`)
	require.NoError(t, err)
}

// outside makes a call outside the bubble, where servers must be controlled. The virtual clock stands still meanwhile.
func (f *failover) outside(call func(context.Context) error) {
	f.Helper()
	f.calls <- call
	require.NoError(f, <-f.results)
}

func (f *failover) startReplica() {
	f.Helper()
	f.outside(func(ctx context.Context) (err error) {
		f.replica, err = f.primary.Replica(ctx)
		return err
	})
	f.replicaURL = withHost(f, f.primaryURL, f.replica.Addr())
	f.replicaDB = newPool(f, f.replicaURL)
}

// onReplica runs statements on the replica, one by one.
func (f *failover) onReplica(statements ...string) {
	f.Helper()
	for _, sql := range append([]string{`SET statement_timeout = '60s'`}, statements...) {
		_, err := f.replicaDB.Exec(f.Ctx, sql)
		require.NoError(f, err, sql)
	}
}

// waitUntil returns a statement that waits for a condition, in real time.
func waitUntil(condition string) string {
	return `DO $$ BEGIN WHILE NOT (` + condition + `) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$`
}

// stopReplication lets the replica catch up, and then disconnects it, so that it lacks everything that follows.
func (f *failover) stopReplication() {
	f.Helper()
	end := queryOne[string](f.fixture, `SELECT pg_current_wal_flush_lsn()::text`)
	f.onReplica(waitUntil(`pg_last_wal_replay_lsn() >= '`+end+`' AND EXISTS (SELECT FROM pg_stat_wal_receiver)`),
		`ALTER SYSTEM SET primary_conninfo = ''`, `SELECT pg_reload_conf()`, waitUntil(`NOT EXISTS (SELECT FROM pg_stat_wal_receiver)`))
}

// promote makes the replica the database that the test checks.
func (f *failover) promote() {
	f.Helper()
	f.outside(f.replica.Promote)
	f.useDatabase(f.replicaURL)
}

// withBothHosts gives a member a pool that tries the primary and then the replica.
func (f *failover) withBothHosts(m *member, sessionAttrs string) *member {
	both := withHost(f, f.primaryURL, f.primary.Addr()+","+f.replica.Addr())
	m.pool = newPool(f, withParameter(f, both, "target_session_attrs", sessionAttrs))
	return m
}

// awaitOutage waits until each member reports an outage that mentions text.
func (f *failover) awaitOutage(text string, members ...*member) {
	f.Helper()
	for _, m := range members {
		f.eventually("Health reports "+text, func() bool {
			m.running()
			h := m.external()
			return h.Err != nil && !h.Held && strings.Contains(h.Err.Error(), text) && m.module.Health().Ready() != nil
		})
	}
}

// awaitHold waits until a relay holds for the given number of rows, and returns its error.
func (f *failover) awaitHold(relay *member, rows string) (text string) {
	f.Helper()
	f.eventually("the relay holds", func() bool {
		relay.running()
		h := relay.external()
		text = fmt.Sprint(h.Err)
		return h.Held && strings.Contains(text, "lacks "+rows)
	})
	return text
}

func testFailoverToLaggingReplica(t *testing.T, f *failover) {
	f.startReplica()
	sink := f.runSink(f.withBothHosts(f.newMember(), "read-write"))
	relay := f.runRelay(f.withBothHosts(f.relays.newMember(), "read-write"))
	f.produce()
	f.enqueue()
	f.awaitExact(sink, relay)

	// The replica lacks three batches or more. Sinks can emit their rows again, except for the enqueued one.
	f.stopReplication()
	for _, write := range []func(){f.produce, f.enqueue, f.produce} {
		write()
		f.awaitExact(sink, relay)
	}
	published := f.outputs()
	f.outside(f.primary.Crash)
	f.awaitOutage("connect", sink, relay)
	f.promote()
	require.Len(t, f.applied(), 4, "the replica has lagged")

	f.awaitTable(sink) // no new event is needed
	f.produce()
	f.enqueue()
	f.awaitTable(sink)
	time.Sleep(5 * time.Second)
	advice := f.awaitHold(relay, "1 row")
	require.Equal(t, published, f.outputs())

	f.exec(regexp.MustCompile(`UPDATE ".*`).FindString(advice))
	f.awaitExact(sink, relay)
	sink.awaitReady()
	relay.awaitReady()
}

func testRelayOnStandbyThatDoesNotReplay(t *testing.T, f *failover) {
	f.startReplica()
	relay := f.runRelay(f.withBothHosts(f.relays.newMember(), "primary"))
	f.enqueue()
	relay.awaitEmptyOutbox()
	require.NoError(t, relay.stop())
	f.stopReplication()
	f.enqueue()

	relay = f.runRelay(f.withBothHosts(f.relays.newMember(), "standby"))
	f.awaitOutage("connect the relay to the primary", relay)
	require.NoError(t, relay.stop())
	f.runRelay(f.withBothHosts(f.relays.newMember(), "primary")).awaitEmptyOutbox()
}

func testFailoverWaitsForPromotionOfStandby(t *testing.T, f *failover) {
	f.startReplica()
	sink := f.runSink(f.withBothHosts(f.newMember(), "any"))
	relay := f.runRelay(f.withBothHosts(f.relays.newMember(), "any"))
	f.produce()
	f.awaitExact(sink, relay)
	f.stopReplication()
	f.produce()
	f.awaitExact(sink, relay)

	f.outside(f.primary.Crash)
	f.produce()
	f.awaitOutage("read-only", sink, relay)

	// Members that start on a standby wait too, and can be stopped.
	require.NoError(t, sink.stop())
	require.NoError(t, relay.stop())
	sink = f.runSink(f.withBothHosts(f.newMember(), "any"))
	relay = f.runRelay(f.withBothHosts(f.relays.newMember(), "any"))
	f.awaitOutage("read-only", sink, relay)

	f.promote()
	f.awaitExact(sink, relay) // the replay ends the hold without an operator
	sink.awaitReady()
	relay.awaitReady()
}

func testFailoverWithSplitBrain(t *testing.T, f *failover) {
	f.startReplica()
	oldSink, oldRelay := f.runSink(f.newMember()), f.runRelay(f.relays.newMember())
	f.produce()
	f.awaitExact(oldSink, oldRelay)

	// Both databases have this row, and the old primary goes on.
	require.NoError(t, oldRelay.stop())
	f.enqueue()
	f.stopReplication()
	f.outside(f.replica.Promote)
	oldRelay = f.runRelay(f.relays.newMember())
	f.produce()
	f.awaitExact(oldSink, oldRelay)

	// Each database gets one partition's events, and the relay moves to the one that lacks published rows.
	old := *f.fixture
	f.useDatabase(f.replicaURL)
	sink := f.runSink(f.newMember())
	f.produce()
	f.eventually("the new primary has one partition", func() bool { return len(f.applied()) == 6+2 })
	require.NoError(t, oldRelay.stop())
	relay := f.runRelay(f.relays.newMember())
	f.awaitHold(relay, "")
	require.NoError(t, oldSink.stop())
	f.awaitExact(sink, relay)
	require.NoError(t, sink.stop())
	require.NoError(t, relay.stop())

	// Now each connection leads to a random database, and lasts for a few statements.
	router := newRandomRouter(t, f.replicaURL, f.primaryURL)
	sink, relay = f.runSink(f.newMember(router.configure)), f.runRelay(f.relays.newMember(router.configure))
	target := len(f.applied()) + 20
	for round := 0; len(old.applied()) < target || len(f.applied()) < target || len(f.outputs()["0"]) < target/2; round++ {
		require.Less(t, round, 300, "both databases and the outputs make progress")
		sink.running()
		relay.running()
		f.produce()
		time.Sleep(500 * time.Millisecond)
	}
	router.keepFirst()
	sink.pool.Reset()
	relay.pool.Reset()
	f.awaitExact(sink, relay)
}

// randomRouter sends new connections to random servers, and closes used connections at random.
type randomRouter struct {
	mu    sync.Mutex
	rng   *rand.Rand
	ports []uint16
}

func newRandomRouter(t *testing.T, urls ...string) *randomRouter {
	r := &randomRouter{rng: rand.New(rand.NewPCG(1, 2))}
	for _, url := range urls {
		c, err := pgx.ParseConfig(url)
		require.NoError(t, err)
		r.ports = append(r.ports, c.Port)
	}
	return r
}

func (r *randomRouter) configure(c *pgxpool.Config) {
	c.BeforeConnect = func(_ context.Context, c *pgx.ConnConfig) error {
		r.mu.Lock()
		defer r.mu.Unlock()
		c.Port = r.ports[r.rng.IntN(len(r.ports))]
		return nil
	}
	c.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) {
		r.mu.Lock()
		defer r.mu.Unlock()
		return len(r.ports) == 1 || r.rng.IntN(5) > 0, nil
	}
}

// keepFirst sends all new connections to the first server.
func (r *randomRouter) keepFirst() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ports = r.ports[:1]
}

func testDatabaseCrashAndRestart(t *testing.T, f *failover) {
	sink, relay := f.runSink(f.newMember()), f.runRelay(f.relays.newMember())
	f.produce()
	f.awaitExact(sink, relay)

	// The crash finds the relay between publishing and deleting, and the sink about to commit.
	deletion := relay.link.next("DELETE FROM", freezeBefore)
	f.enqueue()
	deletion.await()
	commit := sink.link.next(sinkCommit, freezeBefore)
	f.produce()
	commit.await()
	f.outside(f.primary.Crash)
	deletion.release()
	commit.release()
	f.produce()
	f.awaitOutage("connect", sink, relay)

	f.outside(f.primary.Resume)
	f.useDatabase(f.primaryURL)
	f.awaitExact(sink, relay)
	sink.awaitReady()
	relay.awaitReady()
}
