package blackbox

import (
	"bytes"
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

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// submitter is a poller whose requests can be held, and whose transactions are recorded.
type submitter struct {
	poller
	network *kit.Network

	mu           sync.Mutex
	transactions []persistence.TransactionInfo
}

func newSubmitter(w *kit.Env, opts ...persistence.Option) *submitter {
	s := &submitter{network: w.NewNetwork()}
	s.poller = newPoller(w, append(slices.Clip(eagerBalancer), s.network.Opt()), opts...)
	require.NoError(w, s.AddTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.transactions = append(s.transactions, i)
	}}))
	return s
}

// sizes returns the calls and the records of each transaction, as "calls/records".
func (s *submitter) sizes() (sizes []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, i := range s.transactions {
		sizes = append(sizes, fmt.Sprint(i.Writes, "/", i.Records))
	}
	return sizes
}

// next returns the batch that appends a plus sign to the state of r's key.
func (p poller) next(r *kgo.Record, outputs ...*kgo.Record) persistence.Batch {
	state := p.state(r)
	return persistence.Batch{Snapshots: []persistence.Snapshot{state.Update(r, append(state.Value, '+'))}, Outputs: outputs}
}

func (p poller) submit(records ...*kgo.Record) {
	p.w.Helper()
	for _, r := range records {
		require.NoError(p.w, p.Submit(r, p.next(r)))
	}
}

// hold submits r, and holds its transaction before the commit. Later batches wait in the queue.
func (s *submitter) hold(r *kgo.Record) *kit.Fault {
	end := s.network.Next(kmsg.EndTxn, kit.Hold)
	s.submit(r)
	end.Await()
	return end
}

// inBackground returns the result of call, once that has returned or blocks.
func inBackground(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	synctest.Wait()
	return result
}

func requireSubmitError(t *testing.T, err error, r *kgo.Record) {
	t.Helper()
	failure, ok := errors.AsType[*persistence.SubmitError](err)
	require.True(t, ok, "%v", err)
	require.Equal(t, persistence.SubmitError{Topic: r.Topic, Partition: r.Partition, Offset: r.Offset, Err: failure.Err}, *failure)
	require.ErrorContains(t, err, fmt.Sprintf("offset %d of %s", r.Offset, r.Topic))
}

func TestSubmittedSnapshotsAreVisibleAtOnceAndMerged(t *testing.T) {
	for name, opts := range map[string][]persistence.Option{"in memory": nil, "local store": {persistence.LocalStore(store.Memory(1 << 20))}} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, "k", "k", "gone", "k", "gone", "empty")
				s := newSubmitter(w, append(opts, persistence.CommitInterval(time.Hour))...)
				r := s.take(6)
				end := s.hold(r[0])
				s.submit(r[1:4]...)
				require.NoError(t, s.Submit(r[4], persistence.Batch{Snapshots: []persistence.Snapshot{s.state(r[4]).Update(r[4], nil)}}))
				require.NoError(t, s.Submit(r[5], persistence.Batch{Snapshots: []persistence.Snapshot{s.state(r[5]).Update(r[5], []byte{})}}))
				check := func() {
					require.Equal(t, "+++", string(s.state(r[0]).Value))
					require.Nil(t, s.state(r[4]).Value)
					require.Equal(t, []byte{}, s.state(r[5]).Value)
				}
				check()
				require.EqualValues(t, 4, s.state(r[4]).SourceOffset)
				require.Equal(t, 6, s.Health().Partitions[0].Waiting)
				flushed := inBackground(func() error { return s.Flush(r[0].Context) })
				require.Empty(t, flushed)
				end.Release()
				require.NoError(t, kit.Await(t, flushed))
				check()
				if source := s.state(r[4]).SourceOffset; opts == nil || source != -1 { // a local copy may drop a tombstone below the committed offset
					require.EqualValues(t, 4, source)
				}
				require.Equal(t, []string{"1/1", "5/3"}, s.sizes())
				require.Equal(t, []string{"+", "+++", "", ""}, logcheck.Values(w.Read(w.State, 0)))
				require.EqualValues(t, 6, w.Committed(0).Offset, "the offsets commit with the batches")
			})
		})
	}
}

