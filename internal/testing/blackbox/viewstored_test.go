package blackbox

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/store"
)

// requireWaiting checks that every kind of read waits, and says why when it gives up.
func (f *viewFixture) requireWaiting(v *runningView, why string) {
	f.Helper()
	for _, read := range []func(context.Context) error{
		v.Ready,
		func(ctx context.Context) error { _, _, err := v.stored.Get(ctx, "a"); return err },
		func(ctx context.Context) error { return v.stored.Range(ctx, func(string, int) bool { return true }) },
		func(ctx context.Context) error { _, err := v.stored.Page(ctx, "a", "", 1); return err },
	} {
		ctx, cancel := context.WithTimeout(f.Ctx, time.Second)
		err := read(ctx)
		cancel()
		require.ErrorIs(f, err, context.DeadlineExceeded)
		require.ErrorContains(f, err, why)
	}
	require.False(f, v.Status().CaughtUp)
}

// fill writes n keys with the same value to a partition; an empty value deletes them.
func (f *viewFixture) fill(partition int32, n int, value string) {
	var records []*kgo.Record
	for i := range n {
		r := f.Records(partition, fmt.Sprint(i, "-", partition), value)[0]
		if records = append(records, r); value == "" {
			r.Value = nil
		}
	}
	require.NoError(f, f.Admin.ProduceSync(f.Ctx, records...).FirstErr())
}

// The view in memory is the model for keys that have records in several partitions.
func TestStoredViewEqualsAViewInMemory(t *testing.T) {
	for seed := range faketest.Seeds(8) {
		withStoredViews(t, 2, func(f *viewFixture) {
			rng, table := rand.New(rand.NewPCG(seed, 1)), flow.ViewConfig[int]{Undecodable: skipUndecodable}
			model, v := f.startOn(nil, table), f.start(table)
			for round := range 8 {
				for step := range 8 {
					partition, key := rng.Int32N(int32(len(f.cluster.PartitionInfos(f.State)))), fmt.Sprint(rng.IntN(4))
					switch op := rng.IntN(20); {
					case op == 0:
						f.Grow(f.State, 1)
						f.reconnect()
					case op == 1:
						require.NoError(f, fakekafka.DeleteRecords(f.cluster, f.State, partition, f.cluster.PartitionInfo(f.State, partition).HighWatermark))
					case op == 2:
						require.NoError(f, v.stop())
						v = f.startOn(v.store, table)
					case op == 3:
						f.write(partition, key, "", format.AppendRebuild(nil)...)
					case op < 7:
						f.write(partition, key, "", format.NewHeaders(1).WithSource(nil, 7)...)
					case op < 10:
						f.write(partition, key, "")
					case op < 14:
						f.write(partition, key, "undecodable")
					default:
						f.write(partition, key, fmt.Sprint(round*100+step))
					}
				}
				require.Equal(f, f.synced(model), f.synced(v), "seed %d, round %d", seed, round)
				require.Equal(f, model.Status().Undecodable, v.Status().Undecodable, "seed %d, round %d", seed, round)
			}
		})
	}
}

func TestStoredViewResumesAtItsCheckpoint(t *testing.T) {
	withStoredViews(t, 3, func(f *viewFixture) {
		f.fill(0, 1500, "1") // several pages of Range
		f.fill(2, 400, "1")
		v := f.start(flow.ViewConfig[int]{})
		require.Len(f, f.synced(v), 1900)
		require.NoError(f, v.stop())
		_, _, err := v.stored.Get(f.Ctx, "0-0")
		require.ErrorContains(f, err, "Run has returned")

		writer := f.Foreign("writer")
		writer.Begin("a", "2")
		f.write(0, "0-0", "")
		f.write(1, "b", "2")
		var decoded atomic.Int32
		table := flow.ViewConfig[int]{Codec: observing(func(int) error { decoded.Add(1); return nil }), StallTimeout: 15 * time.Second}
		v = f.startOn(v.store, table)
		f.requireWaiting(v, "is still loading")
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(f, v.Ready(f.Ctx), &stalled)

		writer.End(kgo.TryCommit)
		v = f.startOn(v.store, table)
		require.NoError(f, v.Ready(f.Ctx))
		require.EqualValues(f, 2, decoded.Load())
		require.Equal(f, f.contents(), v.rows())
	})
}

func TestStoredViewServesNoPartialReload(t *testing.T) {
	for name, discard := range map[string]func(*viewFixture, *runningView){
		"recreated": func(f *viewFixture, _ *runningView) { f.recreate(3) },
		"damaged":   func(_ *viewFixture, v *runningView) { v.store.failure.Store(&store.ErrDamaged) },
		"damaged and recreated smaller": func(f *viewFixture, v *runningView) {
			f.recreate(1)
			v.store.failure.Store(&store.ErrDamaged)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withStoredViews(t, 2, func(f *viewFixture) {
				f.write(0, "a", "1")
				f.write(1, "b", "1")
				v := f.start(flow.ViewConfig[int]{})
				f.synced(v)
				f.network.Cut()
				discard(f, v)
				writer := f.Foreign("writer")
				writer.Begin("open", "2") // keeps the reload from finishing
				f.write(0, "a", "2")
				f.network.Reconnect()
				time.Sleep(20 * time.Second)
				f.requireWaiting(v, "is being loaded again")
				writer.End(kgo.TryCommit)
				require.Equal(f, f.contents(), v.rows())
				require.Equal(f, f.contents(), f.synced(v))
			})
		})
	}
}

