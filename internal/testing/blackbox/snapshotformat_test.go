package blackbox

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// These tests cover snapshot format 2 below package flow. Their handlers write the records of collections directly.

var itemsOfK = format.CollectionID{Key: "k", Name: "items", Generation: 7}

func recordOfKind(kind format.Kind, key, value []byte) persistence.Snapshot {
	return persistence.Snapshot{Key: key, Value: value, SourceOffset: -1, Headers: []kgo.RecordHeader{kind.Header()}}
}

func itemEntry(subkey string, value []byte) persistence.Snapshot {
	return recordOfKind(format.KindEntry, itemsOfK.EntryKey(subkey), value)
}

func itemsCleanup() persistence.Snapshot {
	return recordOfKind(format.KindCleanup, itemsOfK.CleanupKey(), []byte{})
}

func futureRecord() persistence.Snapshot {
	return recordOfKind("index", []byte(format.KeyPrefix+"I"), []byte("1"))
}

func headOfK() persistence.Snapshot { return persistence.NewSnapshot(nil, []byte("k"), []byte("1")) }

// managedOwner is an ownership whose handler counts as a flow.
type managedOwner struct {
	*persistence.Partition
	ctx       context.Context
	recovered []format.Kind // of the records that Recover delivered with a value, since its last forget
}

func (o *managedOwner) enable() { partitionapi.Of(o.Partition).EnableCollections() }

func startManaged(w *kit.Env, opts ...persistence.Option) (*kit.Member, <-chan *managedOwner) {
	owners := make(chan *managedOwner, w.Partitions)
	return w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		o := &managedOwner{Partition: p, ctx: ownerctx.Managed(ctx)}
		_, err := partitionapi.Of(p).Recover(o.ctx, func(s persistence.Snapshot) error {
			if s.Value != nil {
				o.recovered = append(o.recovered, format.KindOf(s.Headers))
			}
			return nil
		}, func() { o.recovered = nil })
		if err == nil {
			owners <- o
			<-p.Revoked()
		}
		return err
	}, nil, opts...), owners
}

// writeCollections produces an event, and completes it with a transaction of the given records.
func (s *tally) writeCollections(records ...persistence.Snapshot) {
	s.Helper()
	s.send(s.Input, "k", 1)
	m, owners := startManaged(s.Env)
	o := kit.Await(s, owners)
	events, err := o.Poll(o.ctx)
	require.NoError(s, err)
	o.enable()
	require.NoError(s, o.Apply(o.ctx, persistence.Batch{Snapshots: records, Through: events[len(events)-1]}))
	require.NoError(s, m.Stop())
}

func committedFormat(w *kit.Env, partition int32) int {
	meta, _ := format.ParseMetadata(w.Committed(partition).Metadata)
	return meta.Format
}

func (s *tally) commitMetadata(metadata string) {
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: s.Input, At: s.Committed(0).Offset, LeaderEpoch: -1, Metadata: metadata})
	require.NoError(s, kadm.NewClient(s.Admin).CommitAllOffsets(s.Ctx, s.Group, offsets))
}

// requireFormatRefusal waits until the partition is refused, and checks that it stays refused while the member runs.
func requireFormatRefusal(w *kit.Env, m *persistence.Module, text string) {
	w.Helper()
	refused := func() bool {
		h := m.Health()
		require.NoError(w, h.Err)
		return len(h.Partitions) == 1 && h.Partitions[0].Stage == persistence.StageRefused
	}
	w.Eventually("the partition is refused", refused)
	time.Sleep(6 * time.Second)
	require.True(w, refused())
	_, err := m.Partition(0)
	require.ErrorIs(w, err, persistence.ErrSnapshotFormat)
	require.ErrorContains(w, err, text)
}