func TestSubmitCopiesTheBatch(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "first", "k")
		s := newSubmitter(w)
		r := s.take(2)
		end, buffer := s.hold(r[0]), []byte("k")
		headers := []kgo.RecordHeader{{Key: "h", Value: buffer}}
		output := &kgo.Record{Topic: "out", Key: buffer, Value: buffer, Headers: headers}
		require.NoError(t, s.Submit(r[1], persistence.Batch{Snapshots: []persistence.Snapshot{{Key: buffer, Value: buffer, Headers: headers}}, Outputs: []*kgo.Record{output}}))
		state := s.state(r[1])
		buffer[0], state.Value[0], state.Headers[0].Value[0], headers[0].Key, output.Topic = 'x', 'x', 'x', "x", "x"
		end.Release()
		require.NoError(t, s.Flush(r[1].Context))
		for _, got := range []*kgo.Record{w.Read(w.State, 0)[1], w.Read("out", 0)[0]} {
			require.Equal(t, "k k h k", fmt.Sprintf("%s %s %s %s", got.Key, got.Value, got.Headers[0].Key, got.Headers[0].Value))
		}
	})
}

func TestSubmittedBatchesKeepTheLimitsOfATransaction(t *testing.T) {
	for name, limit := range map[string]persistence.Option{"records": persistence.MaxWritesPerTransaction(3), "bytes": persistence.MaxBytesPerTransaction(700)} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, "first", "a", "a", "a", "a", "b", "c", "d", "e")
				s := newSubmitter(w, limit)
				r := s.take(9)
				end := s.hold(r[0])
				s.submit(r[1:8]...)
				require.NoError(t, s.Submit(r[8], s.next(r[8], slices.Repeat([]*kgo.Record{{Topic: "out", Value: make([]byte, 200)}}, 4)...)))
				end.Release()
				require.NoError(t, s.Flush(r[0].Context))
				require.Equal(t, []string{"1/1", "6/3", "1/1", "1/5"}, s.sizes())
			})
		})
	}
}

func TestWritesAndSubmittedBatchesCommitInOneOrder(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "first", "a", "b", "a", "withdrawn", "b")
		s := newSubmitter(w)
		r := s.take(6)
		end := s.hold(r[0])
		s.submit(r[1], r[2])
		b := s.next(r[3])
		written := inBackground(func() error { return s.Apply(r[3].Context, b) })
		ctx, cancel := context.WithTimeout(r[4].Context, time.Millisecond)
		defer cancel()
		require.ErrorIs(t, s.Apply(ctx, s.next(r[4])), context.DeadlineExceeded)
		s.submit(r[5])
		end.Release()
		require.NoError(t, kit.Await(t, written))
		require.Equal(t, "++", string(s.state(r[3]).Value))
		require.Equal(t, []string{"1/1", "4/3"}, s.sizes(), "key b has one snapshot")
		require.Equal(t, map[string]string{"first": "+", "a": "++", "b": "++"}, w.Values(0))
		require.EqualValues(t, 3, w.Committed(0).Offset, "the written record is not done")
	})
}

func TestRecoverWaitsForAWriteInDoubtThatFollowsASubmit(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k", "k")
		s := newSubmitter(w, persistence.TransactionLinger(10*time.Millisecond))
		r := s.take(2)
		end := s.network.Next(kmsg.EndTxn, kit.Hold)
		s.submit(r[0])
		ctx, cancel := context.WithTimeout(r[1].Context, time.Second)
		defer cancel()
		require.ErrorIs(t, s.Apply(ctx, s.next(r[1])), persistence.ErrUnknownOutcome)
		time.AfterFunc(time.Second, end.Release)
		require.Equal(t, "++", string(s.state(r[1]).Value))
	})
}

