package blackbox

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

const viewRetention = 20 * time.Second

// viewFixture is a compacted topic, w.State, and a network for its views.
type viewFixture struct {
	*kit.Env
	cluster *kfake.Cluster
	network *kit.Network
	log     *kit.LogRecorder
	stored  bool // start returns stored views
}

// withViewFixture runs a test with views in memory, and with stored views.
func withViewFixture(t *testing.T, partitions int32, test func(f *viewFixture), opts ...kfake.Opt) {
	t.Run("memory", func(t *testing.T) {
		withStoredViews(t, partitions, func(f *viewFixture) { f.stored = false; test(f) }, opts...)
	})
	t.Run("stored", func(t *testing.T) { withStoredViews(t, partitions, test, opts...) })
}

func withStoredViews(t *testing.T, partitions int32, test func(f *viewFixture), opts ...kfake.Opt) {
	synctest.Test(t, func(t *testing.T) {
		backend, c := kit.Virtual(t, opts...)
		w := kit.NewEnv(t, backend, 1)
		w.State, w.Ctx = "table", t.Context()
		f := &viewFixture{w, c, w.NewNetwork(), w.LogRecorder(), true}
		f.create(partitions)
		test(f)
	})
}

func (f *viewFixture) create(partitions int32) {
	require.NoError(f, f.cluster.CreateTopic(f.State, partitions,
		map[string]string{"cleanup.policy": "compact,delete", "delete.retention.ms": fmt.Sprint(viewRetention.Milliseconds())}))
	f.reconnect()
}

// reconnect replaces the test's client with one that has no cached metadata.
func (f *viewFixture) reconnect() { f.Admin = f.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())) }

func (f *viewFixture) recreate(partitions int32) {
	require.NoError(f, f.cluster.DeleteTopic(f.State))
	f.create(partitions)
}

// write produces a record with a timestamp of its own; an empty value makes it a tombstone.
func (f *viewFixture) write(partition int32, key, value string, headers ...kgo.RecordHeader) {
	time.Sleep(time.Millisecond)
	r := f.Records(partition, key, value)[0]
	if r.Headers = headers; value == "" {
		r.Value = nil
	}
	require.NoError(f, f.Admin.ProduceSync(f.Ctx, r).FirstErr())
}

// runningView is a view of either kind.
type runningView struct {
	commonView
	stored *flow.StoredView[int] // nil for a view in memory
	store  *faultyStore
	rows   func() map[string]int
	stop   func() error // returns the result of Run
}

type commonView interface {
	Run(context.Context, ...kgo.Opt) error
	Ready(context.Context) error
	Sync(context.Context) error
	Status() flow.ViewStatus
}

func (f *viewFixture) start(table flow.ViewConfig[int], opts ...kgo.Opt) *runningView {
	if f.stored {
		return f.startOn(newFaultyStore(), table, opts...)
	}
	return f.startOn(nil, table, opts...)
}

// startOn starts a stored view, or a view in memory if s is nil.
func (f *viewFixture) startOn(s *faultyStore, table flow.ViewConfig[int], opts ...kgo.Opt) *runningView {
	table.Topic, table.Logger = f.State, f.log.Logger()
	if table.Codec == nil {
		table.Codec = flow.JSON[int](1)
	}
	v := &runningView{store: s}
	if s == nil {
		view, err := flow.NewView(table)
		require.NoError(f, err)
		v.commonView, v.rows = view, func() map[string]int { return maps.Collect(view.All()) }
	} else {
		view, err := flow.NewStoredView(table, s)
		require.NoError(f, err)
		v.commonView, v.stored, v.rows = view, view, func() map[string]int { return f.storedRows(view) }
	}
	ctx, cancel := context.WithCancel(f.Ctx)
	result := make(chan error, 1)
	go func() { result <- v.Run(ctx, append(opts, kgo.SeedBrokers(f.Brokers...), f.network.Opt())...) }()
	v.stop = sync.OnceValue(func() error { cancel(); return <-result })
	f.Cleanup(func() { _ = v.stop() }) // Ready has the error
	return v
}

// storedRows also checks that Range is in key order and agrees with Get.
func (f *viewFixture) storedRows(v *flow.StoredView[int]) map[string]int {
	rows, previous := map[string]int{}, ""
	require.NoError(f, v.Range(f.Ctx, func(key string, n int) bool {
		require.Less(f, previous, key)
		got, ok, err := v.Get(f.Ctx, key)
		require.Equal(f, []any{n, true, nil}, []any{got, ok, err}, key)
		rows[key], previous = n, key
		return true
	}))
	return rows
}

func (f *viewFixture) synced(v *runningView) map[string]int {
	f.Helper()
	ctx, cancel := context.WithTimeout(f.Ctx, 2*time.Minute)
	defer cancel()
	err := v.Sync(ctx)
	require.NoError(f, err, "%+v", v.Status())
	return v.rows()
}