// runWithEachStore runs a test with recovery from the log, and from a local copy that lasts for the test.
func runWithEachStore(t *testing.T, name string, test func(s *tally, opts ...persistence.Option)) {
	runTally(t, name+", log", func(s *tally) { test(s) })
	runTally(t, name+", local copy", func(s *tally) { test(s, persistence.LocalStore(store.Memory(1<<20))) })
}

func TestAServiceWithoutCollectionsKeepsFormat1(t *testing.T) {
	runTally(t, "two inputs", func(s *tally) {
		s.addRefunds()
		sales, refunds, state := format.TopicID(s.Topic("sales").ID), format.TopicID(s.Topic("refunds").ID), format.TopicID(s.Topic(s.State).ID)
		varying := regexp.MustCompile(`;(end|own|txn|gen|since)=\w+`)
		require.Equal(s, "persistence:1;end;start=0;own;txn;in="+sales+";snap="+state+";infrom=0;gen;since;further=refunds;ids="+refunds+";partitions=1;keys=1", varying.ReplaceAllString(s.Committed(0).Metadata, ";$1"))
		records := s.Read(s.State, 0)
		last := records[len(records)-1]
		require.Equal(s, "k=9", fmt.Sprintf("%s=%s", last.Key, last.Value))
		require.Equal(s, "[{flow.codec json/1} {flow.sources refunds=6} {persistence.source-offset 1} {persistence.committable-offset 2} {persistence.input-id "+sales+
			"} {persistence.input-id refunds=7} {persistence.input-id refunds=id:"+refunds+"} {persistence.input-id =partitions:1}]", fmt.Sprintf("%s", last.Headers))

		o := s.Start(false).Own()
		require.ErrorContains(s, o.Write(s.Ctx, itemEntry("a", []byte("1"))), "is reserved for the library")
	})
}

func TestEveryCommitHasFormat2OnceCollectionsAreEnabled(t *testing.T) {
	for name, sharing := range map[string]persistence.Sharing{"own": persistence.ShareNever, "shared": persistence.ShareAlways} {
		runTally(t, name, func(s *tally) {
			s.Seed() // makes sales the primary input
			s.Secondary = []string{"refunds"}
			m, owners := startManaged(s.Env, persistence.SharedTransactions(sharing))
			o := kit.Await(s, owners)
			require.Zero(s, committedFormat(s.Env, 0))
			o.enable()
			s.Eventually("the format is committed without a write", func() bool { return committedFormat(s.Env, 0) == 2 })
			for range 3 {
				require.NoError(s, o.Write(o.ctx, headOfK()))
				require.Equal(s, 2, committedFormat(s.Env, 0))
				synctest.Wait() // the shared producer starts in the background
			}
			meta, _ := format.ParseMetadata(s.Committed(0).Metadata)
			require.Equal(s, sharing == persistence.ShareAlways, meta.Shared != "")
			s.send("sales", "k", 1)
			events, err := o.Poll(o.ctx)
			require.NoError(s, err)
			require.NoError(s, o.Advance(events[0]))
			s.Eventually("the offset is committed", func() bool { return s.Committed(0).Offset == 1 })
			require.Equal(s, 2, committedFormat(s.Env, 0))
			require.NoError(s, m.Stop())

			s.Start(false, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Rebuild)).Own()
			claim, _ := format.ParseMetadata(s.Committed(0).Metadata)
			require.NotEqual(s, meta.Owner, claim.Owner)
			require.Equal(s, 2, claim.Format, "the next claim inherits the format")
			require.Equal(s, map[string]string{"k": "1", "seed": "0"}, s.Values(0))
		})
	}
}

