package blackbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// This file tests what happens to the batch of an atomic call after its function has returned.

func requireSubmitError(t *testing.T, err error, r *kgo.Record) {
	t.Helper()
	failure, ok := errors.AsType[*persistence.SubmitError](err)
	require.True(t, ok, "%v", err)
	require.Equal(t, persistence.SubmitError{Topic: r.Topic, Partition: r.Partition, Offset: r.Offset, Err: failure.Err}, *failure)
	require.ErrorContains(t, err, fmt.Sprintf("offset %d of %s", r.Offset, r.Topic))
}

func TestUncommittedSnapshotsAreVisibleAtOnceAndMerged(t *testing.T) {
	for name, opts := range map[string][]persistence.Option{"in memory": nil, "local store": {persistence.LocalStore(store.Memory(1 << 20))}} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "k k gone k gone empty")
				s := newStepper(w, append(opts, persistence.CommitInterval(time.Hour))...)
				end := s.hold(kmsg.EndTxn)
				s.count(3)
				for _, value := range [][]byte{nil, {}} {
					r := s.begin()
					s.finishWith(r, s.update(r, value))
				}
				require.Equal(t, 6, s.Health().Partitions[0].Waiting)

				produceKeys(w, 0, "reader")
				reader := s.begin()
				check := func() {
					require.Equal(t, "3", string(s.state(reader, "k").Value))
					require.Nil(t, s.state(reader, "gone").Value)
					require.EqualValues(t, -1, s.state(reader, "gone").SourceOffset)
					require.Equal(t, []byte{}, s.state(reader, "empty").Value)
				}
				check()

				end.Release()
				s.awaitCommitted(6)
				check()
				require.Equal(t, []string{"1/1", "5/3"}, s.sizes())
				require.Equal(t, []string{"1", "3", "", ""}, logcheck.Values(w.Read(w.State, 0)))
				s.finish()
			})
		})
	}
}

func TestAnUncommittedBatchSharesNoBytesWithTheProgram(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "first k reader")
		s := newStepper(w)
		end := s.hold(kmsg.EndTxn)

		r := s.begin()
		headers := []kgo.RecordHeader{{Key: "h", Value: r.Key}}
		require.NoError(t, kit.ApplyAndOverwrite(s.Module, r, persistence.Batch{
			Snapshots: []persistence.Snapshot{{Key: r.Key, Value: r.Key, Headers: headers}},
			Outputs:   []*kgo.Record{{Topic: "out", Key: r.Key, Value: r.Key, Headers: headers}},
		}))
		s.finish()

		state := s.state(s.begin(), "k")
		clear(state.Value)
		clear(state.Headers[0].Value)
		s.finish()

		end.Release()
		s.awaitCommitted(3)
		for _, got := range []*kgo.Record{w.Read(w.State, 0)[1], w.Read("out", 0)[0]} {
			require.Equal(t, "k k h k", fmt.Sprintf("%s %s %s %s", got.Key, got.Value, got.Headers[0].Key, got.Headers[0].Value))
		}
	})
}

func TestMergedBatchesKeepTheLimitsOfATransaction(t *testing.T) {
	for name, limit := range map[string]persistence.Option{"records": persistence.MaxWritesPerTransaction(3), "bytes": persistence.MaxBytesPerTransaction(700)} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "first a a a a b c d e")
				s := newStepper(w, limit)
				end := s.hold(kmsg.EndTxn)
				s.count(7)
				s.count(1, slices.Repeat([]*kgo.Record{{Topic: "out", Value: make([]byte, 90)}}, 4)...)

				end.Release()
				s.awaitCommitted(9)
				require.Equal(t, []string{"1/1", "6/3", "1/1", "1/5"}, s.sizes())
			})
		})
	}
}

func TestNothingCommitsAfterTheBatchOfACallHasFailed(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "first k k k")
		s := newStepper(w, persistence.MaxWritesPerTransaction(1))
		end := s.hold(kmsg.EndTxn)
		failing := s.begin()
		s.finishWith(failing, s.next(failing, &kgo.Record{Topic: "missing"}))
		s.finishWith(s.begin(), persistence.Batch{})
		s.count(1)
		end.Release()

		err := s.result(t)
		requireSubmitError(t, err, failing)
		require.ErrorContains(t, err, "missing")
		require.NotErrorIs(t, err, persistence.ErrNotOwned)
		require.Equal(t, map[string]string{"first": "1"}, w.Values(0))
		require.EqualValues(t, 1, w.Committed(0).Offset)
	})
}

