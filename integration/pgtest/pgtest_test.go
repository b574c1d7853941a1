package pgtest

import (
	"net/url"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
)

func TestMain(m *testing.M) { os.Exit(Main(m)) }

// run runs a statement in the database of dbURL at addr.
func run(t *testing.T, dbURL, addr, sql string) (rows int64, err error) {
	u, err := url.Parse(dbURL)
	require.NoError(t, err)
	u.Host = addr
	conn, err := pgx.Connect(t.Context(), u.String())
	if err != nil {
		return 0, err
	}
	defer conn.Close(t.Context())
	tag, err := conn.Exec(t.Context(), sql)
	return tag.RowsAffected(), err
}

func TestControlledServer(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	s := Controlled(t)
	db, err := s.NewDatabase(ctx)
	require.NoError(t, err)
	rows := func(addr, sql string) int64 {
		t.Helper()
		n, err := run(t, db, addr, sql)
		require.NoError(t, err)
		return n
	}
	rows(s.Addr(), "CREATE TABLE t AS SELECT 1 AS n")

	require.ErrorContains(t, s.Resume(ctx), "is running")
	require.NoError(t, s.Crash(ctx))
	_, err = run(t, db, s.Addr(), "SELECT 1")
	require.Error(t, err)
	require.NoError(t, s.Resume(ctx))
	require.EqualValues(t, 1, rows(s.Addr(), "TABLE t"))

	replica, err := s.Replica(ctx)
	require.NoError(t, err)
	rows(s.Addr(), "INSERT INTO t VALUES (2)")
	for deadline := time.Now().Add(time.Minute); rows(replica.Addr(), "TABLE t") != 2; time.Sleep(10 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "the row was not replicated")
	}
	_, err = run(t, db, replica.Addr(), "DELETE FROM t")
	require.ErrorContains(t, err, "read-only")
	require.NoError(t, replica.Promote(ctx))
	require.EqualValues(t, 2, rows(replica.Addr(), "DELETE FROM t"))

	pooler, err := s.PgBouncer(ctx)
	Check(t, err)
	require.EqualValues(t, 2, rows(pooler, "TABLE t"))

	require.NoError(t, s.Close())
	for _, addr := range []string{s.Addr(), replica.Addr(), pooler} {
		_, err = run(t, db, addr, "SELECT 1")
		require.Error(t, err)
	}
	require.NoDirExists(t, s.local.dir.path)
	require.NoDirExists(t, replica.local.dir.path)
}
