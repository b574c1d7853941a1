package blackbox

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These tests read a compacted topic without the DescribeConfigs ACL, so delete.retention.ms is unknown.

func denyDescribeConfigs() kfake.Fault {
	return kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeConfigs}, Err: kerr.TopicAuthorizationFailed, Count: -1}
}

func TestRecoveryWithHiddenRetentionMissesNoTombstone(t *testing.T) {
	pause := func(*kit.Env, *kfake.Cluster) error {
		time.Sleep(time.Second) // no tombstone can expire during a read that takes no time
		return nil
	}
	recoverWhileATombstoneIsRemoved(t, pause, denyDescribeConfigs())
}

// hideShortRetention switches to a snapshot topic whose tombstones expire immediately, and hides that setting.
func hideShortRetention(w *kit.Env, c *kfake.Cluster) {
	w.State += "-cleaned"
	w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "0"})
	c.Fault(denyDescribeConfigs())
}

func TestRecoveryWithHiddenRetentionOutlastsCompactions(t *testing.T) {
	updated := []byte("new")
	for name, c := range map[string]struct {
		values [][]byte // the nth value replaces key n after the nth read, and a compaction follows
		reads  int
		fails  bool
	}{
		"no compaction":     {reads: 1},
		"endless updates":   {values: [][]byte{updated, updated, updated, updated}, reads: 2},
		"two deletions":     {values: [][]byte{nil, nil, updated, updated}, reads: 3},
		"endless deletions": {values: [][]byte{nil, nil, nil, nil}, reads: 4, fails: true},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, cluster *kfake.Cluster) {
				hideShortRetention(w, cluster)
				w.Seed()
				for _, key := range []string{"first", "gap", "gap", "1", "2", "3", "4", "last"} {
					w.Put(key, "old")
				}
				cluster.Compact()

				reads, received := 0, 0
				var info persistence.RecoveryInfo
				state := make(map[string]string)
				receive := func(s persistence.Snapshot) error {
					state[string(s.Key)] = string(s.Value)
					received++
					if string(s.Key) != "last" {
						return nil
					}

					reads++
					time.Sleep(time.Second) // no tombstone can expire during a read that takes no time
					if reads > len(c.values) {
						return nil
					}

					change := &kgo.Record{Topic: w.State, Key: fmt.Append(nil, reads), Value: c.values[reads-1]}
					err := w.Admin.ProduceSync(w.Ctx, change).FirstErr()
					w.Put("active segment", "new")
					cluster.Compact()
					return err
				}
				err := w.Handle(func(ctx context.Context, p *persistence.Partition) (err error) {
					info, err = p.Recover(ctx, receive, func() {
						clear(state)
						received = 0
					})
					return cmp.Or(err, kit.ErrDone)
				}, nil).Wait()

				require.Equal(w, c.reads, reads)
				if c.fails {
					require.ErrorContains(w, err, "delete.retention.ms is unknown or 0; allow DescribeConfigs")
					return
				}
				require.ErrorIs(w, err, kit.ErrDone)
				require.EqualValues(w, received, info.Records)
				require.Equal(w, w.Values(0), state)
			})
		})
	}
}

func TestViewWithHiddenRetentionLoadsACompactedTopicOnce(t *testing.T) {
	withViewFixture(t, 1, func(f *viewFixture) {
		f.cluster.Fault(denyDescribeConfigs())
		for i, key := range []string{"a", "b", "c", "d", "d", "e"} {
			f.write(0, key, fmt.Sprint(i))
		}
		f.cluster.Compact()

		v := f.start(flow.ViewConfig[int]{}, kgo.FetchMaxBytes(100)) // rows arrive before the gap does
		require.Equal(f, f.contents(), f.synced(v))
		require.True(f, f.log.Has("allow DescribeConfigs"))
		require.False(f, f.log.Has("reloading"))
	})
}

