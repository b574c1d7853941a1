package postgres_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/postgres"
)

// fixture is a migrated database, and an in-process Kafka cluster of three brokers with one test's topics.
type fixture struct {
	*kit.Env
	cluster *kfake.Cluster
	url     string
	db      *pgxpool.Pool // for the test's own statements; it has no faults
}

// newFixture creates a fixture on the database at url. It works in real time and in a synctest bubble.
func newFixture(t *testing.T, url string, partitions int32, opts ...kfake.Opt) *fixture {
	t.Helper()
	backend, cluster := kit.Virtual(t, append([]kfake.Opt{kfake.GroupMinSessionTimeout(100 * time.Millisecond)}, opts...)...)
	f := &fixture{Env: kit.NewEnv(t, backend, partitions), cluster: cluster, url: url, db: newPool(t, url)}
	ctx, cancel := context.WithCancel(context.Background()) // kit's context would expire after five virtual minutes
	t.Cleanup(cancel)
	f.Ctx = ctx
	require.NoError(t, postgres.Migrate(ctx, f.db))
	return f
}

// unusedDatabases holds the URLs of databases that tests have finished with.
var unusedDatabases = make(chan string, 64)

// emptyDatabase is like pgtest.Database, but reuses databases, because creating one costs more than most tests. The test must
// change nothing outside the database's schemas.
func emptyDatabase(t *testing.T) (url string) {
	t.Helper()
	tier.Long(t)
	select {
	case url = <-unusedDatabases:
	default:
		url = pgtest.Database(t)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), kit.Timeout)
		defer cancel()
		conn, err := pgx.Connect(ctx, url)
		require.NoError(t, err)
		defer conn.Close(ctx)
		_, err = conn.Exec(ctx, `SELECT pg_terminate_backend(pid) FROM pg_stat_activity
				WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid();
			DO $$DECLARE s name; BEGIN
				FOR s IN SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)' LOOP
					EXECUTE format('DROP SCHEMA %I CASCADE', s);
				END LOOP;
			END$$;
			CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC`)
		require.NoError(t, err)
		select {
		case unusedDatabases <- url:
		default:
		}
	})
	return url
}

// inRealTime returns a fixture with an empty database, and makes the test parallel.
func inRealTime(t *testing.T, partitions int32) *fixture {
	t.Helper()
	t.Parallel()
	return newFixture(t, emptyDatabase(t), partitions)
}

// inVirtualTime is like inRealTime, but calls test in a synctest bubble. The clock stands still while a statement runs, so no
// statement may wait for something that takes virtual time.
func inVirtualTime(t *testing.T, partitions int32, test func(t *testing.T, f *fixture)) {
	t.Helper()
	t.Parallel()
	url := emptyDatabase(t)
	synctest.Test(t, func(t *testing.T) { test(t, newFixture(t, url, partitions)) })
}

// newPool returns a pool that is closed when the test ends. In a bubble, it must be created inside.
func newPool(t testing.TB, url string, configure ...func(*pgxpool.Config)) *pgxpool.Pool {
	t.Helper()
	config, err := pgxpool.ParseConfig(url)
	require.NoError(t, err)
	config.MaxConns = 4
	for _, c := range configure {
		c(config)
	}
	pool, err := pgxpool.NewWithConfig(context.Background(), config)
	require.NoError(t, err)
	t.Cleanup(pool.Close)
	return pool
}

// exec runs a statement, or several if there are no arguments.
func (f *fixture) exec(sql string, args ...any) {
	f.Helper()
	_, err := f.db.Exec(f.Ctx, sql, args...)
	require.NoError(f, err, sql)
}

// queryAll returns the only column of a query's rows.
func queryAll[T any](f *fixture, sql string, args ...any) []T {
	f.Helper()
	rows, _ := f.db.Query(f.Ctx, sql, args...)
	all, err := pgx.CollectRows(rows, pgx.RowTo[T])
	require.NoError(f, err, sql)
	return all
}

// queryOne returns a query's only value.
func queryOne[T any](f *fixture, sql string, args ...any) T {
	f.Helper()
	all := queryAll[T](f, sql, args...)
	require.Len(f, all, 1, sql)
	return all[0]
}