// The batch of the last record includes the one before it, which is completed afterwards.
func TestNothingCommitsAfterASubmittedBatchHasFailed(t *testing.T) {
	for name, finish := range map[string]func(*submitter, *kgo.Record) error{
		"Done":           func(s *submitter, r *kgo.Record) error { return s.Done(r) },
		"an empty batch": func(s *submitter, r *kgo.Record) error { return s.Submit(r, persistence.Batch{}) },
		"Advance": func(s *submitter, r *kgo.Record) error {
			p, _ := s.Partition(0)
			return p.Advance(r)
		},
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, "first", "k", "k", "k")
				s := newSubmitter(w, persistence.MaxWritesPerTransaction(1))
				r := s.take(4)
				end := s.hold(r[0])
				earlier := inBackground(func() error {
					return s.Write(r[0].Context, persistence.NewSnapshot(nil, []byte("earlier"), []byte("+")))
				})
				require.NoError(t, s.Submit(r[2], s.next(r[2], &kgo.Record{Topic: "missing"})))
				require.NoError(t, finish(s, r[1]))
				b := s.next(r[3])
				dependent := inBackground(func() error { return s.Apply(r[3].Context, b) })
				polled := inBackground(func() (err error) {
					for err == nil { // Poll may first announce the release
						_, err = s.Poll(w.Ctx)
					}
					return err
				})
				end.Release()

				for _, err := range []error{s.Flush(r[0].Context), <-polled, s.Close(w.Ctx)} {
					requireSubmitError(t, err, r[2])
					require.ErrorContains(t, err, "missing")
					require.NotErrorIs(t, err, persistence.ErrNotOwned)
				}
				require.NoError(t, <-earlier)
				require.ErrorIs(t, <-dependent, persistence.ErrNotOwned)
				_, _, err := s.Recover(r[3].Context, r[3].Key)
				require.ErrorIs(t, err, persistence.ErrNotOwned)
				require.Equal(t, map[string]string{"first": "+", "earlier": "+"}, w.Values(0))
				require.EqualValues(t, 1, w.Committed(0).Offset)
			})
		})
	}
}

func TestAFailureDuringTheShutdownIsReturned(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k")
		m := w.Start(false)
		r := m.Own().Events(t, 1)[0]
		require.NoError(t, m.Module.Submit(r, persistence.Batch{Outputs: []*kgo.Record{{Topic: "missing"}}}))
		requireSubmitError(t, m.Module.Close(w.Ctx), r)
		requireSubmitError(t, m.Wait(), r)
	})
}

func TestASubmittedBatchThatTimesOutEndsOnlyItsOwnership(t *testing.T) {
	for name, key := range map[string]kmsg.Key{"not committed": kmsg.Produce, "unknown outcome": kmsg.EndTxn} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, "k", "k")
				s := newSubmitter(w, persistence.TransactionTimeout(2*time.Second))
				r := s.take(2)
				b, lost := s.next(r[0]), s.network.All(key, kit.LoseRequest)
				if key == kmsg.EndTxn {
					s.network.All(kmsg.OffsetFetch, kit.LoseRequest)
				}
				require.NoError(t, s.Submit(r[0], b))
				lost.Await()
				s.submit(r[1])
				err := s.Flush(r[1].Context)
				requireSubmitError(t, err, r[0])
				require.Equal(t, key == kmsg.EndTxn, errors.Is(err, persistence.ErrUnknownOutcome), "%v", err)
				require.NotErrorIs(t, s.Done(r[1]), persistence.ErrUnknownOutcome)
				require.ErrorIs(t, err, persistence.ErrNotOwned)

				s.network.Heal()
				s.submit(s.take(2)...)
				require.NoError(t, s.Close(w.Ctx))
				require.Equal(t, map[string]string{"k": "++"}, w.Values(0))
			})
		})
	}
}

func TestALostPartitionDropsItsSubmittedBatchesWithoutAFailure(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k", "k")
		s := newSubmitter(w)
		r := s.take(2)
		b, offsets := s.next(r[0]), s.network.Next(kmsg.TxnOffsetCommit, kit.Hold)
		require.NoError(t, s.Submit(r[0], b))
		offsets.Await()
		member, _ := s.Client().GroupMetadata()
		w.Evict(member)
		require.ErrorIs(t, s.Flush(r[0].Context), persistence.ErrNotOwned)
		require.ErrorIs(t, s.Submit(r[1], persistence.Batch{}), persistence.ErrNotOwned)
		offsets.Release()
		s.submit(s.take(2)...)
		require.NoError(t, s.Close(w.Ctx))
		require.Equal(t, map[string]string{"k": "++"}, w.Values(0))
	})
}

func TestARevocationCommitsSubmittedBatchesWithoutDelay(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k", "k", "skipped", "k")
		s := newSubmitter(w, persistence.CommitInterval(time.Hour))
		r := s.take(4)
		end := s.hold(r[0])
		s.rebalance(r[0])
		began := time.Now()
		s.submit(r[1])
		require.NoError(t, s.Done(r[2]))
		s.submit(r[3])
		end.Release()
		kit.Await(t, r[0].Context.Done())
		require.Less(t, time.Since(began), time.Second)
		require.NoError(t, s.Flush(r[0].Context), "the next owner does not receive the records")
		require.Equal(t, map[string]string{"k": "+++"}, w.Values(0))
		require.EqualValues(t, 4, w.Committed(0).Offset)
	})
}