// observedCodec calls observe with each state that it decodes, and fails if that does.
type observedCodec struct {
	flow.Codec[int]
	observe func(n int) error
}

func observing(observe func(n int) error) flow.Codec[int] {
	return observedCodec{flow.JSON[int](1), observe}
}

func (c observedCodec) Decode(data []byte, version int) (int, error) {
	n, err := c.Codec.Decode(data, version)
	if err != nil {
		return 0, err
	}
	return n, c.observe(n)
}

func skipUndecodable(string, error) error { return nil }

// contents is the model: the decodable last rows of a topic whose keys each stay in one partition.
func (f *viewFixture) contents() map[string]int {
	f.reconnect()
	rows := map[string]int{}
	for partition := range f.cluster.PartitionInfos(f.State) {
		for _, r := range f.Read(f.State, int32(partition)) {
			n, err := strconv.Atoi(string(r.Value))
			if rows[string(r.Key)] = n; err != nil {
				delete(rows, string(r.Key))
			}
		}
	}
	return rows
}

func viewBrokers() map[string][]kfake.Opt {
	noEpochs := kversion.Stable()
	noEpochs.SetMaxKeyVersion(kmsg.OffsetForLeaderEpoch.Int16(), -1)
	return map[string][]kfake.Opt{"current": nil, "no topic IDs": {kfake.MaxVersions(kversion.V2_7_0())}, "no OffsetForLeaderEpoch": {kfake.MaxVersions(noEpochs)}}
}

func TestViewEqualsItsTopicAfterRandomEvents(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for name, opts := range viewBrokers() {
		for seed := range faketest.Seeds(6) {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) {
				withViewFixture(t, 2, func(f *viewFixture) { f.runRandomEvents(rand.New(rand.NewPCG(seed, 0))) }, opts...)
			})
		}
	}
}

func (f *viewFixture) runRandomEvents(rng *rand.Rand) {
	table, fetch := flow.ViewConfig[int]{StallTimeout: time.Hour, Undecodable: skipUndecodable}, kgo.FetchMaxBytes(100<<rng.IntN(8))
	v := f.start(table, fetch)
	for round := range 5 {
		if rng.IntN(2) == 0 {
			f.network.Cut()
		}
		stopAt := rng.IntN(30)
		restart := f.stored && stopAt < 20
		for step := range 20 {
			if restart && step == stopAt {
				require.NoError(f, v.stop())
			}
			f.randomEvent(rng, fmt.Sprint(round*100+step))
		}
		f.network.Heal()
		if restart {
			v = f.startOn(v.store, table, fetch)
			require.Equal(f, f.contents(), v.rows(), "first read after the restart in round %d", round)
		} else if f.stored && stopAt < 23 {
			v.store.failure.Store(&store.ErrDamaged)
		}
		require.Equal(f, f.contents(), f.synced(v), "round %d", round)
	}
}

func (f *viewFixture) randomEvent(rng *rand.Rand, value string) {
	partition := rng.Int32N(int32(len(f.cluster.PartitionInfos(f.State))))
	key := fmt.Sprint(partition, "-", rng.IntN(4))
	switch rng.IntN(30) {
	case 0:
		f.recreate(1 + rng.Int32N(2))
	case 1:
		f.Grow(f.State, 1)
		f.reconnect()
	case 2:
		log := f.cluster.PartitionInfo(f.State, partition)
		require.NoError(f, fakekafka.DeleteRecords(f.cluster, f.State, partition, log.LogStartOffset+rng.Int64N(log.HighWatermark-log.LogStartOffset+1)))
	case 3:
		require.NoError(f, f.cluster.MoveTopicPartition(f.State, partition, rng.Int32N(3)))
	case 4:
		f.network.EmptyFetches("", 1+rng.IntN(20))
	case 5:
		f.write(partition, key, "undecodable")
	case 6:
		writer := f.Foreign("writer" + value)
		writer.Begin("0-0", value)
		writer.End(rng.IntN(2) == 0)
	case 7, 8, 9:
		time.Sleep(time.Duration(rng.IntN(2)) * viewRetention)
		f.cluster.Compact()
	case 10, 11, 12, 13, 14, 15:
		f.write(partition, key, "")
	default:
		f.write(partition, key, value)
	}
}

