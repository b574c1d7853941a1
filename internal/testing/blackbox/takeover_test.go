package blackbox

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// tally is a one-partition service that counts events per key and emits each event to "out". Events
// of the key "read" leave no snapshot. Its input is "sales"; "refunds" sorts before that.
type tally struct {
	*kit.Env
	cluster *kfake.Cluster
}

func newTally(t *testing.T, opts ...kfake.Opt) *tally {
	backend, cluster := kit.Virtual(t, opts...)
	w := kit.NewEnv(t, backend, 1)
	w.Input, w.Group = "sales", "tally"
	for _, topic := range []string{"sales", "refunds", "out"} {
		w.CreateTopic(topic, 1, nil)
	}
	return &tally{w, cluster}
}

func runTally(t *testing.T, name string, test func(*tally), opts ...kfake.Opt) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(newTally(t, opts...)) }) })
}

func withoutTopicIDs() kfake.Opt { return kfake.MaxVersions(kversion.V2_7_0()) }

func (s *tally) send(topic, key string, n int) {
	s.copyRecords(topic, slices.Repeat([]*kgo.Record{{Key: []byte(key), Value: []byte("event")}}, n))
}

func (s *tally) copyRecords(topic string, records []*kgo.Record) {
	var copies []*kgo.Record
	for _, r := range records {
		copies = append(copies, &kgo.Record{Topic: topic, Key: r.Key, Value: r.Value, Headers: r.Headers})
	}
	require.NoError(s, s.Admin.ProduceSync(s.Ctx, copies...).FirstErr())
}

func (s *tally) setOffset(topic string, offset int64) {
	other := s.Copy()
	other.Input = topic
	other.SetOffset(0, offset)
}

func (s *tally) deleteOffset(topic string) {
	deleted, err := kadm.NewClient(s.Admin).DeleteOffsets(s.Ctx, s.Group, kadm.TopicsSet{topic: {0: {}}})
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

// drain runs the service until it has processed all inputs or has failed.
func (s *tally) drain(opts ...persistence.Option) error {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		if k.Emit(&kgo.Record{Topic: "out", Key: e.Key}); string(e.Key) == "read" {
			k.Unchanged()
		} else {
			k.State++
		}
		return nil
	}})
	require.NoError(s, err)
	return s.drainWith(f, opts...)
}

func (s *tally) drainWith(f *flow.Flow[int], opts ...persistence.Option) error {
	return s.drainHandler(f.Handle, opts...)
}

func (s *tally) drainHandler(h persistence.Handler, opts ...persistence.Option) error {
	m := s.Handle(h, nil, opts...)
	s.Eventually("the service drains its inputs or fails", func() bool {
		h := m.Module.Health()
		if h.Ready() != nil || len(h.Partitions) == 0 {
			return h.Err != nil
		}
		return !slices.ContainsFunc(append([]string{s.Input}, s.Secondary...), func(topic string) bool {
			c, err := wire.StableOffset(s.Ctx, s.Admin, s.Group, s.Topic(topic), 0)
			return err != nil || c.Offset != s.End(topic, 0)
		})
	})
	return m.Stop()
}

// addRefunds processes two sales, and then seven refunds as a secondary input.
func (s *tally) addRefunds() {
	s.send("sales", "k", 2)
	require.NoError(s, s.drain())
	s.Secondary = []string{"refunds"}
	s.send("refunds", "k", 7)
	require.NoError(s, s.drain())
}

func (s *tally) requireMismatch(err error, want persistence.Mismatch, topic string) {
	s.Helper()
	var e *persistence.MismatchError
	require.ErrorAs(s, err, &e)
	require.Equal(s, want.String()+" of "+topic, e.Mismatch.String()+" of "+e.Topic)
}