// Each load overlaps a compaction. The first loads also miss a tombstone, and so must start over.
func TestViewWithHiddenRetentionOutlastsRandomCompactions(t *testing.T) {
	const keys, maxLoads, trigger = 8, 6, -1
	for seed := range faketest.Seeds(4) {
		withViewFixture(t, 1, func(f *viewFixture) {
			rng := rand.New(rand.NewPCG(seed, 0))
			deletions := int(seed+2) % 4
			f.cluster.Fault(denyDescribeConfigs())
			for i := range keys {
				f.write(0, fmt.Sprint(i), "0")
			}
			f.write(0, "gap", "0")
			f.write(0, "gap", "0")
			f.write(0, "trigger", fmt.Sprint(trigger))
			if seed%2 == 0 { // a later gap makes the first pass reach the change; otherwise only the second pass does
				for _, key := range []string{"a", "b", "c", "d", "e", "f", "later gap", "later gap", "last"} {
					f.write(0, key, "0")
				}
			}
			f.cluster.Compact()

			var mu sync.Mutex
			loads := 0
			isLoaded := false
			victims := rng.Perm(keys)
			compact := func(n int) error {
				mu.Lock()
				defer mu.Unlock()
				if n != trigger || isLoaded || loads == maxLoads {
					return nil
				}

				change := f.Records(0, fmt.Sprint(victims[loads]), "1")[0]
				if loads < deletions {
					change.Value = nil
					change.Timestamp = time.Now().Add(-2 * viewRetention)
				}
				loads++
				err := f.Admin.ProduceSync(f.Ctx, change).FirstErr()
				f.Put(fmt.Sprint("active segment ", loads), "0")
				f.cluster.Compact()
				return err
			}

			v := f.start(flow.ViewConfig[int]{Codec: observing(compact)}, kgo.FetchMaxBytes(100<<rng.IntN(2)))
			require.NoError(f, v.Ready(f.Ctx))
			mu.Lock()
			isLoaded = true
			mu.Unlock()

			require.Less(f, loads, maxLoads, "seed %d", seed)
			require.Greater(f, loads, deletions, "seed %d", seed)
			require.Equal(f, f.contents(), f.synced(v), "seed %d", seed)
		})
	}
}

func TestViewWithHiddenRetentionReloadsAfterARestartOnlyAtAGap(t *testing.T) {
	for _, compacts := range []bool{false, true} {
		withStoredViews(t, 1, func(f *viewFixture) {
			f.cluster.Fault(denyDescribeConfigs())
			f.write(0, "deleted", "1")
			f.write(0, "kept", "1")
			v := f.start(flow.ViewConfig[int]{})
			require.Len(f, f.synced(v), 2)
			require.NoError(f, v.stop())

			f.write(0, "deleted", "")
			f.write(0, "new", "1")
			time.Sleep(2 * viewRetention) // the tombstone expires
			if compacts {
				f.cluster.Compact()
			}

			v = f.startOn(v.store, flow.ViewConfig[int]{})
			require.Equal(f, map[string]int{"kept": 1, "new": 1}, v.rows())
			require.Equal(f, compacts, f.log.Has("reloading"))
		})
	}
}

// withExpiredTombstone runs a test after the log has lost a tombstone that the committed offset has not passed.
func withExpiredTombstone(t *testing.T, test func(w *kit.Env)) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		hideShortRetention(w, c)
		w.Produce(0, "unfinished", "delete")
		m := w.Start(false)
		o := m.Own()
		o.Events(w, 2)
		require.NoError(w, o.Write(w.Ctx, persistence.Snapshot{Key: []byte("deleted"), SourceOffset: 1}))
		require.NoError(w, o.Write(w.Ctx, persistence.Snapshot{Key: []byte("kept"), Value: []byte("1"), SourceOffset: -1}))
		require.NoError(w, m.Stop())

		time.Sleep(time.Second) // the tombstone expires
		c.Compact()
		test(w)
	})
}

func TestAnExpiredTombstoneIsAMismatchWithHiddenRetention(t *testing.T) {
	withExpiredTombstone(t, func(w *kit.Env) {
		require.ErrorIs(w, w.Start(false).Wait(), persistence.TombstonesExpired)
	})
}

func TestAnUncountedTombstoneIsReportedWithHiddenRetention(t *testing.T) {
	withExpiredTombstone(t, func(w *kit.Env) {
		meta, _ := format.ParseMetadata(w.Committed(0).Metadata)
		meta.Tombstones.Counts = nil // a commit without counts
		commit := kadm.Offset{Topic: w.Input, LeaderEpoch: -1, Metadata: meta.String()}
		require.NoError(w, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, kadm.Offsets{w.Input: {0: commit}}))

		log := w.LogRecorder()
		w.Start(false, persistence.Logger(log.Logger())).Own()
		require.True(w, log.Has("tombstones that the committed offset has not passed may have expired"))
	})
}