// eventually is like Eventually, but polls less and less often, because a query takes real time even in a bubble.
func (f *fixture) eventually(what string, condition func() bool) {
	f.Helper()
	start := time.Now()
	for !condition() {
		if time.Since(start) > kit.Timeout {
			f.Fatalf("%s: timed out after %v", what, kit.Timeout)
		}
		time.Sleep(5*time.Millisecond + time.Since(start)/8)
	}
}

// member is one process: a module and a pool, each with a network in which the test can inject faults.
type member struct {
	f      *fixture
	module *persistence.Module // nil until start
	pool   *pgxpool.Pool
	link   *link        // to the database
	kafka  *kit.Network // to the brokers
	log    *kit.LogRecorder

	cancel context.CancelFunc
	done   chan struct{} // closed when the function passed to start has returned
	err    error
}

// newMember returns a member that has not started, so that the test can add faults first.
func (f *fixture) newMember(configure ...func(*pgxpool.Config)) *member {
	f.Helper()
	m := &member{f: f, link: newLink(f), kafka: f.NewNetwork(), log: f.LogRecorder(), done: make(chan struct{})}
	m.pool = newPool(f, f.url, append(configure, m.link.configure)...)
	f.Cleanup(m.link.close) // before the pool waits for its connections
	return m
}

// start creates a module with the fixture's topics and then opts, and calls run in a new goroutine. run is the method Run of
// a Relay, or the like; a Sink needs other options, which startSink adds.
func (m *member) start(run func(context.Context, *persistence.Module) error, opts ...persistence.Option) *member {
	m.f.Helper()
	kafka := []kgo.Opt{m.kafka.Opt(), kgo.SessionTimeout(6 * time.Second), kgo.FetchMaxWait(500 * time.Millisecond)}
	var err error
	m.module, err = persistence.New(m.f.Options(kafka, append([]persistence.Option{persistence.Logger(m.log.Logger()), persistence.RevokeTimeout(3 * time.Second)}, opts...)...)...)
	require.NoError(m.f, err)
	ctx, cancel := context.WithCancel(m.f.Ctx)
	m.cancel = cancel
	go func() {
		defer close(m.done)
		m.err = run(ctx, m.module)
	}()
	m.f.Cleanup(func() {
		m.link.heal()
		m.kafka.Heal()
		_ = m.stop()
	})
	return m
}

// stop shuts the member down gracefully, and returns the error of its Run.
func (m *member) stop() error {
	m.cancel()
	ctx, cancel := context.WithTimeout(context.Background(), kit.Timeout)
	defer cancel()
	_ = m.module.Close(ctx)
	<-m.done
	return m.err
}

// wait waits for Run to return by itself, closes the module, and returns the error of Run.
func (m *member) wait() error {
	m.f.Helper()
	kit.Await(m.f, m.done)
	return m.stop()
}

// running fails the test if Run has returned.
func (m *member) running() {
	m.f.Helper()
	select {
	case <-m.done:
		m.f.Fatalf("Run has returned: %v", m.err)
	default:
	}
}

// awaitReady waits until the member has joined its group and serves its partitions.
func (m *member) awaitReady() {
	m.f.Helper()
	m.f.eventually("the member is ready", func() bool { m.running(); return m.module.Health().Ready() == nil })
}

// crash permanently disconnects the member from both systems, and removes it from its group as the session timeout would.
func (m *member) crash() {
	m.f.Helper()
	id, _ := sealed.Open(m.module).Client().GroupMetadata()
	m.kafka.Cut()
	m.link.disconnect()
	m.cancel()
	if id != "" {
		m.f.Evict(id)
	}
}

// makeZombie removes the member from its group. It does not notice until the fault is released.
func (m *member) makeZombie() *kit.Fault { return m.kafka.MakeZombie(sealed.Open(m.module).Client()) }

// external returns the health that the member's first partition has reported, if any.
func (m *member) external() persistence.ExternalHealth {
	if all := m.module.Health().Partitions; len(all) > 0 && all[0].External != nil {
		return *all[0].External
	}
	return persistence.ExternalHealth{}
}