func TestStoredViewReportsErrorsOfItsStore(t *testing.T) {
	withStoredViews(t, 1, func(f *viewFixture) {
		f.write(0, "a", "1")
		v := f.start(flow.ViewConfig[int]{})
		require.NoError(f, v.Ready(f.Ctx))
		require.ErrorContains(f, f.startOn(v.store, flow.ViewConfig[int]{}).Ready(f.Ctx), "in use")

		v.store.failure.Store(&store.ErrDamaged)
		n, ok, err := v.stored.Get(f.Ctx, "a")
		require.Equal(f, []any{1, true, nil}, []any{n, ok, err}, "the read waits for the repair")

		broken := errors.New("input/output error")
		v.store.failure.Store(&broken)
		_, _, err = v.stored.Get(f.Ctx, "a")
		require.ErrorIs(f, err, broken)
		require.ErrorIs(f, v.stored.Range(f.Ctx, func(string, int) bool { return true }), broken)
		require.ErrorIs(f, v.stop(), broken)
	})
	_, err := flow.NewStoredView(flow.ViewConfig[int]{Topic: "t", Codec: flow.JSON[int](1), Changed: func(string, int, bool) {}}, nil)
	require.ErrorContains(t, err, "does not support Changed")
	require.ErrorContains(t, err, "the store is nil")
}

func TestStoredViewReportsUndecodableRowsAfterARestart(t *testing.T) {
	withStoredViews(t, 1, func(f *viewFixture) {
		f.fill(0, 1100, "?") // more than one scan of the index
		f.write(0, "a", "1")
		v := f.start(flow.ViewConfig[int]{Undecodable: skipUndecodable})
		require.Len(f, f.synced(v), 1)
		require.Equal(f, 1100, v.Status().Undecodable)
		require.NoError(f, v.stop())
		require.ErrorContains(f, f.startOn(v.store, flow.ViewConfig[int]{}).Sync(f.Ctx), `key "0-0": the row at offset 0`)

		f.fill(0, 1100, "")
		older := observing(func(int) error { return flow.ErrNewerSnapshot })
		v = f.startOn(v.store, flow.ViewConfig[int]{Codec: older})
		require.NoError(f, v.Ready(f.Ctx))
		_, _, err := v.stored.Get(f.Ctx, "a")
		require.ErrorIs(f, err, flow.ErrNewerSnapshot)
		require.ErrorIs(f, v.stop(), flow.ErrNewerSnapshot)

		v = f.startOn(v.store, flow.ViewConfig[int]{Codec: older, Undecodable: skipUndecodable})
		require.Empty(f, v.rows())
		require.Equal(f, 1, v.Status().Undecodable)
	})
}

func TestStoredViewKeepsOnlyTombstonesThatHideARow(t *testing.T) {
	withStoredViews(t, 2, func(f *viewFixture) {
		f.write(0, "hidden", "1")
		f.write(1, "hidden", "")
		f.fill(1, 100, "")
		f.write(1, "late", "")
		v := f.start(flow.ViewConfig[int]{})
		time.Sleep(2 * viewRetention)
		late := f.Records(0, "late", "1")[0]
		late.Timestamp = time.Now().Add(-time.Hour)
		require.NoError(f, f.Admin.ProduceSync(f.Ctx, late).FirstErr())
		time.Sleep(3 * time.Minute)
		require.Empty(f, f.synced(v))
		require.NoError(f, v.stop())

		db, err := v.store.Open(f.Ctx)
		require.NoError(f, err)
		entries := 0
		require.NoError(f, db.Scan([]byte{0}, []byte{0xff}, func(_, _ []byte) bool { entries++; return true }))
		require.Equal(f, 1+2+4, entries, "the version, two checkpoints, and two keys with a row and a tombstone")
	})
}

func TestAModuleDoesNotUseTheCopyOfAView(t *testing.T) {
	withStoredViews(t, 1, func(f *viewFixture) {
		f.State += "-snapshots"
		f.CreateTopic(f.State, 1, map[string]string{"cleanup.policy": "compact"})
		ownOnce(f.Env, nil, "a", "1")
		v := f.start(flow.ViewConfig[int]{})
		require.Len(f, f.synced(v), 1)
		require.NoError(f, v.stop())
		_, read := ownOnce(f.Env, withStore(v.store))
		require.EqualValues(f, 1, read)
	})
}
