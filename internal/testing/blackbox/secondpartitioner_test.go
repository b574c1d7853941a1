package blackbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

var (
	refuseSplits = persistence.OnMismatch(persistence.SplitKey, persistence.Fail) // the default, which kit.Env overrides
	acceptSplits = persistence.OnMismatch(persistence.SplitKey, persistence.Accept)
)

// sendBy writes a record for each of n keys with the prefix, to the partitions that a partitioner chooses.
func sendBy(w *kit.Env, by kgo.PartitionerHasher, prefix string, n int) {
	byPartition := make([]string, w.Partitions)
	for _, key := range queryKeys(prefix, n) {
		byPartition[by([]byte(key), len(byPartition))] += " " + key
	}
	for id, keys := range byPartition {
		produceKeys(w, int32(id), keys)
	}
}

// countStates returns the number of states in all partitions.
func countStates(w *kit.Env) (n int) {
	for id := range w.Partitions {
		values := w.Values(id)
		delete(values, "total")
		n += len(values)
	}
	return n
}

func TestASecondPartitionerCannotRestartAState(t *testing.T) {
	for name, by := range map[string][2]kgo.PartitionerHasher{
		"librdkafka after Java": {persistence.Murmur2, persistence.CRC32},
		"Java after librdkafka": {persistence.CRC32, persistence.Murmur2},
	} {
		t.Run(name, func(t *testing.T) {
			withKeyServices(t, 4, func(s *keyService) {
				sendBy(s.Env, by[0], "k", 60)
				require.Empty(s, s.run())

				sendBy(s.Env, by[1], "k", 60)
				_, stop := s.start()
				time.Sleep(20 * time.Second)
				require.ErrorIs(s, stop(), persistence.ErrPartitioner)
				require.Equal(s, 60, countStates(s.Env))

				require.Contains(s, s.run(acceptSplits), splitKeyWarning)
				sendBy(s.Env, by[0], "k", 60)
				sendBy(s.Env, by[1], "k", 60)
				require.Contains(s, s.run(), splitKeyWarning, "a stored split keeps running")
			})
		})
	}
}

func TestAMisplacedRecordCanBecomeADeadLetter(t *testing.T) {
	counters := map[string]namedProgram{
		"own key": func(m *persistence.Module) func(*kgo.Record) error {
			return func(r *kgo.Record) error { return countRecord(m, r) }
		},
		"named state": withState(countInState),
	}
	counters["values with IDs"] = withState(func(_ *persistence.Module, s intState, r *kgo.Record) error {
		for _, err := range s.All(r) {
			if err != nil {
				return err
			}
		}
		return s.Sub(fmt.Sprint(r.Partition, "/", r.Offset)).Put(r, 1)
	})
	methods := map[string]processMethod{"sequential": (*persistence.Module).ProcessSequentially, "concurrent": (*persistence.Module).ProcessAtomically}

	for name, counter := range counters {
		for loop, method := range methods {
			if name == "values with IDs" && loop == "concurrent" { // that loop has no All
				continue
			}
			t.Run(name+", "+loop, func(t *testing.T) {
				processTest(t, 2, func(t *testing.T, w *kit.Env) {
					p := namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
						count := counter(m)
						return func(r *kgo.Record) error {
							if err := count(r); !errors.Is(err, persistence.ErrPartitioner) {
								return err
							}
							return m.DeadLetter(r, "out", persistence.ErrPartitioner)
						}
					}).on(method)(w, nil, refuseSplits)

					home := int32(persistence.Murmur2([]byte("ann"), 2))
					for _, partition := range []int32{home, 1 - home, home} {
						produceKeys(w, partition, "ann")
						time.Sleep(10 * time.Second)
					}

					require.NoError(t, p.stop(t))
					require.Equal(t, []string{"ann"}, outputValues(w))
					require.Empty(t, w.Values(1-home))
				})
			})
		}
	}
}