func TestPrimaryInputIsNeverGuessed(t *testing.T) {
	tier.Long(t)
	runTally(t, "derived from the snapshots", func(s *tally) {
		s.addRefunds()
		s.DeleteGroup()
		require.NoError(s, s.drain())
		require.Equal(s, "9", s.Values(0)["k"])
	}, withoutTopicIDs())
	for _, foreignRows := range []int{0, 1500} { // more than preflight reads
		runTally(t, fmt.Sprintf("ambiguous below %d foreign rows", foreignRows), func(s *tally) {
			s.send("sales", "k", 2)
			require.NoError(s, s.drain())
			s.DeleteGroup()
			s.send(s.State, "other", foreignRows)
			s.send("refunds", "k", 7)
			s.Secondary = []string{"refunds"}
			require.ErrorContains(s, s.drain(), "start once with only the inputs that the snapshots were written with")
			for _, s.Secondary = range [][]string{nil, {"refunds"}} {
				require.NoError(s, s.drain())
			}
			require.Equal(s, "9", s.Values(0)["k"])
		}, withoutTopicIDs())
	}
	runTally(t, "removed", func(s *tally) {
		s.addRefunds()
		s.DeleteGroup()
		s.Input, s.Secondary = "refunds", nil
		require.ErrorContains(s, s.drain(), "also consume the input that the service began with")
	}, withoutTopicIDs())
}

func TestMismatchesAreDetectedPerInput(t *testing.T) {
	tier.Long(t)
	failIfMissing := persistence.OnMismatch(persistence.OffsetMissing, persistence.Fail)
	for lost, kept := range map[string]string{"sales": "refunds", "refunds": "sales"} {
		runTally(t, "only "+lost+" rewinds", func(s *tally) {
			s.addRefunds()
			s.send(kept, "read", 5)
			require.NoError(s, s.drain())
			s.deleteOffset(lost)
			found, err := inspect.Service{Client: s.Admin, Group: s.Group, Input: s.Input, Snapshots: s.State}.Inspect(s.Ctx)
			require.NoError(s, err)
			require.Equal(s, []persistence.Mismatch{persistence.OffsetMissing}, kit.Mismatches(found[0]))
			require.NoError(s, s.drain())
			require.Len(s, s.Read("out", 0), 14)
		})
		runTally(t, "a migration forgets "+lost, func(s *tally) {
			s.Secondary = []string{"refunds"}
			s.Put("k", "4")
			s.setOffset(kept, 0)
			s.requireMismatch(s.drain(failIfMissing), persistence.OffsetMissing, lost)
		})
		runTally(t, "a service without snapshots loses "+lost, func(s *tally) {
			s.Secondary = []string{"refunds"}
			s.send(lost, "read", 3)
			require.NoError(s, s.drain())
			s.deleteOffset(lost)
			s.requireMismatch(s.drain(failIfMissing), persistence.OffsetMissing, lost)
		})
	}
	runTally(t, "without snapshots, a deleted offset follows the start policy", func(s *tally) {
		s.Secondary = []string{"refunds"}
		s.send("refunds", "read", 3)
		require.NoError(s, s.drain())
		s.deleteOffset("refunds")
		require.NoError(s, s.drain(persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))))
		require.Len(s, s.Read("out", 0), 3)
	})
	runTally(t, "an input returns after a rebuild without it", func(s *tally) {
		s.addRefunds()
		s.Secondary = nil
		s.setOffset("sales", 0)
		require.NoError(s, s.drain(persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild)))
		s.Secondary = []string{"refunds"}
		s.requireMismatch(s.drain(), persistence.SnapshotsEmptied, "refunds")
		require.NoError(s, s.drain(persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Resume)))
		require.Equal(s, "9", s.Values(0)["k"])
	})
	runTally(t, "the secondary commit reveals lost snapshots", func(s *tally) {
		s.addRefunds()
		s.deleteOffset("sales")
		s.Recreate(s.State)
		require.ErrorIs(s, s.drain(), persistence.SnapshotsTruncated)
		require.NoError(s, s.drain(persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Resume)))
		require.Equal(s, "9", s.Values(0)["k"])
	})
	runTally(t, "the snapshots reveal a recreated secondary input", func(s *tally) {
		s.addRefunds()
		s.DeleteGroup()
		s.Recreate("refunds")
		s.send("refunds", "k", 8)
		s.requireMismatch(s.drain(), persistence.InputRecreated, "refunds")
	})
	runTally(t, "a source offset lies above a secondary input", func(s *tally) {
		s.addRefunds()
		s.copyRecords(s.State, []*kgo.Record{{Key: []byte("k"), Value: []byte("9"), Headers: []kgo.RecordHeader{{Key: "flow.sources", Value: []byte("refunds=50")}}}})
		s.requireMismatch(s.drain(), persistence.SourceAboveInput, "refunds")
	})
}