func TestANewerSnapshotFormatIsRefused(t *testing.T) {
	runTally(t, "by its number", func(s *tally) {
		s.Seed()
		s.commitMetadata(format.Metadata{End: 1000, Format: 3}.String())
		before := s.Committed(0)
		m := s.Start(false, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Rebuild))
		requireFormatRefusal(s.Env, m.Module, "format 3")
		require.NoError(s, m.Stop())
		require.Equal(s, before, s.Committed(0))
		_, err := inspect.Service{Client: s.Admin, Group: s.Group, Input: s.Input, Snapshots: s.State}.Inspect(s.Ctx)
		require.ErrorIs(s, err, persistence.ErrSnapshotFormat)
	})
	runWithEachStore(t, "by a record kind", func(s *tally, opts ...persistence.Option) {
		s.writeCollections(futureRecord(), headOfK())
		m, _ := startManaged(s.Env, opts...)
		requireFormatRefusal(s.Env, m.Module, `unknown record kind "index"`)
		require.NoError(s, m.Stop())
		require.NoError(s, s.requireFlowRefusal(`unknown record kind "index"`, opts))
		_, err := inspect.Service{Client: s.Admin, Group: s.Group, Input: s.Input, Snapshots: s.State}.Inspect(s.Ctx)
		require.ErrorIs(s, err, persistence.ErrSnapshotFormat)

		s.DeleteGroup()
		require.NoError(s, s.requireFlowRefusal(`unknown record kind "index"`, opts))
		require.EqualValues(s, -1, s.Committed(0).Offset, "the takeover has read the record, and makes no claim")
	})
}

// requireFlowRefusal runs a flow until it has refused the partition, and returns the result of Run.
func (s *tally) requireFlowRefusal(text string, opts []persistence.Option) error {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
	require.NoError(s, err)
	m := s.Handle(f.Handle, nil, opts...)
	requireFormatRefusal(s.Env, m.Module, text)
	return m.Stop()
}

func TestOnlyAFlowRecoversCollections(t *testing.T) {
	tier.Long(t)
	runWithEachStore(t, "a flow", func(s *tally, opts ...persistence.Option) {
		s.writeCollections(itemEntry("a", []byte("1")), itemsCleanup(), headOfK())
		_, owners := startManaged(s.Env, opts...)
		require.Equal(s, []format.Kind{format.KindEntry, format.KindCleanup, format.KindSnapshot}, kit.Await(s, owners).recovered)
	})
	for name, record := range map[string]persistence.Snapshot{"entry": itemEntry("a", []byte("1")), "cleanup": itemsCleanup(), "unknown": futureRecord()} {
		text := "only a flow can read"
		if name == "unknown" {
			text = "upgrade the library"
		}
		runWithEachStore(t, "a handler that ignores the error, "+name, func(s *tally, opts ...persistence.Option) {
			s.writeCollections(record, headOfK())
			end, errs := s.End(s.State, 0), make(chan error, 2)
			m := s.Handle(func(ctx context.Context, p *persistence.Partition) error {
				_, err := p.Recover(ctx, func(got persistence.Snapshot) error {
					if string(got.Key) != "k" {
						s.Errorf("Recover delivered the key %q", got.Key)
					}
					return nil
				}, func() {})
				errs <- err
				errs <- p.Write(s.Ctx, headOfK())
				return nil
			}, nil, opts...)
			requireFormatRefusal(s.Env, m.Module, text)
			require.ErrorIs(s, <-errs, persistence.ErrSnapshotFormat)
			require.ErrorIs(s, <-errs, persistence.ErrSnapshotFormat)
			require.NoError(s, m.Stop())
			require.Equal(s, []any{end, int64(1), 2}, []any{s.End(s.State, 0), s.Committed(0).Offset, committedFormat(s.Env, 0)})
		})
		runWithEachStore(t, "Module.Recover, "+name, func(s *tally, opts ...persistence.Option) {
			s.writeCollections(record, headOfK())
			s.send("sales", "k", 1)
			p := newPoller(s.Env, nil, opts...)
			event := p.take(1)[0]
			_, _, err := p.Recover(event.Context, event.Key)
			require.ErrorIs(s, err, persistence.ErrSnapshotFormat)
			require.ErrorIs(s, err, persistence.ErrNotOwned)
			require.ErrorIs(s, p.done(event), persistence.ErrSnapshotFormat)
			requireFormatRefusal(s.Env, p.Module, text)
			require.EqualValues(s, 1, s.Committed(0).Offset)
		})
	}
}

