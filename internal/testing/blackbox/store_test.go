package blackbox

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// faultyStore is a store in memory whose reads and writes can be made to fail.
type faultyStore struct {
	store.Store
	failure   atomic.Pointer[error] // cleared by Clear
	panicsFor string                // if set, Get panics for the state with this key
}

func newFaultyStore() *faultyStore { return &faultyStore{Store: store.Memory(1 << 20)} }

func (s *faultyStore) Open(ctx context.Context) (store.DB, error) {
	db, err := s.Store.Open(ctx)
	return faultyDB{db, s}, err
}

type faultyDB struct {
	store.DB
	s *faultyStore
}

func (db faultyDB) Get(key []byte) ([]byte, bool, error) {
	if db.s.panicsFor != "" && strings.HasSuffix(string(key), db.s.panicsFor) {
		panic(errInjected)
	}
	if err := db.s.failure.Load(); err != nil {
		return nil, false, *err
	}
	return db.DB.Get(key)
}

func (db faultyDB) Write(ops []store.Op) error {
	if err := db.s.failure.Load(); err != nil {
		return *err
	}
	return db.DB.Write(ops)
}

func (db faultyDB) Clear() error {
	db.s.failure.Store(nil)
	return db.DB.Clear()
}

// writePairs commits one snapshot for each pair of key and value. An empty value deletes the key.
func writePairs(w *kit.Env, o *kit.Owner, pairs ...string) {
	w.Helper()
	for i := 0; i < len(pairs); i += 2 {
		s := persistence.NewSnapshot(nil, []byte(pairs[i]), []byte(pairs[i+1]))
		if pairs[i+1] == "" {
			s.Value = nil
		}
		require.NoError(w, o.Write(w.Ctx, s))
	}
}

// ownOnce runs a member until it has recovered the partition and written the pairs. It returns the recovered
// state, and how many records the recovery read from Kafka.
func ownOnce(w *kit.Env, opts []persistence.Option, pairs ...string) (state map[string]string, read int64) {
	w.Helper()
	m := w.StartKafka(false, quietOptions(false), append(opts, persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { read = i.Records }}))...)
	o := m.Own()
	writePairs(w, o, pairs...)
	time.Sleep(time.Second)
	require.NoError(w, m.Stop())
	return o.State, read
}

// clusterTest is like pollTest, with a snapshot topic whose tombstones expire after a minute.
func clusterTest(t *testing.T, test func(t *testing.T, w *kit.Env, compact func())) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, cluster := virtualEnv(t)
		w.State += "-expiring"
		w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "60000"})
		test(t, w, cluster.Compact)
	})
}

func withStore(s store.Store, more ...persistence.Option) []persistence.Option {
	return append(more, persistence.LocalStore(s))
}

func TestATakeoverReadsOnlyRecordsMissingFromTheStore(t *testing.T) {
	for _, choice := range []persistence.Choice{persistence.Fail, persistence.Refuse} {
		t.Run(choice.String(), func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				var total atomic.Int64
				s := newFaultyStore()
				ownOnce(w, withStore(s), "a", "1", "b", "1", "c", "1")
				ownOnce(w, nil, "a", "2", "b", "")
				m := w.Start(false, withStore(s, persistence.OnMismatch(persistence.SourceAboveInput, choice),
					persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { total.Add(i.Records) }}))...)
				require.Equal(t, map[string]string{"a": "2", "c": "1"}, m.Own().State)
				require.LessOrEqual(t, total.Load(), int64(2))
				health := m.Module.Health().Store.Copies[0]
				require.Equal(t, []any{true, int64(2), int64(0), 0}, []any{health.Owned, health.Keys, health.Lag(), health.Discards})
			})
		})
	}
}