func TestABatchThatFailsDuringTheShutdownIsReported(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "k")
		s := newStepper(w)
		r := s.begin()
		s.finishWith(r, outputTo("missing", nil))
		requireSubmitError(t, s.stop(t), r)
	})
}

func TestABatchThatTimesOutEndsOnlyItsOwnership(t *testing.T) {
	for name, c := range map[string]struct {
		request     kmsg.Key
		action      kit.Action
		redelivered int
	}{
		"not committed":             {kmsg.Produce, kit.LoseRequest, 2},
		"unknown and not committed": {kmsg.EndTxn, kit.LoseRequest, 2},
		"unknown and committed":     {kmsg.EndTxn, kit.LoseReply, 1},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "k k")
				s := newStepper(w, persistence.TransactionTimeout(2*time.Second))
				r := s.begin()
				b := s.next(r)
				lost := s.network.All(c.request, c.action)
				if c.request == kmsg.EndTxn {
					s.network.All(kmsg.OffsetFetch, kit.LoseRequest)
				}
				s.finishWith(r, b)
				lost.Await()
				s.count(1)
				kit.Await(t, r.Context.Done())

				s.network.Heal()
				s.count(c.redelivered)
				require.NoError(t, s.stop(t))
				require.Equal(t, map[string]string{"k": "2"}, w.Values(0))
			})
		})
	}
}

// Later calls overwrite the state while its first transaction is open.
func TestADisturbedTransactionCommitsItsOwnRecordsOnce(t *testing.T) {
	outputs := []*kgo.Record{
		{Topic: "out", Key: []byte{}, Headers: []kgo.RecordHeader{{Key: "nil"}, {Key: "empty", Value: []byte{}}, {Key: "", Value: []byte("v")}}},
		{Topic: "out", Value: []byte{}},
		{Topic: "out", Key: []byte("key"), Value: []byte("value")},
	}
	for i, output := range outputs {
		output.Timestamp = time.UnixMilli(int64(1000 - i))
	}
	describe := func(records []*kgo.Record) (all []string) {
		for _, r := range records {
			all = append(all, fmt.Sprintf("%#v %#v %#v %d", r.Key, r.Value, append([]kgo.RecordHeader(nil), r.Headers...), r.Timestamp.UnixMilli()))
		}
		return all
	}

	for name, c := range map[string]struct {
		disturb func(s *stepper)
		sent    int // how often the first transaction's records are sent
	}{
		"unknown and not committed": {func(s *stepper) { s.network.Next(kmsg.EndTxn, kit.LoseRequest).NonRetriable() }, 2},
		"unknown and committed":     {func(s *stepper) { s.network.Next(kmsg.EndTxn, kit.LoseReply).NonRetriable() }, 1},
		"a stop":                    {func(s *stepper) { s.cancel() }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "k k k")
				s := newStepper(w)
				first := s.hold(kmsg.TxnOffsetCommit, outputs...)
				s.count(2)
				c.disturb(s)
				synctest.Wait()
				first.Release()

				s.awaitCommitted(3)
				require.NoError(t, s.stop(t))
				require.Equal(t, []string{"1", "3"}, logcheck.Values(w.Read(w.State, 0)))
				require.Equal(t, describe(outputs), describe(w.Read("out", 0)))
				require.EqualValues(t, c.sent*(len(outputs)+1), w.End("out", 0), "each attempt ends with a marker")
			})
		})
	}
}

// The second large value does not fit into the first cut. A small value then replaces it, so both cuts fit into one transaction.
func TestSeveralCutsOfOneKeyShareATransaction(t *testing.T) {
	for _, topic := range []string{"out", "missing"} {
		t.Run("with an output to "+topic, func(t *testing.T) {
			storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
				produceKeys(w, 0, "first k k k")
				s := newStepper(w, append(storage, persistence.MaxBytesPerTransaction(3000))...)
				end := s.hold(kmsg.EndTxn)
				large := strings.Repeat("x", 1500)
				for _, value := range []string{large, large + "y"} {
					r := s.begin()
					s.finishWith(r, s.update(r, []byte(value)))
				}
				last := s.begin()
				s.finishWith(last, s.next(last, &kgo.Record{Topic: topic}))
				end.Release()

				if topic == "missing" {
					requireSubmitError(t, s.result(t), last)
					require.Equal(t, map[string]string{"first": "1"}, w.Values(0), "the failure ends the ownership, with both cuts")
					require.EqualValues(t, 1, w.Committed(0).Offset)
					return
				}

				s.awaitCommitted(4)
				require.Equal(t, []string{"1/1", "3/3"}, s.sizes())
				require.Equal(t, []string{"1", large, "1"}, logcheck.Values(w.Read(w.State, 0)))
				state, _, err := s.Get(w.Ctx, []byte("k"))
				require.NoError(t, err)
				require.Equal(t, "1", string(state.Value))
			})
		})
	}
}