func TestEventsThatAnOldServiceFoldedAreNotCountedAgain(t *testing.T) {
	tier.Long(t)
	for name, offsets := range map[string]func(*tally){
		"unchanged offset": func(*tally) {},
		"deleted offset":   func(s *tally) { s.DeleteGroup() },
		"stale offset":     func(s *tally) { s.setOffset("sales", 3) },
		"copied offset":    func(s *tally) { s.setOffset("sales", 8) },
	} {
		runTally(t, name, func(s *tally) {
			s.send("sales", "k", 3)
			require.NoError(s, s.drain())
			s.send("sales", "k", 6)
			s.Put("k", "8")
			offsets(s)
			require.ErrorContains(s, s.drain(), "the offsets at which that program stopped, and start once with OnMismatch(OffsetAhead, Accept)")
			require.ErrorContains(s, s.drain(persistence.OnMismatch(persistence.OffsetAhead, persistence.Resume)), "ForeignSnapshots")
			s.setOffset("sales", 8)
			require.NoError(s, s.drain(persistence.OnMismatch(persistence.OffsetAhead, persistence.Accept)))
			require.Equal(s, "9", s.Values(0)["k"])
		})
	}
	runTally(t, "a manual deletion needs no choice", func(s *tally) {
		s.addRefunds()
		s.copyRecords(s.State, []*kgo.Record{{Key: []byte("k")}})
		s.send("sales", "k", 1)
		require.NoError(s, s.drain())
		require.Equal(s, "1", s.Values(0)["k"])
	})
}

func TestRebuildDeletesInBoundedTransactions(t *testing.T) {
	tier.Long(t)
	rebuild := persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)
	fill := func(s *tally) {
		var rows []*kgo.Record
		for i := range 3000 {
			rows = append(rows, &kgo.Record{Key: []byte(strconv.Itoa(i)), Value: []byte("100")})
		}
		s.copyRecords(s.State, rows)
		s.send("sales", "999", 2)
		s.cluster.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) { // a quota of 10 kB/s
			size := len(r.(*kmsg.ProduceRequest).Topics[0].Partitions[0].Records)
			s.cluster.SleepControl(func() { time.Sleep(time.Duration(size) * time.Second / 10_000) })
			return nil, nil, false
		})
	}
	runTally(t, "under a quota", func(s *tally) {
		fill(s)
		require.NoError(s, s.drain(rebuild, persistence.TransactionTimeout(4*time.Second), persistence.Kafka(kgo.ProducerBatchCompression(kgo.NoCompression()))))
		require.Equal(s, map[string]string{"999": "2"}, s.Values(0))
	})
	for name, meanwhile := range map[string]func(*tally){"interrupted": func(*tally) {}, "interrupted, and the offset is lost": func(s *tally) { s.DeleteGroup() }} {
		runTally(t, name, func(s *tally) {
			fill(s)
			var started atomic.Bool
			m := s.Start(false, rebuild, persistence.WithTrace(persistence.Trace{Transaction: func(persistence.TransactionInfo) { started.Store(true) }}))
			s.Eventually("the first tombstones are committed", started.Load)
			_, err := m.Module.Partition(0)
			require.ErrorIs(s, err, persistence.ErrNotOwned)
			require.NoError(s, m.Stop())
			require.Contains(s, s.Values(0), "999")
			require.Contains(s, s.Committed(0).Metadata, "end=9223372036854775807", "a reader that ignores the rebuild's field must refuse the partition")
			meanwhile(s)
			require.NoError(s, s.drain())
			s.DeleteGroup()
			require.NoError(s, s.drain())
			require.Equal(s, map[string]string{"999": "2"}, s.Values(0))
			require.Len(s, s.Read("out", 0), 2, "a completed rebuild is not repeated")
		})
	}
}