func TestACopyThatMayBeWrongIsDiscarded(t *testing.T) {
	tier.Long(t)
	accept := []persistence.Option{persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Accept), persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept)}
	for name, c := range map[string]struct {
		change func(w *kit.Env, s *faultyStore, compact func())
		reason string // empty if the copy stays
	}{
		"old, but nothing is missing": {func(w *kit.Env, _ *faultyStore, _ func()) {
			ownOnce(w, nil, "a", "")
			time.Sleep(2 * time.Minute)
		}, ""},
		"recently compacted": {func(w *kit.Env, _ *faultyStore, compact func()) {
			ownOnce(w, nil, "a", "2", "a", "", "c", "1")
			compact()
		}, ""},
		"records deleted": {func(w *kit.Env, _ *faultyStore, _ func()) { w.DeleteRecords(w.State, 0, 2) }, ""},
		"a tombstone has expired": {func(w *kit.Env, _ *faultyStore, compact func()) {
			ownOnce(w, nil, "a", "", "c", "1")
			compact()
			time.Sleep(2 * time.Minute)
			compact()
		}, "tombstones among them may have expired"},
		"rebuilt and compacted": {func(w *kit.Env, _ *faultyStore, compact func()) {
			w.DeleteGroup()
			ownOnce(w, []persistence.Option{persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)}, "a", "new", "b", "new", "c", "new")
			compact()
		}, "may have been rebuilt"},
		"recreated, shorter": {func(w *kit.Env, _ *faultyStore, _ func()) { w.Recreate(w.State) }, "recreated"},
		"recreated, longer": {func(w *kit.Env, _ *faultyStore, _ func()) {
			w.Recreate(w.State)
			ownOnce(w, accept, "x", "1", "y", "1", "z", "1")
		}, "recreated"},
		"damaged": {func(_ *kit.Env, s *faultyStore, _ func()) { s.failure.Store(&store.ErrDamaged) }, "damaged"},
		"another layout": {func(w *kit.Env, s *faultyStore, _ func()) {
			db, err := s.Open(w.Ctx)
			require.NoError(w, errors.Join(err, db.Write([]store.Op{{Key: []byte("v"), Value: []byte("99")}}), db.Close()))
		}, "another layout"},
	} {
		t.Run(name, func(t *testing.T) {
			clusterTest(t, func(t *testing.T, w *kit.Env, compact func()) {
				s, log := newFaultyStore(), w.LogRecorder()
				ownOnce(w, withStore(s), "a", "1", "b", "1")
				c.change(w, s, compact)
				state, _ := ownOnce(w, withStore(s, append(accept[:2:2], persistence.Logger(log.Logger()))...))
				require.Equal(t, w.Values(0), state)
				require.Equal(t, c.reason != "", log.Has("discarding", c.reason))
			})
		})
	}
}

func TestAnInterruptedRestoreResumes(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		const keys = 40
		var pairs []string
		for i := range keys {
			pairs = append(pairs, fmt.Sprint(i), fmt.Sprintf("%050000d", i))
		}
		ownOnce(w, []persistence.Option{persistence.Kafka(kgo.ProducerBatchCompression(kgo.NoCompression()))}, pairs...)
		s, network := newFaultyStore(), w.NewNetwork()
		fetches := 0
		held := network.NextThat(kmsg.Fetch, kit.Hold, func(kmsg.Request) bool { fetches++; return fetches > 3 })
		m := w.StartKafka(false, []kgo.Opt{network.Opt(), kgo.FetchMaxBytes(200_000)}, withStore(s)...)
		held.Await()
		time.Sleep(time.Second)
		copied := m.Module.Health().Store.Copies[0]
		require.True(t, copied.Restoring)
		require.Positive(t, copied.Keys)
		time.AfterFunc(time.Second, held.Release)
		require.NoError(t, m.Stop())

		state, read := ownOnce(w, withStore(s))
		require.Len(t, state, keys)
		require.LessOrEqual(t, read, keys-copied.Keys)
	})
}

func TestModuleRecoverReadsTheStore(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		ownOnce(w, nil, "k", "old")
		w.Produce(0, "k", "k")
		s, log := newFaultyStore(), w.LogRecorder()
		p := newPoller(w, nil, withStore(s, persistence.Logger(log.Logger()))...)
		r := p.take(2)[0]
		require.Equal(t, "old", string(p.state(r).Value))
		require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, nil)))
		for range 2 { // from the overlay, then from the store
			require.True(t, p.state(r).Contains(r))
			require.Nil(t, p.state(r).Value)
			time.Sleep(time.Second)
		}

		s.failure.Store(&store.ErrDamaged)
		_, _, err := p.Recover(r.Context, r.Key)
		require.ErrorIs(t, err, persistence.ErrNotOwned)
		r = p.take(2)[0]
		require.True(t, p.state(r).Contains(r))
		log.Await("discarding all local copies", "damaged")
	})
}

