package blackbox

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests what is particular to Module.ProcessSequentially. atomic_test.go has what it shares with ProcessAtomically.

func runSequentially(t *testing.T, w *kit.Env, records int64, process processFunc, opts ...persistence.Option) *processor {
	t.Helper()
	return startFunc(startSequential).run(t, w, records, process, opts...)
}

// textOf returns the value of a state, or "" if the lookup fails. The call's record is then redelivered.
func textOf(m *persistence.Module, r *kgo.Record, key string) string {
	state, _, _ := m.Recover(r.Context, []byte(key))
	return string(state.Value)
}

func setText(m *persistence.Module, r *kgo.Record, key, value string) error {
	return m.Write(r.Context, persistence.NewSnapshot(r, []byte(key), []byte(value)))
}

func emitText(m *persistence.Module, r *kgo.Record, text string) error {
	return m.Apply(r.Context, persistence.Batch{Outputs: []*kgo.Record{{Topic: "out", Key: []byte("all"), Value: []byte(text)}}})
}

func TestNoRecordFollowsAFailedSequentialCall(t *testing.T) {
	for name, c := range map[string]struct {
		fail func() error
		want string
	}{
		"an error":                     {func() error { return errInjected }, errInjected.Error()},
		"a panic":                      {func() error { panic("a bug") }, "panic: a bug"},
		"Goexit":                       {func() error { runtime.Goexit(); return nil }, "Goexit"},
		"ErrNotOwned of another owner": {func() error { return persistence.ErrNotOwned }, "still owned"},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "a b c")
				var calls callLog
				p := startSequential(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
					if err := increment(m, r, "total"); err != nil || r.Offset == 0 {
						return err
					}
					return c.fail()
				}))

				err := p.result(t)
				require.ErrorContains(t, err, `ProcessSequentially: the call for key "b" at offset 1 of partition 0`)
				require.ErrorContains(t, err, c.want)
				require.Equal(t, []int64{0, 1}, calls.began())
				require.Equal(t, map[string]string{"total": "1"}, w.Values(0))
				require.EqualValues(t, 1, w.Committed(0).Offset)
			})
		})
	}
}

func TestAStopCommitsTheRunningSequentialCallAndStartsNoOther(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b c")
		var calls callLog
		p := startSequential(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 1 {
				<-persistence.Revoked(r.Context)
			}
			return increment(m, r, "total")
		}))

		w.Eventually("the second call runs", func() bool { return len(calls.began()) == 2 })
		require.NoError(t, p.stop(t))
		require.Equal(t, []int64{0, 1}, calls.began())
		require.Equal(t, map[string]string{"total": "2"}, w.Values(0))
		require.EqualValues(t, 2, w.Committed(0).Offset)
	})
}

func TestAPartitionWaitsForItsSequentialCallFromAnEarlierOwnership(t *testing.T) {
	tier.Race(t)
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "- b")
		proceed := make(chan struct{})
		var calls callLog
		p := startSequential(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			<-proceed
			return increment(m, r, "total")
		}), persistence.Kafka(eagerBalancer...), persistence.RevokeTimeout(time.Second), persistence.MaxConcurrentCalls(2))

		// Each of three ownerships lasts long enough to start a call, which only the first may do.
		const ownership = 10 * time.Second
		for range 2 {
			time.Sleep(ownership)
			sealed.Open(p.Module).Client().ForceRebalance()
		}
		time.Sleep(ownership)
		assert.Len(t, p.log.Lines("partition released"), 2)
		assert.Len(t, p.log.Lines("a call is still running after its partition was released", "offset 0"), 1)
		assert.Equal(t, []int64{0}, calls.began())

		close(proceed)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 2 })
		require.Equal(t, map[string]string{"total": "2"}, w.Values(0))
		require.Equal(t, 1, calls.mostAtOnce())
		require.NoError(t, p.stop(t))
	})
}

func TestMaxConcurrentCallsLimitsThePartitionsThatCallAtOnce(t *testing.T) {
	const partitions, records = 4, 50
	for _, limit := range []int{1, 3, 4096} {
		t.Run(strconv.Itoa(limit), func(t *testing.T) {
			processTest(t, partitions, func(t *testing.T, w *kit.Env) {
				var calls callLog
				var byPartition [partitions]atomic.Int32
				p := startSequential(w, calls.around(func(_ *persistence.Module, r *kgo.Record) error {
					byPartition[r.Partition].Add(1)
					time.Sleep(100 * time.Millisecond) // makes the calls overlap
					return nil
				}), persistence.MaxConcurrentCalls(limit))

				w.Eventually("the member serves all partitions", func() bool { return p.Health().Ready() == nil })
				for partition := range int32(partitions) {
					produceKeys(w, partition, distinctKeys(records))
				}
				time.Sleep(2 * time.Second) // less than the 5 s that the calls of one partition take
				for i := range byPartition {
					assert.Positive(t, byPartition[i].Load(), "the partitions take turns")
				}

				w.Eventually("all records are processed", func() bool { return len(calls.began()) == partitions*records })
				require.Equal(t, min(limit, partitions), calls.mostAtOnce())
				require.NoError(t, p.stop(t))
			})
		})
	}
}

func TestMaxOutstandingRecordsLimitsHowFarSequentialCallsRunAheadOfTheCommit(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		network := w.NewNetwork()
		produceKeys(w, 0, strings.Repeat("a ", 100))
		held := make(chan *kit.Fault, 1)
		var calls callLog
		p := startSequential(w, calls.around(func(m *persistence.Module, r *kgo.Record) error {
			if r.Offset == 0 {
				held <- network.Next(kmsg.EndTxn, kit.Hold)
			}
			return increment(m, r, "a")
		}), persistence.Kafka(network.Opt()), persistence.MaxOutstandingRecords(10))

		commit := <-held
		time.Sleep(2 * time.Second) // without the limit, all calls would run in this time
		assert.Len(t, calls.began(), 10)
		assert.Positive(t, p.Health().Partitions[0].Waiting)

		commit.Release()
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 100 })
		require.NoError(t, p.stop(t))
	})
}

