package blackbox

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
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
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

var viewItems = flow.NewMap[string]("items", flow.JSON[int](1))

func (v *runningView) source() flow.Source { return v.commonView.(flow.Source) }

// writeEntry writes an entry of viewItems; an empty value deletes it.
func (f *viewFixture) writeEntry(partition int32, id format.CollectionID, subkey, value string) {
	headers := []kgo.RecordHeader{format.KindEntry.Header()}
	if value != "" {
		headers = append(headers, kgo.RecordHeader{Key: format.FlowCodec, Value: []byte(format.EntryTag{Collection: id.Name, KeyType: "string", Codec: "json/1"}.String())})
	}
	f.write(partition, string(id.EntryKey(subkey)), value, headers...)
}

func collectionsHeader(id format.CollectionID, length int, low string) kgo.RecordHeader {
	other := format.AppendCollection(nil, format.Collection{Name: "a", Generation: 1, Len: 1})
	return kgo.RecordHeader{Key: format.FlowCollections, Value: format.AppendCollection(other, format.Collection{Name: id.Name, Generation: id.Generation, Len: length, Low: low})}
}

// collectionWriter writes format 2 as a flow and fencectl repartition do. Its keys are the model of a view.
type collectionWriter struct {
	*viewFixture
	rng     *rand.Rand
	keys    map[string]*modelKey
	dropped []*modelKey // collections whose entries are still in the log
}

type modelKey struct {
	id        format.CollectionID
	partition int32
	state     int
	entries   map[string]int
}

var modelSubkeys = []string{"", "a", "a\x00", "b", "c", "\xff"}

func (w *collectionWriter) writeHead(k *modelKey) {
	var headers []kgo.RecordHeader
	if subkeys := slices.Sorted(maps.Keys(k.entries)); len(subkeys) > 0 {
		headers = append(headers, collectionsHeader(k.id, len(subkeys), subkeys[0]))
	}
	w.write(k.partition, k.id.Key, fmt.Sprint(k.state), headers...)
}

func (w *collectionWriter) removeHead(k *modelKey) {
	w.write(k.partition, k.id.Key, "", format.NewHeaders(1).WithSource(nil, 7)...)
}

func (w *collectionWriter) drop(k *modelKey) {
	w.dropped = append(w.dropped, new(*k))
	r := &kgo.Record{Topic: w.State, Partition: k.partition, Key: k.id.CleanupKey(), Value: []byte{},
		Headers: []kgo.RecordHeader{format.KindCleanup.Header(), {Key: format.FlowCodec, Value: []byte(format.CleanupTag)}}}
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, r).FirstErr())
	k.id.Generation, k.entries = w.rng.Uint64(), map[string]int{}
}

// move copies a key's records to another partition in any order. It may leave the old records in place.
func (w *collectionWriter) move(k *modelKey) {
	old, interrupted := *k, w.rng.IntN(2) == 0
	k.partition++
	steps := []func(){func() {
		if w.writeHead(k); !interrupted {
			w.removeHead(&old)
		}
	}}
	for _, subkey := range slices.Sorted(maps.Keys(k.entries)) {
		steps = append(steps, func() {
			if w.writeEntry(k.partition, k.id, subkey, fmt.Sprint(k.entries[subkey])); !interrupted {
				w.writeEntry(old.partition, k.id, subkey, "")
			}
		})
	}
	for _, i := range w.rng.Perm(len(steps)) {
		steps[i]()
	}
}

func (w *collectionWriter) step(value int) {
	name, subkey := fmt.Sprint(w.rng.IntN(3)), modelSubkeys[w.rng.IntN(len(modelSubkeys))]
	k := w.keys[name]
	if k == nil {
		k = &modelKey{id: format.CollectionID{Key: name, Name: "items", Generation: w.rng.Uint64()}, entries: map[string]int{}}
		w.keys[name] = k
	}
	k.state = value
	switch op := w.rng.IntN(20); {
	case op == 0:
		w.drop(k)
		for ; k.partition >= 0; k.partition-- {
			w.removeHead(k)
		}
		delete(w.keys, name)
		return
	case op == 1:
		w.drop(k)
	case op < 4 && k.partition < 2:
		w.move(k)
	case op == 4 && len(w.dropped) > 0:
		old := w.dropped[0]
		for _, subkey := range slices.Sorted(maps.Keys(old.entries)) {
			w.writeEntry(old.partition, old.id, subkey, "")
		}
		w.write(old.partition, string(old.id.CleanupKey()), "", format.KindCleanup.Header())
		w.dropped = w.dropped[1:]
	case op == 5:
		time.Sleep(time.Duration(w.rng.IntN(2)) * viewRetention)
		w.cluster.Compact()
	case op < 9:
		for partition := range k.partition + 1 { // an interrupted move may have left a copy
			w.writeEntry(partition, k.id, subkey, "")
		}
		delete(k.entries, subkey)
	default:
		w.writeEntry(k.partition, k.id, subkey, fmt.Sprint(value))
		k.entries[subkey] = value
	}
	w.writeHead(k)
}

