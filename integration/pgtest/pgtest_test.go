package pgtest

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/client"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	if backend := os.Getenv("PGTEST_CHILD"); backend != "" {
		serveUntilKilled(backend)
	}
	os.Exit(Main(m))
}

// serveUntilKilled starts a server, and prints its address and its directory, if it has one.
func serveUntilKilled(backend string) {
	s, err := Start(context.Background(), Options{Controlled: backend == "local"})
	if err != nil {
		log.Fatal(err)
	}
	dir := "none"
	if s.local != nil {
		dir = s.local.dir.path
	}
	fmt.Println(s.Addr(), dir)
	io.Copy(io.Discard, os.Stdin)
	log.Fatal("the parent has ended", s.Close())
}

// killChild kills a process that has started a server, waits until the server has ended, and returns its directory.
func killChild(t *testing.T, backend string) (dir string) {
	child := exec.CommandContext(t.Context(), os.Args[0])
	child.Env, child.Stderr = append(os.Environ(), "PGTEST_CHILD="+backend, "POSTGRES_URL="), os.Stderr
	_, err := child.StdinPipe()
	require.NoError(t, err)
	stdout, err := child.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, child.Start())
	var addr string
	_, err = fmt.Fscanln(stdout, &addr, &dir)
	require.NoError(t, err)
	isListening := func() bool {
		conn, err := net.Dial("tcp", addr)
		if err == nil {
			conn.Close()
		}
		return err == nil
	}
	require.True(t, isListening())
	require.NoError(t, child.Process.Kill())
	require.Error(t, child.Wait())
	require.Eventually(t, func() bool { return !isListening() }, time.Minute, 10*time.Millisecond)
	return dir
}

func TestAKilledProcessLeavesNoServer(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	_, err := findBin()
	Check(t, err)
	dir := killChild(t, "local")
	require.Eventually(t, func() bool {
		_, err := os.Stat(dir)
		return os.IsNotExist(err)
	}, time.Minute, 10*time.Millisecond)
}

func TestContainer(t *testing.T) {
	tier.Docker(t)
	if os.Getenv("POSTGRES_IMAGE") == "" {
		t.Skip("needs POSTGRES_IMAGE; make harness sets it")
	}
	s, err := startContainer(t.Context(), Options{}, true)
	require.NoError(t, err)
	defer s.Close()
	db, err := s.NewDatabase(t.Context())
	require.NoError(t, err)
	_, err = run(t, db, s.Addr(), "CREATE TABLE t ()")
	require.NoError(t, err)
	require.ErrorIs(t, s.Crash(t.Context()), errNotControlled)
	require.NoError(t, s.Close())

	require.Equal(t, "none", killChild(t, "container"))
	provider, err := newDockerProvider()
	require.NoError(t, err)
	defer provider.Close()
	require.Eventually(t, func() bool {
		list, err := provider.Client().ContainerList(t.Context(), client.ContainerListOptions{All: true})
		return err == nil && !slices.ContainsFunc(list.Items, func(c container.Summary) bool { return strings.Contains(c.Command, containerScript) })
	}, time.Minute, 50*time.Millisecond, "a container is left")

	t.Setenv("POSTGRES_URL", "")
	t.Setenv("POSTGRES_IMAGE", "pgtest:missing")
	_, err = findBin()
	Check(t, err)
	s, err = Start(t.Context(), Options{})
	require.NoError(t, err)
	require.NotNil(t, s.local, "a missing image must lead to initdb")
	require.NoError(t, s.Close())
}

func TestOnlyItsOwnDatabasesAreDroppedFromAnExistingServer(t *testing.T) {
	tier.Long(t)
	existing := Database(t)
	t.Setenv("POSTGRES_URL", existing)
	s, err := Start(t.Context(), Options{})
	require.NoError(t, err)
	db, err := s.NewDatabase(t.Context())
	require.NoError(t, err)
	_, err = run(t, db, s.Addr(), "SELECT 1")
	require.NoError(t, err)
	require.NoError(t, s.Close())
	_, err = run(t, db, s.Addr(), "SELECT 1")
	require.ErrorContains(t, err, "does not exist")
	_, err = run(t, existing, s.Addr(), "SELECT 1")
	require.NoError(t, err)
}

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
	tier.Long(t)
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