func TestCloseReportsSubmittedBatchesThatItCannotCommit(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "a", "b", "c")
		s := newSubmitter(w, persistence.RevokeTimeout(time.Second))
		r := s.take(3)
		defer s.hold(r[0]).Release()
		s.submit(r[1:]...)
		unflushed, ok := errors.AsType[*persistence.UnflushedError](s.Close(w.Ctx))
		require.True(t, ok)
		require.Equal(t, 3, unflushed.Partitions[0].Writes)
	})
}

func TestSubmitRejectsABadBatchAtOnce(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k", "k", "k")
		s := newSubmitter(w)
		r := s.take(3)
		require.ErrorContains(t, s.Submit(nil, persistence.Batch{}), "nil")
		require.ErrorContains(t, s.Submit(&kgo.Record{}, persistence.Batch{}), "no ownership")
		require.ErrorContains(t, s.Flush(w.Ctx), "no ownership")

		err := s.Submit(r[0], s.next(r[0], &kgo.Record{Topic: "out", Value: make([]byte, 2<<20)}))
		requireSubmitError(t, err, r[0])
		require.ErrorIs(t, err, persistence.ErrRecordTooLarge)
		end := s.hold(r[0])
		require.ErrorContains(t, s.Submit(r[0], s.next(r[0])), "already done")

		stale := s.next(r[2])
		s.submit(r[1])
		require.ErrorIs(t, s.Submit(r[2], stale), persistence.ErrKeyOrder)
		end.Release()
		require.NoError(t, s.Close(w.Ctx))
		require.Equal(t, map[string]string{"k": "++"}, w.Values(0))
		require.EqualValues(t, 2, w.Committed(0).Offset)
	})
}

func TestSubmitDoesNotFinishAnOvertakenRecord(t *testing.T) {
	orderTest(t, "an empty batch", []string{"k", "k"}, func(t *testing.T, p poller, r []*kgo.Record) {
		p.submit(r[1])
		require.True(t, p.state(r[0]).Contains(r[0]))
		requireKeyOrderError(t, p.Submit(r[0], persistence.Batch{}))
	})
}

func TestASubmittedSourceOffsetDoesNotGoBack(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "first", "k", "other")
		s := newSubmitter(w)
		r := s.take(3)
		defer s.hold(r[0]).Release()
		s.submit(r[1])
		require.NoError(t, s.Submit(r[2], persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(nil, r[1].Key, nil)}}))
		require.EqualValues(t, 1, s.state(r[1]).SourceOffset)
	})
}

func TestSubmitFailsInsideAFlow(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k")
		m := newPoller(w, nil)
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(ctx context.Context, _ *flow.Key[int], r *kgo.Record) error {
			return m.Submit(&kgo.Record{Topic: r.Topic, Context: ctx}, persistence.Batch{})
		}})
		require.NoError(t, err)
		require.ErrorContains(t, f.Run(w.Ctx, m.Module), "called from inside a flow")
	})
}

func TestSubmitBlocksWhileTooManyBytesAreUncommitted(t *testing.T) {
	tier.Long(t)
	pollTest(t, func(t *testing.T, w *kit.Env) {
		const records = 100
		w.Produce(0, slices.Repeat([]string{"k"}, records)...)
		s := newSubmitter(w, persistence.MemoryBudget(1<<30)) // so that its share is not the limit
		r := s.take(records)
		end, value := s.hold(r[0]), bytes.Repeat([]byte("x"), 900<<10)
		submitted := inBackground(func() (err error) {
			for i := 1; i < records && err == nil; i++ { // a state that grows needs new memory
				err = s.Submit(r[i], persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(r[i], r[i].Key, value[:len(value)-records+i])}})
			}
			return err
		})
		require.Empty(t, submitted)
		require.InDelta(t, 64<<20/len(value), s.Health().Partitions[0].Waiting, 2)
		end.Release()
		require.NoError(t, kit.Await(t, submitted))
		require.NoError(t, s.Close(w.Ctx))
		require.EqualValues(t, records, w.Committed(0).Offset)
	})
}

