package blackbox

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// lookUp returns the values that Module.Recover finds for the keys in an ownership.
func lookUp(w *kit.Env, m *kit.Member, o *kit.Owner, keys ...string) map[string]string {
	w.Helper()
	values := make(map[string]string)
	for _, key := range keys {
		s, found, err := m.Module.Recover(o.Ctx, []byte(key))
		require.NoError(w, err)
		if found {
			values[key] = string(s.Value)
		}
	}
	return values
}

func TestAPurgeEndsTheOwnershipAndIsReported(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		m := w.Start(false, withStore(newFaultyStore())...)
		writePairs(w, m.Own(), "a", "1", "b", "1")
		time.Sleep(time.Second)
		w.DeleteRecords(w.State, 0, w.End(w.State, 0))
		require.ErrorIs(t, m.Wait(), persistence.SnapshotsEmptied)
	})
}

// Only the next takeover reports that some snapshots were deleted, so the owner must not lose them. Each write takes
// two offsets, and the copy has read those of the first two.
func TestARunningOwnerKeepsStateThatTheLogHasLost(t *testing.T) {
	tier.Long(t)
	for name, logStart := range map[string]int64{"read": 2, "all that were read": 4, "unread": 8, "all but a marker": 9} {
		for storage, stored := range map[string]bool{"in memory": false, "in a store": true} {
			t.Run(name+"/"+storage, func(t *testing.T) {
				pollTest(t, func(t *testing.T, w *kit.Env) {
					var opts []persistence.Option
					if stored {
						opts = withStore(newFaultyStore())
					}
					keys, network := []string{"a", "b", "c", "d", "e"}, w.NewNetwork()
					m := w.StartKafka(false, []kgo.Opt{network.Opt()}, opts...)
					o := m.Own()
					require.Empty(t, lookUp(w, m, o, keys...))
					writePairs(w, o, "a", "1", "b", "1")
					held := network.All(kmsg.Fetch, kit.Hold)
					time.Sleep(2 * time.Second)
					writePairs(w, o, "c", "1", "b", "", "d", "1")
					w.Settle()
					w.DeleteRecords(w.State, 0, logStart)
					held.Release()
					time.Sleep(3 * time.Second)
					writePairs(w, o, "e", "1")
					time.Sleep(time.Second)
					require.Equal(t, map[string]string{"a": "1", "c": "1", "d": "1", "e": "1"}, lookUp(w, m, o, keys...))
					if stored {
						require.Equal(t, w.End(w.State, 0), m.Module.Health().Store.Copies[0].Position)
					}
					require.NoError(t, m.Stop())

					state, _ := ownOnce(w, append(opts, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept)))
					require.NotContains(t, state, "a")
					require.Equal(t, w.Values(0), state)
				})
			})
		}
	}
}

// The log start overtakes the copy before the owner knows that its write has committed.
func TestAnOwnerKeepsItsStateAfterAPurgeDuringAWrite(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		network := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{network.Opt()}, withStore(newFaultyStore())...)
		o := m.Own()
		writePairs(w, o, "a", "1")
		time.Sleep(time.Second)
		commit := network.Next(kmsg.EndTxn, kit.Hold)
		written := w.Queue(w.Ctx, o, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(nil, []byte("b"), []byte("1"))}})
		commit.Await()
		w.DeleteRecords(w.State, 0, w.End(w.State, 0))
		time.Sleep(2 * time.Second)
		commit.Release()
		require.NoError(t, kit.Await(t, written))
		time.Sleep(3 * time.Second)
		require.Equal(t, w.End(w.State, 0), m.Module.Health().Store.Copies[0].Position)
		require.Equal(t, map[string]string{"a": "1", "b": "1"}, lookUp(w, m, o, "a", "b"))
	})
}

var acceptDeletion = persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept)