// A crash repeats the side effects of the calls that have not committed, so the default limits them however quick they are.
func TestSequentialCallsDoNotRunFarAheadOfTheirCommit(t *testing.T) {
	tier.Long(t)
	const defaultLimit, backlog = 105_000, 110_000
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, strings.Repeat("a ", backlog))
		network := w.NewNetwork()
		held := make(chan *kit.Fault, 1)
		var calls atomic.Int64
		p := startSequential(w, func(m *persistence.Module, r *kgo.Record) error {
			calls.Add(1)
			if r.Offset == 0 {
				held <- network.Next(kmsg.EndTxn, kit.Hold)
			}
			return countOwnKey(m, r)
		}, persistence.Kafka(network.Opt()))

		commit := <-held
		time.Sleep(3 * time.Second) // without a limit, all calls would run in this time
		assert.EqualValues(t, defaultLimit, calls.Load())

		commit.Release()
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == backlog })
		require.NoError(t, p.stop(t))
	})
}

func TestATransactionOfSequentialCallsHasTheContextsOfTheirWrites(t *testing.T) {
	type spanKey struct{}
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b")
		var spans []string
		trace := persistence.Trace{Transaction: func(info persistence.TransactionInfo) {
			for ctx := range info.Contexts() {
				if span, ok := ctx.Value(spanKey{}).(string); ok {
					spans = append(spans, span)
				}
			}
		}}

		runSequentially(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			return m.Write(context.WithValue(r.Context, spanKey{}, string(r.Key)), persistence.NewSnapshot(r, r.Key, r.Value))
		}, persistence.WithTrace(trace))
		require.Equal(t, []string{"a", "b"}, spans)
	})
}

// Resume would start at the beginning of the input, and repeat the outputs of the program that has used the group before.
func TestTheSequentialLoopDoesNotReplayTheInputOfAGroupWithoutSnapshots(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "a b c")
		offset := kadm.OffsetsList{{Topic: w.Input, At: 2, LeaderEpoch: -1}}
		require.NoError(t, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, offset.Offsets()))

		require.ErrorIs(t, startSequential(w, emitOffset).result(t), persistence.SnapshotsEmptied)
		runSequentially(t, w, 3, emitOffset, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
		require.Equal(t, []string{"2"}, outputValues(w))
	})
}

func TestAHangingSequentialCallHoldsUpNoOtherPartition(t *testing.T) {
	processTest(t, 2, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "hangs a b")
		proceed := make(chan struct{})
		var stuck atomic.Pointer[persistence.HandlerStuckError]
		trace := persistence.Trace{HandlerStuck: func(e persistence.HandlerStuckError) { stuck.Store(&e) }}
		p := startSequential(w, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Key) == "hangs" {
				<-proceed
			}
			return increment(m, r, string(r.Key))
		}, persistence.Kafka(eagerBalancer...), persistence.RevokeTimeout(time.Second), persistence.MaxConcurrentCalls(2),
			persistence.HandlerTimeout(5*time.Second, persistence.Report), persistence.WithTrace(trace))

		isReported := func() bool { return stuck.Load() != nil }
		w.Eventually("the call is reported", isReported)
		assert.Equal(t, 3, stuck.Swap(nil).Records)

		sealed.Open(p.Module).Client().ForceRebalance()
		w.Eventually("the next ownership reports its wait", isReported)
		assert.Contains(t, stuck.Load().Doing, `key "hangs"`)
		produceKeys(w, 1, "c")
		w.Eventually("the other partition commits", func() bool { return w.Values(1)["c"] == "1" })

		close(proceed)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 3 })
		require.NoError(t, p.stop(t))
	})
}

// The loop reuses its call, which a goroutine of an earlier record must not reach.
func TestStrayGoroutinesCannotWriteIntoLaterSequentialCalls(t *testing.T) {
	tier.Race(t)
	const records = 2000
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, distinctKeys(records))
		var strays sync.WaitGroup
		var accepted atomic.Int64

		runSequentially(t, w, records, func(m *persistence.Module, r *kgo.Record) error {
			started := make(chan struct{})
			strays.Go(func() {
				close(started)
				state, _, _ := m.Recover(r.Context, r.Key)
				state.Contains(r)
				if m.Write(r.Context, persistence.Snapshot{Key: r.Key, Value: r.Value}) == nil {
					accepted.Add(1)
				}
			})
			<-started
			return nil
		})
		strays.Wait()

		require.Len(t, w.Values(0), int(accepted.Load()))
		for _, snapshot := range w.Read(w.State, 0) {
			_, source, _ := format.SplitHeaders(snapshot.Headers)
			require.Equal(t, fmt.Sprint("k", source), string(snapshot.Key))
		}
	})
}

func TestRecoverDoesNotKeepTheCallersKey(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "ann")
		start.run(t, w, 1, func(m *persistence.Module, r *kgo.Record) error {
			key := []byte("ann")
			from, _, fromErr := m.Recover(r.Context, key)
			copy(key, "bob")
			to, _, toErr := m.Recover(r.Context, key)
			return errors.Join(fromErr, toErr, m.Write(r.Context, from.Update(r, []byte("-10")), to.Update(r, []byte("10"))))
		})
		require.Equal(t, map[string]string{"ann": "-10", "bob": "10"}, w.Values(0))
	})
}