func TestALostPartitionDropsItsBatchesWithoutAFailure(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "k k")
		s := newStepper(w)
		offsets := s.hold(kmsg.TxnOffsetCommit)
		r := s.begin()
		b := s.next(r)

		member, _ := sealed.Open(s.Module).Client().GroupMetadata()
		w.Evict(member)
		kit.Await(t, r.Context.Done())
		require.ErrorIs(t, s.Apply(r.Context, b), persistence.ErrNotOwned)

		offsets.Release()
		s.count(2)
		require.NoError(t, s.stop(t))
		require.Equal(t, map[string]string{"k": "2"}, w.Values(0))
	})
}

func TestARevocationCommitsQueuedBatchesWithoutDelay(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "k k skipped k")
		s := newStepper(w, persistence.Kafka(eagerBalancer...), persistence.CommitInterval(time.Hour))
		end := s.hold(kmsg.EndTxn)
		s.count(1)
		s.finishWith(s.begin(), persistence.Batch{})
		r := s.begin()

		sealed.Open(s.Module).Client().ForceRebalance()
		kit.Await(t, persistence.Revoked(r.Context))
		began := time.Now()
		s.finishWith(r, s.next(r))
		end.Release()

		kit.Await(t, r.Context.Done())
		require.Less(t, time.Since(began), time.Second)
		require.Equal(t, map[string]string{"k": "3"}, w.Values(0))
		require.EqualValues(t, 4, w.Committed(0).Offset)
	})
}

func TestAStopReportsTheBatchesThatItCannotCommit(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b c")
		s := newStepper(w, persistence.RevokeTimeout(time.Second))
		defer s.hold(kmsg.EndTxn).Release()
		s.count(2)

		unflushed, ok := errors.AsType[*persistence.UnflushedError](s.stop(t))
		require.True(t, ok)
		require.Equal(t, 3, unflushed.Partitions[0].Writes)
	})
}

const largeStateBytes = 900 << 10

// growLargeState needs new memory for each of the first 100 records.
func growLargeState(m *persistence.Module, r *kgo.Record) error {
	time.Sleep(time.Millisecond) // lets the first transaction begin
	return m.Write(r.Context, persistence.NewSnapshot(r, r.Key, make([]byte, largeStateBytes-100+r.Offset)))
}

// holdFirstCommit holds the transaction of the record at offset 0, and sends the fault to held.
func holdFirstCommit(network *kit.Network, held chan<- *kit.Fault, process processFunc) processFunc {
	return func(m *persistence.Module, r *kgo.Record) error {
		if r.Offset == 0 {
			held <- network.Next(kmsg.EndTxn, kit.Hold)
		}
		return process(m, r)
	}
}

func TestCallsWaitWhileTooManyBytesAreUncommitted(t *testing.T) {
	tier.Long(t)
	const records = 100
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, strings.Repeat("k ", records))
		network := w.NewNetwork()
		held := make(chan *kit.Fault, 1)
		var calls callLog
		p := start(w, calls.around(holdFirstCommit(network, held, growLargeState)), persistence.Kafka(network.Opt()),
			persistence.MemoryBudget(1<<30)) // so that its share is not the limit

		commit := kit.Await(t, held)
		time.Sleep(2 * time.Second)
		assert.InDelta(t, 64<<20/largeStateBytes, len(calls.began())-1, 2)

		commit.Release()
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == records })
		require.NoError(t, p.stop(t))
	})
}

// heldWritesStore is a store whose writes wait while it is held.
type heldWritesStore struct {
	store.Store
	held    atomic.Bool
	release chan struct{}
}

func (s *heldWritesStore) Open(ctx context.Context) (store.DB, error) {
	db, err := s.Store.Open(ctx)
	return heldWritesDB{db, s}, err
}

type heldWritesDB struct {
	store.DB
	s *heldWritesStore
}

func (db heldWritesDB) Write(ops []store.Op) error {
	if db.s.held.Load() {
		<-db.s.release
	}
	return db.DB.Write(ops)
}