func TestAFailingStoreEndsRun(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		s, full := newFaultyStore(), errors.New("no space left on device")
		m := w.Start(false, withStore(s)...)
		o := m.Own()
		s.failure.Store(&full)
		writePairs(w, o, "k", "1")
		require.ErrorIs(t, m.Wait(), full)
	})
}

// Another producer's open transaction keeps the copy from reading the owner's writes back.
func TestUnreadWritesAreBounded(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		m := w.Start(false, withStore(newFaultyStore())...)
		o := m.Own()
		foreign := w.Client(kgo.TransactionalID("other-application"), kgo.RecordPartitioner(kgo.ManualPartitioner()))
		require.NoError(t, foreign.BeginTransaction())
		require.NoError(t, foreign.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte("foreign")}).FirstErr())
		var written atomic.Int32
		done := make(chan error)
		go func() {
			var err error
			for ; written.Load() < 20 && err == nil; written.Add(1) {
				err = o.Write(w.Ctx, persistence.NewSnapshot(nil, []byte("k"), make([]byte, 100_000)))
			}
			done <- err
		}()
		time.Sleep(10 * time.Second)
		require.EqualValues(t, 3, written.Load())
		require.ErrorContains(t, m.Module.Health().Ready(), "other-application")
		require.NoError(t, m.Module.Health().Alive())
		s, _, err := m.Module.Recover(canceledSoon(t, o.Ctx), []byte("k"))
		require.ErrorIs(t, err, context.DeadlineExceeded, "a first recovery waits for the transaction, as in memory: %v", s)
		require.NoError(t, foreign.EndTransaction(w.Ctx, kgo.TryAbort))
		require.NoError(t, kit.Await(t, done))
		require.NoError(t, m.Module.Health().Ready())
	})
}

func canceledSoon(t *testing.T, ctx context.Context) context.Context {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	t.Cleanup(cancel)
	return ctx
}

func TestUnusedCopiesAreRemoved(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		s := newFaultyStore()
		ownOnce(w, withStore(s), "k", "1")
		w.StartKafka(false, quietOptions(false)).Own()
		m := w.StartKafka(false, quietOptions(false), withStore(s, persistence.KeepUnusedCopies(time.Minute))...)
		time.Sleep(50 * time.Second)
		require.Len(t, m.Module.Health().Store.Copies, 1)
		time.Sleep(30 * time.Second)
		require.Empty(t, m.Module.Health().Store.Copies)
	})
}

func TestAViewThatCannotBeReadCausesNoDeadLetter(t *testing.T) {
	for _, service := range []string{"flow", "transform"} {
		t.Run(service, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				s, failure := newFaultyStore(), errors.New("input/output error")
				s.failure.Store(&failure)
				view, err := flow.NewStoredView(flow.ViewConfig[int]{Topic: w.State, Codec: flow.JSON[int](1)}, s)
				require.NoError(t, err)
				require.ErrorIs(t, view.Run(w.Ctx, append(w.Opts, kgo.SeedBrokers(w.Brokers...))...), failure)
				lookUp := func(ctx context.Context) error { _, _, err := view.Get(ctx, "k"); return err }
				f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("out"),
					Fold: func(ctx context.Context, _ *flow.Key[int], _ *kgo.Record) error { return lookUp(ctx) }})
				require.NoError(t, err)
				x, err := flow.NewTransform(flow.Transform{Poison: flow.DeadLetters("out"),
					Each: func(ctx context.Context, _ *kgo.Record) ([]*kgo.Record, error) { return nil, lookUp(ctx) }})
				require.NoError(t, err)
				w.Produce(0, "k")
				require.ErrorIs(t, w.Handle(map[string]persistence.Handler{"flow": f.Handle, "transform": x.Handle}[service], nil).Wait(), failure)
				require.Empty(t, w.Read("out", 0))
			})
		})
	}
}