func TestMisplacedKeysWithOneStateKeepRunning(t *testing.T) {
	amongThree := func(key []byte, _ int) int { return persistence.Murmur2(key, 3) }
	bySalt := func(key []byte, n int) int { return int(key[len(key)-1]) % n }

	for name, producers := range map[string][]kgo.PartitionerHasher{
		"two producers with disjoint keys":      {persistence.Murmur2, persistence.CRC32},
		"a mirror with another partition count": {amongThree},
		"salted keys":                           {bySalt},
	} {
		t.Run(name, func(t *testing.T) {
			withKeyServices(t, 4, func(s *keyService) {
				for _, keys := range []int{100, 200} {
					for i, by := range producers {
						sendBy(s.Env, by, fmt.Sprint(i, "-"), keys)
					}
					require.Empty(s, s.run())
				}
				require.Equal(s, 200*len(producers), countStates(s.Env))
			})
		})
	}
}

func TestOnlyAMisplacedKeyOfItsOwnRecordReadsAnotherPartition(t *testing.T) {
	countTotal := func(m *persistence.Module, r *kgo.Record) error {
		total, _, err := m.Recover(r.Context, []byte("total"))
		return errors.Join(err, m.Write(r.Context, total.Update(r, plusOne(total))))
	}
	byLastByte := func(key []byte, n int) int { return int(key[len(key)-1]) % n }

	for name, c := range map[string]struct {
		process      processFunc
		stored, next kgo.PartitionerHasher
		reads        bool
	}{
		"the assumed partitioner": {countRecord, persistence.Murmur2, persistence.Murmur2, false},
		"another known one":       {countRecord, persistence.FNV1a, persistence.FNV1a, false},
		"an unknown one":          {countRecord, byLastByte, byLastByte, false},
		"event IDs and a total":   {countTotal, persistence.Murmur2, byLastByte, false},
		"a second partitioner":    {countRecord, persistence.Murmur2, persistence.CRC32, true},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 4, func(t *testing.T, w *kit.Env) {
				sendBy(w, c.stored, "old", 1000)
				p := startSequential(w, c.process)
				time.Sleep(20 * time.Second)
				require.NoError(t, p.stop(t))

				network := w.NewNetwork()
				p = startSequential(w, c.process, refuseSplits, persistence.Kafka(network.Opt()))
				time.Sleep(20 * time.Second)
				from := network.Mark()
				sendBy(w, c.next, "new", 100)
				time.Sleep(10 * time.Second)

				readsSnapshots := slices.ContainsFunc(network.Log(from), func(e kit.Exchange) bool {
					fetch, isFetch := e.Request.(*kmsg.FetchRequest)
					return isFetch && len(fetch.Topics) > 0 && fetch.Topics[0].TopicID == w.Topic(w.State).ID
				})
				require.Equal(t, c.reads, readsSnapshots)
				require.NoError(t, p.stop(t))
				require.False(t, strings.Contains(p.log.String(), "level=ERROR"), p.log.String())
			})
		})
	}
}

func TestAStateWhoseTombstoneHasExpiredUnreadRefusesNothing(t *testing.T) {
	clusterTest(t, func(t *testing.T, w *kit.Env, compact func()) {
		keys := &placement.Keys{
			Partition: 1,
			Splits:    &placement.Splits{Assumed: persistence.Murmur2, Partitions: func() int { return 2 }},
			Guard: &placement.Guard{
				Client:    w.Client(),
				Snapshots: func() (wire.Topic, time.Duration) { return w.Topic(w.State), time.Minute },
				HasGrown:  func(context.Context) bool { return false },
			},
		}
		w.Put("first", "1")
		w.Put("ann", "1")
		require.ErrorIs(t, keys.CheckAbsent(w.Ctx, []byte("ann"), false, 0), persistence.ErrPartitioner)

		require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte("ann")}).FirstErr())
		w.Put("last", "1")
		time.Sleep(2 * time.Minute)
		compact()

		require.NoError(t, keys.CheckAbsent(w.Ctx, []byte("bob"), false, 0))
		require.NoError(t, keys.CheckAbsent(w.Ctx, []byte("ann"), false, 0))
	})
}