// The mirror lags by a random amount in each topic. Earlier guides rebuilt in the mirrored topic, which must keep working.
func TestFailoverProcedure(t *testing.T) {
	tier.Long(t)
	const (
		rebuild           = "OffsetMissing=Rebuild,InputRecreated=Rebuild,SourceAboveInput=Rebuild"
		accept            = "InputRecreated=Accept"
		rebuildIfTooShort = ",OffsetAboveInput=Rebuild,SourceAboveInput=Rebuild"
	)
	for seed := range faketest.Seeds(24) {
		preserved, topicIDs := seed%2 == 0, seed%8 < 6
		var brokers []kfake.Opt
		if !topicIDs {
			brokers = append(brokers, withoutTopicIDs())
		}
		runTally(t, fmt.Sprint("seed ", seed), func(origin *tally) {
			r := rand.New(rand.NewPCG(seed, 0))
			inputs := []string{"sales", "refunds"}
			origin.Secondary = inputs[1:]
			for range 4 {
				for _, topic := range inputs {
					origin.send(topic, strconv.Itoa(r.IntN(3)), 1+r.IntN(4))
				}
				require.NoError(origin, origin.drain())
			}

			mirror := newTally(origin.TB.(*testing.T), brokers...)
			mirror.Secondary = origin.Secondary
			lagging := func(topic string) []*kgo.Record { all := origin.Read(topic, 0); return all[:len(all)-r.IntN(4)] }
			mirror.copyRecords(mirror.State, lagging(origin.State))
			for _, topic := range inputs {
				if !preserved {
					mirror.send(topic, "shift", 2)
					mirror.DeleteRecords(topic, 0, 2)
				}
				mirror.copyRecords(topic, lagging(topic))
			}
			offsets, err := kadm.NewClient(origin.Admin).FetchOffsets(origin.Ctx, origin.Group)
			require.NoError(origin, err)
			require.NoError(origin, kadm.NewClient(mirror.Admin).CommitAllOffsets(mirror.Ctx, mirror.Group, offsets.Offsets()))
			if topicIDs {
				err := mirror.drain()
				require.ErrorContains(mirror, err, "follow docs/operate/failover.md")
				require.NotRegexp(mirror, "is lost|OnMismatch|set the group's", err.Error(), "the error gives no second advice")
			}

			mirror.DeleteGroup()
			start := func(choices string) error { mirror.Setenv("PERSISTENCE_ON_MISMATCH", choices); return mirror.drain() }
			if !preserved {
				require.NoError(mirror, start(rebuild))
			} else if err := start(accept); err != nil {
				require.ErrorContains(mirror, err, "AboveInput")
				require.NoError(mirror, start(accept+rebuildIfTooShort))
			}
			want := make(map[string]string)
			for _, topic := range inputs {
				mirror.send(topic, "0", 2)
				for _, e := range mirror.Read(topic, 0) {
					n, _ := strconv.Atoi(want[string(e.Key)])
					want[string(e.Key)] = strconv.Itoa(n + 1)
				}
			}
			require.NoError(mirror, start(""))
			require.Equal(mirror, want, mirror.Values(0))
		}, brokers...)
	}
}

// Without an offset, the takeover scans the snapshots before the handler recovers them.
func TestATakeoversScanIsNotLoggedAsARecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTally(t)
		s.send("sales", "k", 2)
		require.NoError(s, s.drain())
		s.deleteOffset("sales")

		var log faketest.Log
		require.NoError(s, s.drain(persistence.Logger(log.Logger())))
		require.Len(s, log.Lines("msg=recovered"), 1)
	})
}

// A mirror or a backup can stop between the records of one transaction.
func TestATakeoverReportsACopyThatEndsInsideATransaction(t *testing.T) {
	tier.Long(t)
	const warning = "ends inside a transaction"
	items := flow.NewMap[string]("items", flow.JSON[int](1))
	carts, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Collections: []flow.Collection{items},
		Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			items.Of(k).Put(strconv.FormatInt(e.Offset, 10), 1)
			return nil
		}})
	require.NoError(t, err)

	runTally(t, "each end", func(origin *tally) {
		for range 2 {
			origin.send("sales", "a", 1)
			origin.send("sales", "b", 1)
			require.NoError(origin, origin.drainWith(carts))
		}
		state := origin.Read(origin.State, 0)
		endsTransaction := func(r *kgo.Record) bool { return format.LastHeader(r.Headers, format.CommittableOffset) != nil }

		for last := slices.IndexFunc(state, endsTransaction); last < len(state); last++ {
			mirror := newTally(origin.TB.(*testing.T))
			mirror.copyRecords("sales", origin.Read("sales", 0))
			mirror.copyRecords(mirror.State, state[:last+1])

			var log faketest.Log
			accept := persistence.OnMismatch(persistence.InputRecreated, persistence.Accept)
			require.NoError(mirror, mirror.drainWith(carts, accept, persistence.Logger(log.Logger())))
			require.Equal(mirror, !endsTransaction(state[last]), log.Has(warning), "the copy ends with record %d", last)
		}
	})
}
