package acceptance

import (
	"bytes"
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/cachedstore"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

func TestALocalCopyServesTheLatestState(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		member := c.Start(overriding(processSequentially(countOrder), persistence.LocalStore(cachedstore.New(store.Memory(cacheBudget)))))
		for range 4 {
			c.Produce(records("orders", "ann:tea")...)
			c.Settle(member)
			time.Sleep(readBackTime)
		}
		require.Equal(t, map[string]string{"ann": "4"}, c.State())
	})
}

func TestRecoveryFromALocalCopyIsCompleteWheneverTheMemberCrashed(t *testing.T) {
	t.Parallel()
	for name, layer := range map[string]func(store.Store) store.Store{
		"WithoutACache":    func(s store.Store) store.Store { return s },
		"WithPebblesCache": cachedstore.New,
	} {
		t.Run(name, func(t *testing.T) {
			inEnv(t, 1, func(t *testing.T, w *env) {
				disk := &recordingStore{Store: store.Memory(cacheBudget)}
				w.ownAndWrite("ann:1 bob:1 dan:1 ann:2 bob", persistence.LocalStore(layer(disk)))
				require.NotEmpty(t, disk.writes)

				for surviving := range len(disk.writes) + 1 {
					afterCrash := storeWith(t, disk.writes[:surviving])
					recovered := w.ownAndWrite("", persistence.LocalStore(afterCrash))
					require.Equal(t, map[string]string{"ann": "2", "dan": "1"}, recovered, "with the first %d writes to the disk", surviving)
				}
			})
		})
	}
}

func TestRecoveryFromALocalCopyMissesNoDeletion(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		compact := w.expireTombstones()
		withDisk := persistence.LocalStore(store.Memory(cacheBudget))
		w.ownAndWrite("ann:1 bob:1", withDisk)

		w.ownAndWrite("bob dan:1")
		compact()

		require.Equal(t, map[string]string{"ann": "1", "dan": "1"}, w.ownAndWrite("", withDisk))
	})
}

const (
	cacheBudget  = 1 << 20
	readBackTime = 5 * time.Second // after which a local copy has read its owner's writes from the log
)

// ownAndWrite runs a member until it has written a list of snapshots. It returns the state that the member had recovered.
func (w *env) ownAndWrite(list string, opts ...persistence.Option) (recovered map[string]string) {
	w.Helper()
	member := w.Start(false, opts...)
	owner := member.Own()
	for snapshot := range strings.FieldsSeq(list) {
		w.write(owner, snapshot)
		time.Sleep(readBackTime)
	}
	require.NoError(w, member.Stop())
	return owner.State
}

// recordingStore keeps all writes. Each write is atomic, so a crash leaves a prefix of them.
type recordingStore struct {
	store.Store

	mu     sync.Mutex
	writes [][]store.Op
}

func (s *recordingStore) Open(ctx context.Context) (store.DB, error) {
	db, err := s.Store.Open(ctx)
	return recordingDB{db, s}, err
}

type recordingDB struct {
	store.DB
	store *recordingStore
}

func (db recordingDB) Write(ops []store.Op) error {
	var copied []store.Op
	for _, op := range ops {
		copied = append(copied, store.Op{Kind: op.Kind, Key: bytes.Clone(op.Key), Value: bytes.Clone(op.Value)})
	}

	db.store.mu.Lock()
	defer db.store.mu.Unlock()
	db.store.writes = append(db.store.writes, copied)
	return db.DB.Write(ops)
}

func storeWith(t *testing.T, writes [][]store.Op) store.Store {
	s := store.Memory(cacheBudget)
	db, err := s.Open(t.Context())
	require.NoError(t, err)
	for _, ops := range writes {
		require.NoError(t, db.Write(ops))
	}
	require.NoError(t, db.Close())
	return s
}
