package blackbox

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

func TestARaisedRetentionAppliesOnceTheCopyHasCaughtUp(t *testing.T) {
	for name, caughtUp := range map[string]bool{"caught up": true, "away": false} {
		t.Run(name, func(t *testing.T) {
			clusterTest(t, func(t *testing.T, w *kit.Env, compact func()) {
				s, log := newFaultyStore(), w.LogRecorder()
				ownOnce(w, withStore(s), "a", "1", "b", "1")
				_, err := kadm.NewClient(w.Admin).AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "delete.retention.ms", Value: new("3600000")}}, w.State)
				require.NoError(t, err)
				if caughtUp {
					ownOnce(w, withStore(s))
				}
				ownOnce(w, nil, "a", "2", "a", "", "c", "1")
				compact()
				time.Sleep(2 * time.Minute)
				state, _ := ownOnce(w, withStore(s, persistence.Logger(log.Logger())))
				require.Equal(t, map[string]string{"b": "1", "c": "1"}, state)
				require.Equal(t, !caughtUp, log.Has("discarding"))
			})
		})
	}
}

func TestAStandbyThatBeganBeforeTheClaimSurvivesACompaction(t *testing.T) {
	clusterTest(t, func(t *testing.T, w *kit.Env, compact func()) {
		network, log := w.NewNetwork(), w.LogRecorder()
		takeover := network.Next(kmsg.InitProducerID, kit.Hold)
		owner := w.StartKafka(false, []kgo.Opt{network.Opt()}, persistence.Standbys(1))
		takeover.Await()
		opts := withStore(newFaultyStore(), persistence.Standbys(1), persistence.Logger(log.Logger()))
		standby := w.Start(false, opts...)
		log.Await("loaded the local copy")
		takeover.Release()
		o := owner.Own()
		writePairs(w, o, "a", "1", "b", "1")
		time.Sleep(2 * time.Second)
		require.NoError(t, standby.Stop())

		writePairs(w, o, "a", "2", "a", "3", "c", "1")
		require.NoError(t, owner.Stop())
		compact()
		require.Equal(t, map[string]string{"a": "3", "b": "1", "c": "1"}, w.Start(false, opts...).Own().State)
		require.False(t, log.Has("discarding"))
	})
}

// scanCounter is a store that counts the keys that its scans visit.
type scanCounter struct {
	store.Store
	store.DB
	visited atomic.Int64
}

func (s *scanCounter) Open(ctx context.Context) (_ store.DB, err error) {
	s.DB, err = s.Store.Open(ctx)
	return s, err
}

func (s *scanCounter) Scan(from, to []byte, each func(key, value []byte) bool) error {
	return s.DB.Scan(from, to, func(key, value []byte) bool {
		s.visited.Add(1)
		return each(key, value)
	})
}

func TestAStoredViewDoesNotScanAllRowsWhenSomeExpire(t *testing.T) {
	tier.Long(t)
	withStoredViews(t, 1, func(f *viewFixture) {
		const rows = 12_000
		var records []*kgo.Record
		for i := range rows {
			records = append(records, f.Records(0, fmt.Sprintf("%05d", i), "1")...)
		}
		require.NoError(f, f.Admin.ProduceSync(f.Ctx, records...).FirstErr())
		s := &scanCounter{Store: store.Memory(1 << 20)}
		v := f.startOn(&faultyStore{Store: s}, flow.ViewConfig[int]{})
		require.NoError(f, v.Ready(f.Ctx))
		expire := func(logStart int) (visited int64) {
			s.visited.Store(0)
			require.NoError(f, fakekafka.DeleteRecords(f.cluster, f.State, 0, int64(logStart)))
			time.Sleep(3 * time.Second)
			visited = s.visited.Load()
			for _, i := range []int{logStart - 1, logStart} {
				_, found, err := v.stored.Get(f.Ctx, fmt.Sprintf("%05d", i))
				require.NoError(f, err)
				require.Equal(f, i == logStart, found)
			}
			return visited
		}
		require.Zero(f, expire(10))
		require.Zero(f, expire(1100)) // more than a page of Range
		require.Len(f, f.synced(v), rows-1100)

		require.NoError(f, v.stop())
		v = f.startOn(&faultyStore{Store: s}, flow.ViewConfig[int]{})
		require.Len(f, f.synced(v), rows-1100)

		expire(rows / 2)
		s.visited.Store(0)
		require.Len(f, f.synced(v), rows/2)
		require.EqualValues(f, rows/2, s.visited.Load(), "the expired rows have left the store")
	})
}
