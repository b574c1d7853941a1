package fakekafka_test

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestAnOpenTransactionReplacesNoCommittedRecord(t *testing.T) {
	// afterAbort compacts while a transaction has overwritten a key, and returns the state after its abort.
	afterAbort := func(compact func(*kit.Env, *kfake.Cluster)) (state map[string]string) {
		synctest.Test(t, func(t *testing.T) {
			backend, c := kit.Virtual(t)
			env := kit.NewEnv(t, backend, 1)
			write := func(cl *kgo.Client, key, value string) {
				require.NoError(t, cl.ProduceSync(env.Ctx, &kgo.Record{Topic: env.State, Key: []byte(key), Value: []byte(value)}).FirstErr())
			}
			write(env.Admin, "a", "superseded")
			write(env.Admin, "a", "committed")
			writer := env.Client(kgo.TransactionalID("writer"))
			require.NoError(t, writer.BeginTransaction())
			write(writer, "a", "aborted")
			write(writer, "b", "aborted") // kfake never compacts the last batch
			compact(env, c)
			require.NoError(t, writer.EndTransaction(env.Ctx, kgo.TryAbort))
			state = env.Values(0)

			done, err := fakekafka.WhileStable(env.Ctx, c, env.Admin, env.State, c.Compact)
			require.NoError(t, err)
			require.True(t, done)
			require.Len(t, env.Read(env.State, 0), len(state))
		})
		return state
	}
	require.Empty(t, afterAbort(func(_ *kit.Env, c *kfake.Cluster) { c.Compact() }),
		"kfake now stops at the last stable offset, so compaction no longer needs WhileStable")
	require.Equal(t, map[string]string{"a": "committed"}, afterAbort(func(env *kit.Env, c *kfake.Cluster) {
		done, err := fakekafka.WhileStable(env.Ctx, c, env.Admin, env.State, c.Compact)
		require.NoError(env, err)
		require.False(env, done)
	}))
}

func TestARemovedAbortMarkerHidesNoLaterRecord(t *testing.T) {
	stateAfterCompaction := func(restores bool) (state map[string]string) {
		synctest.Test(t, func(t *testing.T) {
			backend, c := kit.Virtual(t)
			env := kit.NewEnv(t, backend, 1)
			write := func(cl *kgo.Client, key string, end kgo.TransactionEndTry) {
				require.NoError(t, cl.BeginTransaction())
				require.NoError(t, cl.ProduceSync(env.Ctx, &kgo.Record{Topic: env.State, Key: []byte(key), Value: []byte("1")}).FirstErr())
				require.NoError(t, cl.EndTransaction(env.Ctx, end))
			}

			writer := env.Client(kgo.TransactionalID("writer"))
			other := env.Client(kgo.TransactionalID("other"))
			write(other, "first", kgo.TryCommit)
			write(writer, "aborted", kgo.TryAbort)
			write(other, "second", kgo.TryCommit)
			c.Compact()

			if restores {
				require.NoError(t, fakekafka.RestoreAbortMarkers(env.Ctx, c, env.Admin, env.State))
			}
			require.Equal(t, !restores, fakekafka.LacksAbortMarker(env.Ctx, c, env.Admin, env.State, 0))
			write(writer, "later", kgo.TryCommit)
			state = env.Values(0)
		})
		return state
	}

	require.NotContains(t, stateAfterCompaction(false), "later", "kfake no longer needs RestoreAbortMarkers")
	require.Equal(t, map[string]string{"first": "1", "second": "1", "later": "1"}, stateAfterCompaction(true))
}
