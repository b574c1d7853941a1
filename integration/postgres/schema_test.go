package postgres_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/postgres"
)

// describeSchema returns the columns, constraints, indexes, storage options and initial rows of the library's tables.
func (f *fixture) describeSchema(name string) string {
	f.Helper()
	parts := queryAll[string](f, `SELECT concat_ws(' ', table_name, column_name, data_type, is_nullable, is_identity, column_default) FROM information_schema.columns WHERE table_schema::text = $1
		UNION ALL SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace = $1::text::regnamespace
		UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname::text = $1
		UNION ALL SELECT relname || reloptions::text FROM pg_class WHERE relnamespace = $1::text::regnamespace AND reloptions IS NOT NULL
		UNION ALL SELECT v::text FROM `+name+`.schema_version v UNION ALL SELECT (to_jsonb(r) - 'id')::text FROM `+name+`.relay r`, name)
	slices.Sort(parts)
	return strings.ReplaceAll(strings.Join(parts, "\n"), name+".", "")
}

func TestSchemaIsTheSameHoweverCreated(t *testing.T) {
	f := inRealTime(t, 1)
	want := f.describeSchema("persistence")
	require.Contains(t, want, "outbox_waiting")

	// A snapshot from before the lock would miss the winner's tables.
	pool := newPool(t, f.url, func(c *pgxpool.Config) { c.ConnConfig.RuntimeParams["default_transaction_isolation"] = "serializable" })
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() { assert.NoError(t, postgres.Schema("at_once").Migrate(f.Ctx, pool)) })
	}
	wg.Wait()
	require.Equal(t, want, f.describeSchema("at_once"))

	scripts, err := postgres.Schema("by_hand").Migrations()
	require.NoError(t, err)
	for _, script := range scripts {
		f.exec(script)
	}
	require.NoError(t, postgres.Schema("by_hand").Migrate(f.Ctx, f.db))
	require.Equal(t, want, f.describeSchema("by_hand"))

	// A failure leaves nothing behind.
	f.exec(`CREATE SCHEMA taken; CREATE TABLE taken.outbox ()`)
	require.ErrorContains(t, postgres.Schema("taken").Migrate(f.Ctx, f.db), `"outbox" already exists`)
	require.Equal(t, []string{"outbox"}, queryAll[string](f, `SELECT tablename::text FROM pg_tables WHERE schemaname = 'taken'`))
}