func TestALoopThatWaitsForMemoryCanBeStopped(t *testing.T) {
	tier.Long(t)
	const records = 100
	for _, cause := range []string{"brokers", "store"} {
		t.Run(cause, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				network := w.NewNetwork()
				disk := &heldWritesStore{Store: store.Memory(1 << 20), release: make(chan struct{})}
				opts := []persistence.Option{persistence.Kafka(network.Opt()), persistence.RevokeTimeout(time.Second), persistence.TransactionTimeout(time.Minute)}
				if cause == "store" {
					opts = withStore(disk, opts...)
				}

				produceKeys(w, 0, strings.Repeat("k ", records))
				held := make(chan *kit.Fault, 1)
				var calls callLog
				p := start(w, calls.around(holdFirstCommit(network, held, growLargeState)), opts...)
				commit := kit.Await(t, held)
				commit.Await()
				release := commit.Release
				if cause == "store" {
					disk.held.Store(true)
					commit.Release()
					release = sync.OnceFunc(func() { close(disk.release) })
				}
				defer release()

				time.Sleep(2 * time.Second)
				waiting := len(calls.began())
				require.Less(t, waiting, records)

				began := time.Now()
				p.cancel()
				w.Eventually("the partition is released", func() bool { return p.log.Has("partition released") })
				require.Less(t, time.Since(began), 5*time.Second)

				if cause == "store" {
					release() // the module closes its store before the loop returns
				}
				if err := p.result(t); err != nil {
					require.ErrorAs(t, err, new(*persistence.UnflushedError))
				}
				require.Len(t, calls.began(), waiting)
			})
		})
	}
}

func TestFinishedAtomicCallsCountOnlyTowardAnExplicitLimit(t *testing.T) {
	const records = 6000
	for want, opts := range map[int][]persistence.Option{records: nil, 10: {persistence.MaxOutstandingRecords(10)}} {
		t.Run(fmt.Sprint(want), func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, strings.Repeat("k ", records))
				network := w.NewNetwork()
				held := make(chan *kit.Fault, 1)
				var calls callLog
				opts := append(opts, persistence.Kafka(network.Opt()), persistence.HandlerTimeout(time.Second, persistence.Report))
				p := startAtomic(w, calls.around(holdFirstCommit(network, held, countRecord)), opts...)

				defer kit.Await(t, held).Release()
				time.Sleep(3 * time.Second)
				require.Equal(t, want, len(calls.began()))
				require.NoError(t, p.Health().Alive(), "a loop that waits for a commit is not stuck")
			})
		})
	}
}

func TestABacklogIsCommittedInLargerTransactions(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, strings.Repeat("k ", 3000))
		s := newStepper(w)
		first := s.begin()
		b := s.next(first)
		time.Sleep(time.Second)

		s.finishWith(first, b)
		for range 9 {
			time.Sleep(time.Millisecond)
			s.count(1)
		}
		time.Sleep(60 * time.Millisecond)
		require.Equal(t, []string{"10/1"}, s.sizes())
	})
}

// The error names the ways for a program to get past the record. Each runs after a restart.
func TestGettingPastARecordThatOnlyTheBrokerRefuses(t *testing.T) {
	const limit = 2000
	tooLarge := &kgo.Record{Topic: "small", Key: []byte("k"), Value: incompressible(limit)}
	lowerLimit := kgo.ProducerBatchMaxBytesFn(func(topic string) int32 {
		if topic == "small" {
			return limit - 100
		}
		return 1_000_000
	})

	for advice, kafka := range map[string][]kgo.Opt{"kgo.ProducerBatchMaxBytesFn": {lowerLimit}, "DescribeConfigs": nil} {
		t.Run(advice, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				w.CreateTopic("small", 1, map[string]string{"max.message.bytes": fmt.Sprint(limit)})
				produceCommands(w, w.Input, "k large", "k small")
				s := newStepper(w)
				r := s.begin()
				s.network.All(kmsg.DescribeConfigs, kit.LoseRequest) // so that only the broker knows the limit
				s.finishWith(r, s.next(r, tooLarge))
				err := s.result(t)
				requireSubmitError(t, err, r)
				require.ErrorContains(t, err, "max.message.bytes")
				require.ErrorContains(t, err, "Module.DeadLetter")
				require.ErrorContains(t, err, advice)

				s = newStepper(w, persistence.Kafka(kafka...))
				r = s.begin()
				refusal := s.Apply(r.Context, s.next(r, tooLarge))
				require.ErrorAs(t, refusal, new(*persistence.RefusedError))
				require.NoError(t, s.DeadLetter(r, "out", refusal))
				s.finish()
				s.count(1)
				require.NoError(t, s.stop(t))
				require.Equal(t, []string{"large"}, outputValues(w))
				require.Equal(t, map[string]string{"k": "1"}, w.Values(0))
				require.EqualValues(t, 2, w.Committed(0).Offset)
			})
		})
	}
}