func TestSubmittedRecordsCountOnlyTowardAnExplicitLimit(t *testing.T) {
	const records = 6000
	for want, opts := range map[int][]persistence.Option{records: nil, 10: {persistence.MaxOutstandingRecords(10)}} {
		t.Run(fmt.Sprint(want), func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, strings.Fields(strings.Repeat("k ", records))...)
				s := newSubmitter(w, append(opts, persistence.HandlerTimeout(time.Second, persistence.Report))...)
				polled, _ := s.Poll(w.Ctx)
				defer s.network.Next(kmsg.EndTxn, kit.Hold).Release()
				n := 0
				for ; len(polled) > 0; polled, _ = s.pollFor(3 * time.Second) {
					s.submit(polled...)
					n += len(polled)
				}
				require.Equal(t, want, n)
				require.NoError(t, s.Health().Alive(), "a loop that waits for a commit is not stuck")
			})
		})
	}
}

func TestABacklogIsCommittedInLargerTransactions(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, slices.Repeat([]string{"k"}, 3000)...)
		s := newSubmitter(w)
		r, err := s.Poll(w.Ctx)
		require.NoError(t, err)
		s.state(r[0])
		time.Sleep(time.Second)
		for _, r := range r[:10] {
			s.submit(r)
			time.Sleep(time.Millisecond)
		}
		began := time.Now()
		require.NoError(t, s.Flush(r[0].Context))
		require.Less(t, time.Since(began), time.Millisecond, "Flush does not wait for more batches")
		s.submit(r[10])
		time.Sleep(60 * time.Millisecond)
		require.Equal(t, []string{"10/1", "1/1"}, s.sizes())
	})
}

func TestATransactionHasTheContextsOfItsSubmittedRecords(t *testing.T) {
	type span struct{}
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, "k")
		p := newPoller(w, nil)
		var spans []any
		require.NoError(t, p.AddTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
			for ctx := range i.Contexts() {
				spans = append(spans, ctx.Value(span{}))
			}
		}}))
		r := p.take(1)[0]
		r.Context = context.WithValue(r.Context, span{}, "traced")
		p.submit(r)
		require.NoError(t, p.Flush(r.Context))
		require.Equal(t, []any{"traced"}, spans)
	})
}

// A program drops a record after ErrNotOwned, and may then call Flush before it acts on the records of a poll.
func TestFlushFailsOnceARecordWasTurnedAway(t *testing.T) {
	for name, call := range map[string]func(*submitter, *kgo.Record) error{
		"Recover": func(s *submitter, r *kgo.Record) error {
			_, _, err := s.Recover(r.Context, r.Key)
			return err
		},
		"Submit": func(s *submitter, r *kgo.Record) error { return s.Submit(r, persistence.Batch{}) },
		"Write": func(s *submitter, r *kgo.Record) error {
			return s.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value))
		},
		"Done": func(s *submitter, r *kgo.Record) error { return s.Done(r) },
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, "k", "k")
				s := newSubmitter(w)
				r := s.take(2)
				s.submit(r[0])
				require.NoError(t, s.Flush(r[0].Context))
				member, _ := s.Client().GroupMetadata()
				w.Evict(member)
				kit.Await(t, r[1].Context.Done())
				for range 2 {
					require.NoError(t, s.Flush(r[0].Context), "everything so far has committed")
				}
				require.ErrorIs(t, call(s, r[1]), persistence.ErrNotOwned)
				require.ErrorIs(t, s.Flush(r[1].Context), persistence.ErrNotOwned)

				again := s.take(1)[0]
				s.submit(again)
				require.NoError(t, s.Flush(again.Context), "a new ownership")
				require.Equal(t, map[string]string{"k": "++"}, w.Values(0))
			})
		})
	}
}