func TestSchemaNamesStayText(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		var want []string
		for name, mode := range map[string]pgx.QueryExecMode{
			"Persistence":                      pgx.QueryExecModeExec,
			strings.Repeat("é", 31) + "x":      pgx.QueryExecModeCacheStatement,
			`a.b "persistence" 'c' $1 %d \`:    pgx.QueryExecModeCacheStatement,
			"\"; $2 $9 $$ ' /* -- \n@x e'\\\"": pgx.QueryExecModeSimpleProtocol,
		} {
			schema, g := postgres.Schema(name), f.withOtherGroup(1)
			m := g.newMember(func(c *pgxpool.Config) { c.ConnConfig.DefaultQueryExecMode = mode })
			require.NoError(t, schema.Migrate(f.Ctx, m.pool), name)
			require.NoError(t, schema.Migrate(f.Ctx, m.pool), name)
			require.NoError(t, pgx.BeginFunc(f.Ctx, m.pool, func(tx pgx.Tx) error {
				return schema.Enqueue(f.Ctx, tx, append(relayRecords(name), &kgo.Record{Topic: g.State})...)
			}), name)
			require.Equal(t, 2, queryOne[int](f, `SELECT count(*) FROM `+pgx.Identifier{name}.Sanitize()+`.outbox`), name)
			f.followRelayAdvice(m.runRelay(postgres.Relay{Schema: schema}).wait())
			want = append(want, name)
			require.Equal(t, want, f.relayedValues(relayOutput))
		}
	})
}

func TestSchemaVersions(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		require.ErrorContains(t, f.newMember().runRelay(postgres.Relay{Schema: "absent"}).wait(), "call Migrate")

		f.exec(`UPDATE persistence.schema_version SET version = 2; ALTER TABLE persistence.outbox ADD COLUMN bytes integer, ADD COLUMN n integer`)
		require.NoError(t, postgres.Migrate(f.Ctx, f.db))
		require.Equal(t, 2, queryOne[int](f, `SELECT version FROM persistence.schema_version`))
		f.enqueueValues("a")
		m := f.runRelay()
		m.awaitRelayed("a")
		require.NoError(t, m.stop())

		f.exec(`UPDATE persistence.schema_version SET compatible = 2`)
		require.ErrorContains(t, postgres.Migrate(f.Ctx, f.db), "upgrade the library")
		require.ErrorContains(t, f.runRelay().wait(), "upgrade the library")
	})
}

// newSchemaRole creates a role without privileges, and returns its name and the option with which a pool logs in as it.
func (f *fixture) newSchemaRole() (string, func(*pgxpool.Config)) {
	f.Helper()
	name, password := "role_"+strings.ToLower(rand.Text()), rand.Text()
	f.exec(fmt.Sprintf(`CREATE ROLE %s LOGIN PASSWORD '%s'`, name, password))
	f.Cleanup(func() { f.exec(`DROP OWNED BY ` + name + `; DROP ROLE ` + name) })
	return name, func(c *pgxpool.Config) { c.ConnConfig.User, c.ConnConfig.Password = name, password }
}

func TestSchemaThatExistsNeedsNoDatabasePrivilege(t *testing.T) {
	f := inRealTime(t, 1)
	role, login := f.newSchemaRole()
	pool := newPool(t, f.url, login)
	require.ErrorContains(t, postgres.Schema("granted").Migrate(f.Ctx, pool), "permission denied for database")
	f.exec(`CREATE SCHEMA granted; CREATE SCHEMA by_hand; GRANT USAGE, CREATE ON SCHEMA granted, by_hand TO ` + role)
	require.NoError(t, postgres.Schema("granted").Migrate(f.Ctx, pool))

	scripts, err := postgres.Schema("by_hand").Migrations()
	require.NoError(t, err)
	_, withoutFirstLine, _ := strings.Cut(scripts[0], "\n")
	_, err = pool.Exec(f.Ctx, withoutFirstLine)
	require.NoError(t, err)

	f.exec(`GRANT USAGE ON SCHEMA persistence TO ` + role + `; GRANT SELECT ON persistence.schema_version TO ` + role)
	require.NoError(t, postgres.Migrate(f.Ctx, pool), "the tables are up to date")
}

// The grants of the manual are sufficient, and each is necessary.
func TestSchemaGrants(t *testing.T) {
	// runUntil returns the error of m's Run, after stopping it if done returns true first.
	runUntil := func(m *member, done func() bool) error {
		m.f.eventually("Run has failed or done its work", func() bool { return isClosed(m.done) || done() })
		return m.stop()
	}
	for name, user := range map[string]struct {
		grants []string
		work   func(f *fixture, m *member) error
	}{
		"writer": {[]string{"INSERT ON persistence.outbox"}, func(f *fixture, m *member) error {
			return pgx.BeginFunc(f.Ctx, m.pool, func(tx pgx.Tx) error { return postgres.Enqueue(f.Ctx, tx, relayRecords("a")...) })
		}},
		"sink": {[]string{"SELECT ON persistence.schema_version", "SELECT ON persistence.positions", "INSERT ON persistence.positions",
			"UPDATE ON persistence.positions", "INSERT ON persistence.outbox"}, func(f *fixture, m *member) error {
			f.Produce(0, "a")
			s := postgres.Sink{Name: f.Group, Pool: m.pool, Apply: func(_ context.Context, tx *postgres.Tx, events []*kgo.Record) error {
				tx.Emit(events[0], relayRecords("a")[0])
				return nil
			}}
			return runUntil(m.start(s.Run, persistence.SnapshotTopic(""), persistence.Stateless()), func() bool { return f.outboxWaiting() > 0 })
		}},
		"relay": {[]string{"SELECT ON persistence.schema_version", "SELECT ON persistence.relay", "UPDATE ON persistence.relay",
			"SELECT ON persistence.outbox", "INSERT ON persistence.outbox", "DELETE ON persistence.outbox", "UPDATE (error) ON persistence.outbox"}, func(f *fixture, m *member) error {
			f.exec(`UPDATE persistence.relay SET publisher = '', batch = 0; INSERT INTO persistence.outbox (topic) VALUES ('published'), ('not a name')`)
			// Once its batch is published, the database forgets it, and the loss is accepted.
			loseBatch := sync.OnceFunc(func() { f.exec(`UPDATE persistence.relay SET batch = 0, accept_lost = 1`) })
			return runUntil(m.runRelay(postgres.Relay{SetAside: true}), func() bool {
				if f.outboxWaiting() == 0 {
					loseBatch()
				}
				return queryOne[bool](f, `SELECT batch = 1 AND EXISTS (SELECT FROM persistence.outbox WHERE error = 'lost') FROM persistence.relay`)
			})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				role, login := f.newSchemaRole()
				work := func() error {
					f.exec(`DELETE FROM persistence.outbox`)
					g := f.withOtherGroup(1)
					return user.work(g, g.newMember(login))
				}
				grants := append(user.grants, "USAGE ON SCHEMA persistence")
				for _, grant := range grants {
					f.exec(`GRANT ` + grant + ` TO ` + role)
				}
				require.NoError(t, work())
				for _, grant := range grants {
					f.exec(`REVOKE ` + grant + ` FROM ` + role)
					require.ErrorContains(t, work(), "permission denied", grant)
					f.exec(`GRANT ` + grant + ` TO ` + role)
				}
			})
		})
	}
}