func TestViewReloadsOnlyIfTombstonesMayHaveExpired(t *testing.T) {
	for name, c := range map[string]struct {
		outage          time.Duration
		compact, reload bool
	}{"short": {time.Second, true, false}, "long without compaction": {2 * viewRetention, false, false}, "long": {2 * viewRetention, true, true}} {
		t.Run(name, func(t *testing.T) {
			withViewFixture(t, 1, func(f *viewFixture) {
				f.write(0, "kept", "1")
				f.write(0, "deleted", "1")
				v := f.start(flow.ViewConfig[int]{})
				require.Len(f, f.synced(v), 2)
				f.network.Cut()
				f.write(0, "deleted", "2")
				f.write(0, "deleted", "")
				f.write(0, "new", "1")
				if time.Sleep(c.outage); c.compact {
					f.cluster.Compact()
				}
				f.network.Reconnect()
				require.Equal(f, map[string]int{"kept": 1, "new": 1}, f.synced(v))
				require.Equal(f, c.reload, f.log.Has("reloading"))
			})
		})
	}
}

// Before Kafka 3.1, and in kfake, a tombstone ages while an open transaction hides it from readers. It can therefore
// expire right after that transaction, although the view has been at the last stable offset all the time.
func TestViewMissesNoTombstoneBehindAnOpenTransaction(t *testing.T) {
	for name, c := range map[string]struct {
		open            time.Duration
		compact, reload bool
	}{
		"short":                   {open: time.Second, compact: true},
		"long without compaction": {open: viewRetention},
		"long":                    {open: viewRetention, compact: true, reload: true},
	} {
		t.Run(name, func(t *testing.T) {
			withViewFixture(t, 1, func(f *viewFixture) {
				f.write(0, "kept", "1")
				f.write(0, "deleted", "1")
				v := f.start(flow.ViewConfig[int]{})
				require.Len(f, f.synced(v), 2)
				time.Sleep(viewRetention) // so that only its fetches can show that the view is recent

				writer := f.Foreign("writer")
				writer.Begin("new", "1")
				f.write(0, "deleted", "2")
				f.write(0, "deleted", "")
				time.Sleep(c.open)

				f.network.Cut() // lets the cleaner run before the next fetch
				writer.End(true)
				if c.compact {
					f.cluster.Compact()
				}
				f.network.Reconnect()

				require.Equal(f, map[string]int{"kept": 1, "new": 1}, f.synced(v))
				require.Equal(f, c.reload, f.log.Has("reloading"))
			})
		})
	}
}

func TestViewLoadThatOutlastsTombstonesIsVerified(t *testing.T) {
	for _, deleted := range []string{"1", "never written"} {
		withViewFixture(t, 1, func(f *viewFixture) {
			for i := range 6 {
				f.write(0, fmt.Sprint(i), fmt.Sprint(i))
			}
			f.write(0, deleted, "")
			f.write(0, "last", "6")
			pause := sync.OnceFunc(func() { time.Sleep(viewRetention); f.cluster.Compact() })
			v := f.start(flow.ViewConfig[int]{Codec: observing(func(n int) error {
				if n == 1 {
					pause()
				}
				return nil
			})}, kgo.FetchMaxBytes(1))
			require.NoError(f, v.Ready(f.Ctx))
			require.Equal(f, f.contents(), v.rows())
			require.Equal(f, deleted == "1", f.log.Has("reloading"))
		})
	}
}

// Without topic IDs, a recreated topic looks like a log that was truncated and may have grown again.
func TestViewDetectsTruncation(t *testing.T) {
	for records := range 4 {
		withViewFixture(t, 1, func(f *viewFixture) {
			f.write(0, "a", "1")
			f.write(0, "b", "1")
			v := f.start(flow.ViewConfig[int]{})
			require.Len(f, f.synced(v), 2)
			f.recreate(1)
			for i := range records {
				f.write(0, fmt.Sprint(i), "2")
			}
			require.Equal(f, f.contents(), f.synced(v))
		}, viewBrokers()["no topic IDs"]...)
	}
}

// A topic without an ID can be recreated with the same leader and end offset between two fetches.
// No fetch response shows that.
func TestViewDetectsRecreationWithTheSameEndOffset(t *testing.T) {
	for _, deleted := range []int64{0, 2} {
		withViewFixture(t, 1, func(f *viewFixture) {
			f.write(0, "a", "1")
			f.write(0, "b", "1")
			require.NoError(f, fakekafka.DeleteRecords(f.cluster, f.State, 0, deleted))
			v := f.start(flow.ViewConfig[int]{})
			require.Len(f, f.synced(v), int(2-deleted))
			f.network.All(kmsg.Fetch, kit.Hold).Await()
			leader := f.cluster.LeaderFor(f.State, 0)
			for f.recreate(1); f.cluster.LeaderFor(f.State, 0) != leader; { // kfake picks leaders at random
				f.recreate(1)
			}
			f.write(0, "c", "2")
			f.write(0, "d", "2")
			f.network.Heal()
			require.Equal(f, map[string]int{"c": 2, "d": 2}, f.synced(v))
		}, viewBrokers()["no topic IDs"]...)
	}
}

