package pebblestore

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/store/storetest"
)

// TestMain also fails if Pebble has used its default logger, which writes to the log package.
func TestMain(m *testing.M) {
	var logged bytes.Buffer
	log.SetOutput(&logged)
	goleak.VerifyTestMain(m, goleak.Cleanup(func(status int) {
		if logged.Len() > 0 {
			fmt.Println("unexpected log output:", logged.String())
			status = 1
		}
		os.Exit(status)
	}))
}

const patience = time.Minute // only failing tests wait this long

func open(t testing.TB, s store.Store) store.DB {
	t.Helper()
	db, err := s.Open(t.Context())
	require.NoError(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func rowKey(i int) []byte { return fmt.Appendf(nil, "row%06d", i) }

// rowValue returns 100 incompressible bytes.
func rowValue(i int) []byte {
	value := make([]byte, 100)
	_, _ = rand.NewChaCha8([32]byte{byte(i), byte(i >> 8), byte(i >> 16)}).Read(value)
	return value
}

// rows returns the operations that put rows 0 to n-1.
func rows(n int) (ops []store.Op) {
	for i := range n {
		ops = append(ops, store.Op{Key: rowKey(i), Value: rowValue(i)})
	}
	return ops
}

func readAll(db store.DB) (all []store.Op, err error) {
	err = db.Scan(nil, []byte{0xff}, func(key, value []byte) bool {
		all = append(all, store.Op{Key: bytes.Clone(key), Value: bytes.Clone(value)})
		return true
	})
	return all, err
}

func requireContent(t *testing.T, db store.DB, want []store.Op) {
	t.Helper()
	got, err := readAll(db)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

// filledDirectory returns the directory of a closed store with rows(n).
func filledDirectory(t *testing.T, n int) string {
	dir := t.TempDir()
	db := open(t, New(dir, minBudget))
	require.NoError(t, db.Write(rows(n)))
	require.NoError(t, db.Close())
	return dir
}

// listing returns the modes of everything below dir, by relative path.
func listing(t *testing.T, dir string) map[string]fs.FileMode {
	modes := make(map[string]fs.FileMode)
	require.NoError(t, fs.WalkDir(os.DirFS(dir), ".", func(path string, e fs.DirEntry, err error) error {
		require.NoError(t, err)
		info, err := e.Info()
		require.NoError(t, err)
		modes[path] = info.Mode()
		return nil
	}))
	return modes
}

func TestConformance(t *testing.T) {
	storetest.Run(t, func(t *testing.T) store.Store { return New(t.TempDir(), minBudget) })
}

func TestInvalidArgumentsAreRefused(t *testing.T) {
	parent := t.TempDir()
	dir, file := filepath.Join(parent, "state"), filepath.Join(parent, "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	for message, s := range map[string]store.Store{
		"the directory name is empty":    New("", minBudget),
		"is 64 bytes, but must be":       New(dir, 64),
		"is -1 bytes, but must be":       New(dir, -1),
		file + ": it is a file":          New(file, minBudget),
		"mkdir " + file + ": not a dire": New(filepath.Join(file, "state"), minBudget),
	} {
		_, err := s.Open(t.Context())
		require.ErrorContains(t, err, message)
	}
	require.Len(t, listing(t, parent), 2, "nothing was created")
}

func TestOtherFilesAreRefusedAndKept(t *testing.T) {
	for _, name := range []string{"notes.txt", "000001.sst", filepath.Join(dataName, "notes.txt")} {
		for _, dir := range []string{t.TempDir(), filledDirectory(t, 1)} {
			path := filepath.Join(dir, name)
			require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
			require.NoError(t, os.WriteFile(path, nil, 0o600))
			before := listing(t, dir)
			_, err := New(dir, minBudget).Open(t.Context())
			require.ErrorContains(t, err, path+" does not belong to the store")
			require.Equal(t, before, listing(t, dir))
		}
	}
}

func TestClearKeepsOtherFiles(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "lost+found"), 0o700))
	db := open(t, New(dir, minBudget))
	others := []string{filepath.Join(dir, "lost+found", "000001.sst"), filepath.Join(dir, "000001.sst"), filepath.Join(dir, dataName, "notes.txt")}
	for _, path := range others {
		require.NoError(t, os.WriteFile(path, nil, 0o600))
	}
	require.NoError(t, db.Clear())
	for _, path := range others {
		require.FileExists(t, path)
	}
}

func TestFilesArePrivate(t *testing.T) {
	parent := t.TempDir()
	db := open(t, New(filepath.Join(parent, "new", "state"), minBudget))
	require.NoError(t, db.Write(rows(10)))
	require.NoError(t, db.Close())
	modes := listing(t, filepath.Join(parent, "new"))
	require.Greater(t, len(modes), 6)
	for path, mode := range modes {
		require.Zero(t, mode.Perm()&0o077, "%s has mode %v", path, mode)
	}
}

func TestALockedDirectoryIsAwaitedBriefly(t *testing.T) {
	dir, alias := filledDirectory(t, 10), filepath.Join(t.TempDir(), "alias")
	require.NoError(t, os.Symlink(dir, alias))
	holder := open(t, New(dir, minBudget))
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		_, err := New(alias, minBudget).Open(t.Context())
		require.ErrorContains(t, err, alias+": it is in use")
		require.NotErrorIs(t, err, store.ErrDamaged)
		require.Equal(t, 5*time.Second, time.Since(began))

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = New(dir, minBudget).Open(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, 6*time.Second, time.Since(began))
	})
	go func() { assert.NoError(t, holder.Close()) }()
	next := New(dir, minBudget).(*config)
	next.lockWait = patience
	requireContent(t, open(t, next), rows(10))
}

func TestStats(t *testing.T) {
	db := open(t, New(t.TempDir(), 16<<20))
	require.NoError(t, db.Write(rows(1000)))
	require.NoError(t, db.Flush())
	require.Eventually(t, func() bool { return db.Stats().DiskBytes > 100_000 }, patience, time.Millisecond)
	requireContent(t, db, rows(1000))
	first := db.Stats()
	require.Positive(t, first.BlockMisses)
	requireContent(t, db, rows(1000))
	require.Greater(t, db.Stats().BlockHits, first.BlockHits)
	require.NoError(t, db.Close())
	require.EqualValues(t, 8<<20, db.Stats().CacheBudget)
}

func TestCallsMayOverlapClearAndClose(t *testing.T) {
	db, ops := open(t, New(t.TempDir(), minBudget)), rows(100)
	var callers sync.WaitGroup
	for _, call := range []func() error{
		db.Flush,
		func() error { db.Stats(); return db.Write(ops) },
		func() error { _, _, err := db.Get(rowKey(1)); return err },
		func() error {
			all, err := readAll(db)
			assert.Contains(t, []int{0, len(ops)}, len(all))
			return err
		},
	} {
		callers.Go(func() {
			var err error
			for err == nil {
				err = call()
			}
			assert.ErrorIs(t, err, store.ErrClosed)
		})
	}
	for range 5 {
		assert.NoError(t, db.Flush())
		assert.NoError(t, db.Clear())
	}
	assert.NoError(t, db.Close())
	callers.Wait()
}