// The model is a map. Random prefixes of the log are deleted, but never the whole log, also while the
// copy's fetches are blocked.
func TestAnOwnerAgreesWithItsWritesWhateverPrefixIsDeleted(t *testing.T) {
	for seed := range faketest.Seeds(10) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				r, keys, model := rand.New(rand.NewPCG(seed, 0)), []string{"a", "b", "c", "d", "e", "f"}, map[string]string{}
				network, opts := w.NewNetwork(), withStore(newFaultyStore())
				m := w.StartKafka(false, []kgo.Opt{network.Opt()}, opts...)
				o := m.Own()
				require.Empty(t, lookUp(w, m, o, keys...))
				write := func(value string) {
					key := keys[r.IntN(len(keys))]
					if model[key] = value; r.IntN(4) == 0 {
						delete(model, key)
					}
					writePairs(w, o, key, model[key])
				}
				for round := range 6 {
					held := network.All(kmsg.Fetch, kit.Hold)
					time.Sleep(time.Duration(r.IntN(2)) * 2 * time.Second)
					for i := range 1 + r.IntN(4) {
						write(fmt.Sprint(round, i))
					}
					w.Settle()
					w.DeleteRecords(w.State, 0, max(w.End(w.State, 0)-2-r.Int64N(8), 0))
					held.Release()
					time.Sleep(time.Duration(r.IntN(2)) * 2 * time.Second)
					write(fmt.Sprint(round))
					require.Equal(t, model, lookUp(w, m, o, keys...))
				}
				w.Eventually("the copy has caught up", func() bool { return m.Module.Health().Store.Copies[0].Position >= w.End(w.State, 0) })
				require.Equal(t, model, lookUp(w, m, o, keys...))
				require.NoError(t, m.Stop())
				state, _ := ownOnce(w, append(opts, acceptDeletion))
				require.Equal(t, w.Values(0), state)
			})
		})
	}
}

// Such a rebuild has no key to delete, so it leaves no trace in the log.
func TestARebuildOfAnEmptyLogKeepsNothingOfTheCopy(t *testing.T) {
	for name, empty := range map[string]func(w *kit.Env, compact func()){
		"purged": func(w *kit.Env, _ func()) { w.DeleteRecords(w.State, 0, w.End(w.State, 0)) },
		"the tombstones have expired": func(w *kit.Env, compact func()) {
			compact()
			time.Sleep(2 * time.Minute)
			compact()
		},
	} {
		t.Run(name, func(t *testing.T) {
			clusterTest(t, func(t *testing.T, w *kit.Env, compact func()) {
				s := newFaultyStore()
				w.Produce(0, "a")
				m := w.Start(false, withStore(s)...)
				o := m.Own()
				event := o.Events(t, 1)[0]
				require.NoError(t, sealed.Open(o).SetStreamTime(event, time.Now()))
				require.NoError(t, o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(event, event.Key, nil)}, Through: event}))
				time.Sleep(time.Second)
				require.NoError(t, m.Stop())

				empty(w, compact)
				require.Empty(t, w.Read(w.State, 0))
				w.SetOffset(0, 0)
				for range 2 { // the second takeover does not know about the rebuild
					m = w.Start(false, withStore(s, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))...)
					o = m.Own()
					require.Zero(t, sealed.Open(o).StreamTime(o.Topic()))
					recovered, _, err := m.Module.Recover(o.Ctx, event.Key)
					require.NoError(t, err)
					require.False(t, recovered.Contains(event))
					require.NoError(t, m.Stop())
				}
			})
		})
	}
}

func TestACopyDoesNotRefuseARecordThatTheLogHasLost(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		s := newFaultyStore()
		m := w.Start(false, withStore(s)...)
		o := m.Own()
		unknown := w.Records(0, "k", "1")[0]
		unknown.Headers = []kgo.RecordHeader{{Key: format.KindHeader, Value: []byte("future")}}
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, unknown).FirstErr())
		writePairs(w, o, "a", "1")
		time.Sleep(time.Second)
		require.NoError(t, m.Stop())

		w.DeleteRecords(w.State, 0, unknown.Offset+1)
		state, _ := ownOnce(w, withStore(s, acceptDeletion))
		require.Equal(t, map[string]string{"a": "1"}, state)
	})
}