// The error names three ways for a program to get past the record. Each runs after a restart.
func TestGettingPastARecordThatOnlyTheBrokerRefuses(t *testing.T) {
	const limit = 2000
	tooLarge := &kgo.Record{Topic: "small", Key: []byte("k"), Value: incompressible(limit)}
	lowerLimit := kgo.ProducerBatchMaxBytesFn(func(topic string) int32 {
		if topic == "small" {
			return limit - 100
		}
		return 1_000_000
	})
	apply := func(p poller, r *kgo.Record, b persistence.Batch) error {
		b.Through = r
		return p.Apply(r.Context, b)
	}
	for name, c := range map[string]struct {
		advice string
		kafka  []kgo.Opt
		write  func(poller, *kgo.Record, persistence.Batch) error
	}{
		"Submit": {"kgo.ProducerBatchMaxBytesFn", []kgo.Opt{lowerLimit}, poller.Submit},
		"Apply":  {"Module.Apply", nil, apply},
		"ACL":    {"DescribeConfigs", nil, poller.Submit},
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.CreateTopic("small", 1, map[string]string{"max.message.bytes": fmt.Sprint(limit)})
				w.Produce(0, "k", "k")
				network := w.NewNetwork()
				p := newPoller(w, []kgo.Opt{network.Opt()})
				r := p.take(2)
				network.All(kmsg.DescribeConfigs, kit.LoseRequest) // so that only the broker knows the limit
				require.NoError(t, p.Submit(r[0], p.next(r[0], tooLarge)))
				err := p.Flush(r[0].Context)
				requireSubmitError(t, err, r[0])
				require.ErrorContains(t, err, "max.message.bytes")
				require.ErrorContains(t, err, c.advice)
				require.ErrorIs(t, p.Close(w.Ctx), err)

				p = newPoller(w, c.kafka)
				r = p.take(2)
				require.ErrorAs(t, c.write(p, r[0], p.next(r[0], tooLarge)), new(*persistence.RefusedError))
				require.NoError(t, p.Submit(r[0], p.next(r[0], &kgo.Record{Topic: "out", Value: []byte("dead letter")})))
				p.submit(r[1])
				require.NoError(t, p.Close(w.Ctx))
				require.Equal(t, []string{"dead letter"}, logcheck.Values(w.Read("out", 0)))
				require.Equal(t, map[string]string{"k": "++"}, w.Values(0))
				require.EqualValues(t, 2, w.Committed(0).Offset)
			})
		})
	}
}

func TestOneLoopMixesSubmitAndWrite(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Produce(0, slices.Repeat([]string{"a", "b"}, 10)...)
		p := newPoller(w, nil)
		for i, r := range p.take(20) {
			if i%3 != 2 {
				p.submit(r)
				continue
			}
			require.NoError(t, p.Write(r.Context, p.next(r).Snapshots...))
			require.Equal(t, map[string]string{"a": strings.Repeat("+", i/2+1), "b": strings.Repeat("+", (i+1)/2)}, w.Values(0), "the earlier batches have committed too")
			require.EqualValues(t, i, w.Committed(0).Offset)
			require.NoError(t, p.Done(r))
		}
		require.NoError(t, p.Close(w.Ctx))
		require.Equal(t, map[string]string{"a": "++++++++++", "b": "++++++++++"}, w.Values(0))
		require.EqualValues(t, 20, w.Committed(0).Offset)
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

func TestALoopThatIsBlockedInSubmitCanBeStopped(t *testing.T) {
	tier.Long(t)
	for _, cause := range []string{"brokers", "store"} {
		t.Run(cause, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				records, disk := 80, &heldWritesStore{Store: store.Memory(1 << 20), release: make(chan struct{})}
				opts := []persistence.Option{persistence.RevokeTimeout(time.Second), persistence.TransactionTimeout(time.Minute)}
				if cause == "store" {
					records, opts = 5, withStore(disk, opts...)
				}
				w.Produce(0, slices.Repeat([]string{"k"}, records)...)
				s := newSubmitter(w, opts...)
				r := s.take(records)
				ctx, stop := context.WithCancel(w.Ctx)
				defer stop()
				w.Produce(0, "last")
				_, err := s.Poll(ctx)
				require.NoError(t, err)
				release := s.hold(r[0]).Release
				if cause == "store" {
					disk.held.Store(true)
					release()
					release = sync.OnceFunc(func() { close(disk.release) })
					defer release()
				}
				value := make([]byte, 900<<10)
				submitted := inBackground(func() (err error) {
					for i := 1; i < records && err == nil; i++ {
						time.Sleep(time.Millisecond)
						err = s.Submit(r[i], persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(r[i], r[i].Key, value[:len(value)-records+i])}})
					}
					return err
				})
				time.Sleep(2 * time.Second)
				require.Empty(t, submitted)
				stop()
				time.Sleep(200 * time.Millisecond)
				require.Len(t, submitted, 1, "the loop has finished its poll")
				require.NoError(t, <-submitted)

				w.Produce(0, "more")
				_, err = s.pollFor(time.Second)
				require.ErrorIs(t, err, context.DeadlineExceeded, "a loop that carries on waits in Poll instead")
				release()
				s.take(1)
				require.NoError(t, s.Close(w.Ctx))
				require.EqualValues(t, records, w.Committed(0).Offset)
			})
		})
	}
}