func TestAViewOmitsCollections(t *testing.T) {
	runTally(t, "and fails on an unknown kind", func(s *tally) {
		s.writeCollections(itemEntry("a", []byte("1")), itemEntry("a", nil), itemsCleanup(), headOfK())
		c := follow(s.Env)
		kit.Await(s, c.ready)
		require.Equal(s, []string{"k"}, slices.Collect(maps.Keys(maps.Collect(c.view.All()))))

		s.writeCollections(futureRecord())
		require.ErrorIs(s, kit.Await(s, c.ended), persistence.ErrSnapshotFormat)
	})
}

func TestARebuildDeletesCollections(t *testing.T) {
	tier.Long(t)
	rebuild := persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)
	fill := func(s *tally, entries int) {
		records := []persistence.Snapshot{itemsCleanup(), futureRecord(), headOfK()}
		for i := range entries {
			records = append(records, itemEntry(strconv.Itoa(i), []byte("1")))
		}
		s.writeCollections(records...)
		s.DeleteGroup()
	}
	requireRebuilt := func(s *tally, opts ...persistence.Option) {
		m := s.Start(false, opts...)
		o := m.Own()
		require.Empty(s, o.State)
		require.Empty(s, s.Values(0))
		require.Zero(s, committedFormat(s.Env, 0))
		kinds := make(map[string]format.Kind)
		for _, r := range s.Read(s.State, 0) {
			if r.Value != nil {
				kinds[string(r.Key)] = format.KindOf(r.Headers)
			}
			require.Equal(s, kinds[string(r.Key)], format.KindOf(r.Headers), "the tombstone of %q", r.Key)
		}
		require.NoError(s, o.Write(s.Ctx, headOfK()))
		require.NoError(s, m.Stop())
		s.DeleteGroup()
		require.Equal(s, map[string]string{"k": "1"}, s.Start(false).Own().State)
		require.Zero(s, committedFormat(s.Env, 0), "deleted records do not bring the format back")
	}
	runWithEachStore(t, "at once", func(s *tally, opts ...persistence.Option) {
		fill(s, 3)
		requireRebuilt(s, append(opts, rebuild)...)
	})
	runWithEachStore(t, "by a flow without collections", func(s *tally, opts ...persistence.Option) {
		fill(s, 3)
		require.NoError(s, s.drain(append(opts, rebuild)...))
		require.Equal(s, map[string]string{"k": "1"}, s.Values(0))
		require.Zero(s, committedFormat(s.Env, 0))
	})
	for name, meanwhile := range map[string]func(*tally){"interrupted": func(*tally) {}, "interrupted, and the offset is lost": func(s *tally) { s.DeleteGroup() }} {
		runWithEachStore(t, name, func(s *tally, opts ...persistence.Option) {
			fill(s, 30)
			var started atomic.Bool
			m := s.Start(false, append(opts, rebuild, persistence.MaxWritesPerTransaction(8), persistence.WithTrace(persistence.Trace{Transaction: func(persistence.TransactionInfo) {
				started.Store(true)
				time.Sleep(time.Second)
			}}))...)
			s.Eventually("the first tombstones are committed", started.Load)
			require.NoError(s, m.Stop())
			require.NotEmpty(s, s.Values(0))
			require.Equal(s, 2, committedFormat(s.Env, 0))
			meanwhile(s)
			requireRebuilt(s, opts...)
		})
	}
	runTally(t, "of an emptied log", func(s *tally) {
		s.writeCollections(itemEntry("a", []byte("1")), headOfK())
		s.Recreate(s.State)
		requireRebuilt(s, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Rebuild))
	})
}