func (w *collectionWriter) check(v *runningView) {
	states := map[string]int{}
	for name, k := range w.keys {
		states[name] = k.state
	}
	require.Equal(w, states, w.synced(v))
	for _, name := range []string{"0", "1", "2"} {
		var model map[string]int
		if k := w.keys[name]; k != nil {
			model = k.entries
		}
		var want, got []flow.Entry[string, int]
		for _, subkey := range modelSubkeys {
			n, exists := model[subkey]
			value, ok, err := viewItems.Lookup(w.Ctx, v.source(), name, subkey)
			require.Equal(w, []any{n, exists, nil}, []any{value, ok, err}, "key %s, subkey %q", name, subkey)
			if exists {
				want = append(want, flow.Entry[string, int]{Key: subkey, Value: n})
			}
		}
		for after, n := (*string)(nil), 1+w.rng.IntN(4); ; after = &got[len(got)-1].Key {
			page, err := viewItems.Page(w.Ctx, v.source(), name, after, n)
			require.NoError(w, err)
			require.Len(w, page, min(n, len(want)-len(got)))
			if got = append(got, page...); len(page) < n {
				break
			}
		}
		require.Equal(w, want, got, "key %s", name)
	}
}

func TestViewEntriesAgreeWithAModel(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withViewFixture(t, 3, func(f *viewFixture) {
				w := &collectionWriter{viewFixture: f, rng: rand.New(rand.NewPCG(seed, 2)), keys: map[string]*modelKey{}}
				table := flow.ViewConfig[int]{StallTimeout: time.Hour}
				v := f.start(table)
				for round := range 6 {
					if w.rng.IntN(2) == 0 {
						f.network.Cut()
					}
					for step := range 20 {
						w.step(round*100 + step)
					}
					f.network.Heal()
					switch op := w.rng.IntN(6); {
					case op == 0:
						require.NoError(f, v.stop())
						v = f.startOn(v.store, table)
					case op == 1 && f.stored:
						v.store.failure.Store(&store.ErrDamaged)
					}
					w.check(v)
				}
				f.cluster.Compact()
				w.check(f.start(table))
			})
		})
	}
}

func TestViewShowsEntriesOnlyWithTheirKey(t *testing.T) {
	withViewFixture(t, 2, func(f *viewFixture) {
		var changes atomic.Int32
		table := flow.ViewConfig[int]{Undecodable: skipUndecodable}
		if !f.stored {
			table.Changed = func(string, int, bool) { changes.Add(1) }
		}
		v, id := f.start(table), format.CollectionID{Key: "k", Name: "items", Generation: 5}
		requireEntries := func(want int) {
			f.Helper()
			f.synced(v)
			page, err := viewItems.Page(f.Ctx, v.source(), "k", nil, 10)
			require.NoError(f, err)
			require.Len(f, page, want)
		}
		f.writeEntry(0, id, "x", "1")
		requireEntries(0)
		require.Zero(f, changes.Load())
		f.write(1, "k", "1", collectionsHeader(id, 2, ""))
		requireEntries(1)
		f.writeEntry(1, id, "y", "2")
		requireEntries(2)
		require.NoError(f, fakekafka.DeleteRecords(f.cluster, f.State, 0, 1))
		requireEntries(1)

		f.writeEntry(1, id, "y", "undecodable")
		require.Len(f, f.synced(v), 1)
		require.Zero(f, v.Status().Undecodable)
		_, _, err := viewItems.Lookup(f.Ctx, v.source(), "k", "y")
		require.Error(f, err)

		f.write(1, "k", "undecodable", collectionsHeader(id, 2, ""))
		requireEntries(0)

		f.write(1, "k", "1", kgo.RecordHeader{Key: format.FlowCollections, Value: []byte("items")})
		f.synced(v)
		_, _, err = viewItems.Lookup(f.Ctx, v.source(), "k", "y")
		require.ErrorContains(f, err, "header flow.collections")
	})
}

func TestViewFailsOnAnUnknownRecordKind(t *testing.T) {
	for name, value := range map[string]string{"row": "1", "tombstone": ""} {
		t.Run(name, func(t *testing.T) {
			withViewFixture(t, 1, func(f *viewFixture) {
				table := flow.ViewConfig[int]{Undecodable: skipUndecodable}
				v := f.start(table)
				f.write(0, format.KeyPrefix+"X", "", append(format.AppendRebuild(nil), format.Kind("index").Header())...)
				require.Empty(f, f.synced(v))
				f.write(0, format.KeyPrefix+"X", value, format.Kind("index").Header())
				require.ErrorContains(f, v.Sync(f.Ctx), `offset 1 of partition 0: unknown record kind "index"`)
				require.ErrorIs(f, f.startOn(v.store, table).Ready(f.Ctx), persistence.ErrSnapshotFormat)
			})
		})
	}
}