func TestViewFollowsAtOnceAndAcrossLeaderChanges(t *testing.T) {
	for _, opts := range viewBrokers() {
		withViewFixture(t, 4, func(f *viewFixture) {
			writer := f.Foreign("writer")
			writer.Begin("late", "1")
			v := f.start(flow.ViewConfig[int]{})
			time.Sleep(1300 * time.Millisecond)
			writer.End(kgo.TryCommit)
			require.NoError(f, v.Ready(f.Ctx))
			for partition := range 4 {
				f.write(int32(partition), fmt.Sprint(partition), "1")
				time.Sleep(10 * time.Millisecond)
				require.Len(f, v.rows(), partition+2)
			}
			f.cluster.ShufflePartitionLeaders()
			f.write(0, "moved", "1")
			require.Len(f, f.synced(v), 6)
			require.False(f, f.log.Has("reloading"))
		}, opts...)
	}
}

func TestViewAppliesTombstonesAcrossPartitions(t *testing.T) {
	withViewFixture(t, 1, func(f *viewFixture) {
		f.write(0, "deleted", "1")
		f.write(0, "moved", "1")
		v := f.start(flow.ViewConfig[int]{})
		require.Len(f, f.synced(v), 2)
		f.Grow(f.State, 1)
		f.reconnect()
		f.write(1, "deleted", "")
		f.write(1, "moved", "2")
		f.write(0, "moved", "", format.NewHeaders(1).WithSource(nil, 7)...) // as a repartition leaves it
		require.Equal(f, map[string]int{"moved": 2}, f.synced(v))
		require.Equal(f, map[string]int{"moved": 2}, f.synced(f.start(flow.ViewConfig[int]{})))
	})
}

func TestViewReportsOnlyTheLatestRowAsUndecodable(t *testing.T) {
	withViewFixture(t, 2, func(f *viewFixture) {
		f.Put("fixed", "?", "deleted", "?", "moved", "?")
		f.write(0, "fixed", "1")
		f.write(0, "deleted", "")
		f.write(1, "moved", "1")
		var calls atomic.Int32
		strict := f.start(flow.ViewConfig[int]{}, kgo.FetchMaxBytes(1))
		lenient := f.start(flow.ViewConfig[int]{Undecodable: func(string, error) error { calls.Add(1); return nil }})
		require.Len(f, f.synced(strict), 2)

		f.write(0, "fixed", "?")
		require.ErrorContains(f, strict.Sync(f.Ctx), `key "fixed": the row at offset 5`)
		require.ErrorContains(f, f.start(flow.ViewConfig[int]{}).Ready(f.Ctx), "Table.Undecodable")
		require.Equal(f, map[string]int{"moved": 1}, f.synced(lenient))
		require.Equal(f, 1, lenient.Status().Undecodable)

		f.write(0, "fixed", "2")
		require.Len(f, f.synced(lenient), 2)
		require.Zero(f, lenient.Status().Undecodable)
		require.EqualValues(f, 1, calls.Load())
	})
}

func TestViewRetriesFromItsFirstRequest(t *testing.T) {
	withViewFixture(t, 1, func(f *viewFixture) {
		f.write(0, "a", "1")
		f.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Topic: f.State, Err: kerr.LeaderNotAvailable, Count: 3})
		f.network.Cut()
		v := f.start(flow.ViewConfig[int]{})
		require.ErrorContains(f, f.start(flow.ViewConfig[int]{StallTimeout: time.Minute}).Ready(f.Ctx), "StallTimeout")
		f.network.Reconnect()
		require.Len(f, f.synced(v), 1)
	})
}

func TestViewReportsStalenessAndLag(t *testing.T) {
	tier.Long(t)
	withViewFixture(t, 1, func(f *viewFixture) {
		v := f.start(flow.ViewConfig[int]{MaxStaleness: 10 * time.Second})
		for range 60 {
			require.NoError(f, v.Ready(f.Ctx), "an idle view is not stale")
			time.Sleep(time.Second / 2)
		}
		f.network.Cut()
		time.Sleep(15 * time.Second)
		require.ErrorContains(f, v.Ready(f.Ctx), "is stale")
		require.Error(f, v.Status().Err)
		require.True(f, f.log.Has("the table is stale"))
		time.Sleep(4 * time.Minute) // StallTimeout no longer applies
		f.network.Reconnect()
		f.synced(v)
		require.True(f, v.Status().CaughtUp)

		f.Foreign("writer").Begin("open", "1")
		f.write(0, "behind", "1")
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(f, f.start(flow.ViewConfig[int]{StallTimeout: 15 * time.Second}).Ready(f.Ctx), &stalled)
		require.ErrorContains(f, v.Ready(f.Ctx), "is stale")
		require.EqualValues(f, 2, v.Status().Lag)
		require.False(f, v.Status().CaughtUp)
	})
}