func TestReconciliationWithCollections(t *testing.T) {
	tier.Long(t)
	for name, last := range map[string][]persistence.Snapshot{
		"only tombstones of entries": {itemEntry("a", nil)},
		"ends with an entry":         {headOfK(), itemEntry("b", []byte("1"))},
		"ends with a cleanup record": {headOfK(), itemsCleanup()},
	} {
		runTally(t, name, func(s *tally) {
			s.writeCollections(itemEntry("a", []byte("1")), headOfK())
			s.writeCollections(last...)
			s.send("sales", "k", 1)
			// takeOver does not recover, so only the claim can have committed the format.
			takeOver := func(want ...persistence.Mismatch) {
				s.Helper()
				var found []persistence.Mismatch
				resume := make(chan int64, 1)
				m := s.Handle(func(_ context.Context, p *persistence.Partition) error {
					resume <- p.Resume()
					<-p.Revoked()
					return nil
				}, nil, persistence.WithTrace(persistence.Trace{Mismatch: func(i persistence.MismatchInfo) { found = append(found, i.Mismatch) }}))
				require.EqualValues(s, 2, kit.Await(s, resume))
				require.Equal(s, 2, committedFormat(s.Env, 0))
				require.NoError(s, m.Stop())
				require.Equal(s, want, found)
			}
			takeOver()
			s.DeleteGroup()
			takeOver(persistence.OffsetMissing)
			s.SetOffset(0, 2)
			takeOver(persistence.OffsetBehind)
			found, err := inspect.Service{Client: s.Admin, Group: s.Group, Input: s.Input, Snapshots: s.State}.Inspect(s.Ctx)
			require.NoError(s, err)
			require.Empty(s, kit.Mismatches(found[0]))

			s.Put("foreign", "1")
			s.requireMismatch(s.Start(false).Wait(), persistence.ForeignSnapshots, "sales")
			s.DeleteRecords(s.State, 0, s.End(s.State, 0))
			s.requireMismatch(s.Start(false).Wait(), persistence.SnapshotsEmptied, "sales")
		})
	}
	runWithEachStore(t, "a commit has dropped the format", func(s *tally, opts ...persistence.Option) {
		s.writeCollections(itemEntry("a", []byte("1")), headOfK())
		meta, _ := format.ParseMetadata(s.Committed(0).Metadata)
		meta.Format = 0
		s.commitMetadata(meta.String())
		startManaged(s.Env, opts...)
		s.Eventually("the recovery restores the format", func() bool { return committedFormat(s.Env, 0) == 2 })
	})
}

// The model: a partition is in format 2, and only a flow can own it, from its first entry until the next rebuild.
func TestSnapshotFormatInRandomHistories(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for seed := range faketest.Seeds(5) {
		runWithEachStore(t, fmt.Sprint("seed ", seed), func(s *tally, opts ...persistence.Option) {
			random, hasCollections := rand.New(rand.NewPCG(seed, 0)), false
			s.Seed()
			for range 10 {
				var choices []persistence.Option
				switch random.IntN(5) {
				case 0, 1:
					s.writeCollections(itemEntry("a", [][]byte{nil, {1}}[random.IntN(2)]), headOfK())
					hasCollections = true
				case 2:
					s.DeleteGroup()
				case 3:
					s.SetOffset(0, 0)
				case 4:
					s.DeleteGroup()
					choices, hasCollections = append(choices, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)), false
				}
				m := s.Start(false, append(choices, opts...)...)
				s.Eventually("the handler recovers or is refused", func() bool {
					_, err := m.Module.Partition(0)
					return m.Owned() > 0 || errors.Is(err, persistence.ErrSnapshotFormat)
				})
				require.Equal(s, hasCollections, m.Owned() == 0)
				require.NoError(s, m.Stop())
				require.Equal(s, hasCollections, committedFormat(s.Env, 0) == 2)
			}
		})
	}
}
