package pebblestore

import (
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// onKafka runs a test on kfake in virtual time.
func onKafka(t *testing.T, test func(t *testing.T, env *kit.Env)) {
	synctest.Test(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		test(t, kit.NewEnv(t, backend, 1))
	})
}

func TestAModuleResumesFromDiskAndRepairsDamage(t *testing.T) {
	onKafka(t, func(t *testing.T, env *kit.Env) {
		dir, logs, want := t.TempDir(), env.LogRecorder(), map[string]string{}
		// own runs a member that checks its state and adds a key. It returns the number of records that the
		// takeover read from Kafka.
		own := func(key string) (read int64) {
			m := env.Start(false, persistence.LocalStore(New(dir, minBudget)), persistence.Logger(logs.Logger()),
				persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { read += i.Records }}))
			o := m.Own()
			require.Equal(t, want, o.State)
			want[key] = "value"
			require.NoError(t, o.Write(env.Ctx, persistence.NewSnapshot(nil, []byte(key), []byte(want[key]))))
			time.Sleep(time.Second) // the copy reads the write back
			require.Positive(t, m.Module.Health().Store.DiskBytes)
			require.NoError(t, m.Stop())
			return read
		}
		own("a")
		require.Zero(t, own("b"))
		require.False(t, logs.Has("discarding"))

		tables, err := filepath.Glob(filepath.Join(dir, dataName, "*.sst"))
		require.NoError(t, err)
		require.NoError(t, os.Remove(tables[0]))
		require.EqualValues(t, 2, own("c"))
		require.True(t, logs.Has("discarding all local copies", "damaged", dir))
		require.Zero(t, own("d"))
	})
}

func TestAFullDiskEndsAModule(t *testing.T) {
	onKafka(t, func(t *testing.T, env *kit.Env) {
		var full atomic.Bool
		s := on(vfs.NewMem(), t.TempDir(), func(op errorfs.Op) error {
			if full.Load() && op.Kind == errorfs.OpFileWrite && strings.HasSuffix(op.Path, ".sst") {
				return syscall.ENOSPC
			}
			return nil
		})
		m := env.Start(false, persistence.LocalStore(s))
		o := m.Own()
		full.Store(true)
		require.NoError(t, o.Write(env.Ctx, persistence.NewSnapshot(nil, []byte("a"), []byte("1"))))
		require.ErrorContains(t, m.Wait(), "the disk is full")

		full.Store(false)
		require.Equal(t, map[string]string{"a": "1"}, env.Start(false, persistence.LocalStore(s)).Own().State)
	})
}

// This test follows docs/operate/local-state.md.
func TestAStoreIsAddedRemovedAndDeletedBetweenStarts(t *testing.T) {
	onKafka(t, func(t *testing.T, env *kit.Env) {
		dir := filepath.Join(t.TempDir(), "store")
		withStore := func() persistence.Option { return persistence.LocalStore(New(dir, minBudget)) }

		// appendText runs a member that appends text to a state, and returns the state that the member has recovered.
		appendText := func(text string, opts ...persistence.Option) string {
			m := env.Start(false, opts...)
			o := m.Own()
			require.NoError(t, o.Write(env.Ctx, persistence.NewSnapshot(nil, []byte("k"), []byte(o.State["k"]+text))))
			time.Sleep(time.Second) // the copy reads the write back
			require.NoError(t, m.Stop())
			return o.State["k"]
		}

		appendText("a")
		require.Equal(t, "a", appendText("b", withStore()))
		require.Equal(t, "ab", appendText("c"))
		require.Equal(t, "abc", appendText("d", withStore()), "the directory is outdated")
		require.NoError(t, os.RemoveAll(dir))
		require.Equal(t, "abcd", appendText("e", withStore()))
	})
}
