package blackbox

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

// This file tests the ways to list and read a loop's states: Module.Scan, Partition.Recover inside a call, Get and Page.

// storageTest is processTest with one partition, in memory and with a local store.
func storageTest(t *testing.T, test func(t *testing.T, w *kit.Env, storage ...persistence.Option)) {
	t.Parallel()
	t.Run("memory", func(t *testing.T) {
		processTest(t, 1, func(t *testing.T, w *kit.Env) { test(t, w) })
	})
	t.Run("store", func(t *testing.T) {
		processTest(t, 1, func(t *testing.T, w *kit.Env) { test(t, w, persistence.LocalStore(store.Memory(1<<20))) })
	})
}

// slowTransactions keeps the writes of earlier calls uncommitted while the next call runs.
var slowTransactions = persistence.TransactionLinger(100 * time.Millisecond)

func deleteState(m *persistence.Module, r *kgo.Record, key string) error {
	return m.Write(r.Context, persistence.NewSnapshot(r, []byte(key), nil))
}

// scanKeys returns the keys with a prefix. It calls visit, which may be nil, for each.
func scanKeys(m *persistence.Module, r *kgo.Record, prefix string, visit func(key string) error) (keys []string, _ error) {
	for state, err := range m.Scan(r.Context, []byte(prefix)) {
		if err == nil && visit != nil {
			err = visit(string(state.Key))
		}
		if err != nil {
			return nil, err
		}
		keys = append(keys, string(state.Key))
	}
	return keys, nil
}

// editStates applies a record's value, which has commands such as "+a -b ?prefix". "?" emits the keys, and "!" makes a dead letter.
func editStates(m *persistence.Module, r *kgo.Record) (err error) {
	for command := range strings.FieldsSeq(string(r.Value)) {
		switch key := command[1:]; command[0] {
		case '+':
			err = errors.Join(err, setText(m, r, key, ""))
		case '-':
			err = errors.Join(err, deleteState(m, r, key))
		case '?':
			keys, scanErr := scanKeys(m, r, key, nil)
			err = errors.Join(err, scanErr, emitText(m, r, strings.Join(keys, " ")))
		case '!':
			err = errors.Join(err, m.DeadLetter(r, "dead", errInjected))
		}
	}
	return err
}

func TestAScanSeesCommittedSubmittedAndOwnWrites(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		produceCommands(w, w.Input, "k +a +b/1 +b/4 +b/5 +b\xff +c")
		runSequentially(t, w, 1, editStates, storage...)

		produceCommands(w, w.Input, "k +b/2 -b/4", "k +b/3 -b/5 ?b/", "k +b/5 -b/1 ?b ?b\xff ?d ?")
		runSequentially(t, w, 4, editStates, append(storage, slowTransactions)...)
		require.Equal(t, []string{"b/1 b/2 b/3", "b/2 b/3 b/5 b\xff", "b\xff", "", "a b/2 b/3 b/5 b\xff c"}, outputValues(w))
	})
}

func TestTheBodyOfAScanMayWriteAnyKey(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		produceCommands(w, w.Input, "k +b +d +f")
		runSequentially(t, w, 1, editStates, storage...)

		produceKeys(w, 0, "k")
		runSequentially(t, w, 2, func(m *persistence.Module, r *kgo.Record) error {
			keys, err := scanKeys(m, r, "", func(key string) error {
				if key != "b" {
					return nil
				}
				return errors.Join(deleteState(m, r, "b"), setText(m, r, "a", ""), setText(m, r, "c", ""), deleteState(m, r, "d"))
			})
			assert.Equal(t, []string{"b", "c", "f"}, keys)
			return err
		}, storage...)
		require.Equal(t, map[string]string{"a": "", "c": "", "f": ""}, w.Values(0))
	})
}

func TestAScanFindsTheKeysWhoseDeletionADeadLetterHasTakenBack(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		w.CreateTopic("dead", 1, nil)
		produceCommands(w, w.Input, "k +a +b", "k -a +c ? !", "k ?")
		runSequentially(t, w, 3, editStates, storage...)
		require.Equal(t, []string{"a b"}, outputValues(w))
	})
}

func TestAScanFindsTheKeysThatAReplayHasDeleted(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceCommands(w, w.Input, "k ? -a", "k +a")
		runSequentially(t, w, 2, editStates)

		rewindToStart(w)
		produceCommands(w, w.Input, "k ?")
		runSequentially(t, w, 3, editStates, persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept))
		require.Equal(t, []string{"", "a"}, outputValues(w))
	})
}

func TestOnlyARunningSequentialCallCanScan(t *testing.T) {
	const refusal = "only a running call of ProcessSequentially can scan"
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		calls := make(chan *kgo.Record, 1)
		var insideErr error
		p := start(w, func(m *persistence.Module, r *kgo.Record) error {
			_, insideErr = scanKeys(m, r, "", nil)
			calls <- r
			return nil
		})
		w.Eventually("the record is committed", func() bool { return w.Committed(0).Offset == 1 })

		_, err := scanKeys(p.Module, <-calls, "", nil)
		require.ErrorContains(t, err, refusal)
		if strings.HasSuffix(t.Name(), "sequential") {
			require.NoError(t, insideErr)
		} else {
			require.ErrorContains(t, insideErr, refusal)
		}
		require.NoError(t, p.stop(t))
	})
}

// recoverAll returns what Partition.Recover delivers inside a call.
func recoverAll(ctx context.Context, m *persistence.Module) (all []persistence.Snapshot, _ error) {
	p, err := m.Partition(0)
	if err != nil {
		return nil, err
	}
	_, err = p.Recover(ctx, func(s persistence.Snapshot) error {
		all = append(all, s)
		return nil
	}, func() { all = nil })
	return all, err
}

func keysOf(states []persistence.Snapshot) (keys []string) {
	for _, s := range states {
		keys = append(keys, string(s.Key))
	}
	return keys
}

func TestPartitionRecoverIncludesTheCallsThatHaveReturned(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceCommands(w, w.Input, "k eve", "k ann", "k bob", "k report")
		start.run(t, w, 4, func(m *persistence.Module, r *kgo.Record) error {
			if string(r.Value) != "report" {
				return increment(m, r, "k/"+string(r.Value))
			}

			all, err := recoverAll(context.Background(), m)
			assert.Equal(t, []string{"k/eve", "k/ann", "k/bob"}, keysOf(all))
			assert.True(t, slices.IsSortedFunc(all, func(a, b persistence.Snapshot) int { return int(a.LogOffset - b.LogOffset) }))
			assert.False(t, slices.ContainsFunc(all, func(s persistence.Snapshot) bool { return s.Timestamp.IsZero() }))
			return err
		}, slowTransactions)
	})
}

func TestPartitionRecoverDoesNotWaitForACommitWhileNoCallIsRunning(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		network := w.NewNetwork()
		count := func(m *persistence.Module, r *kgo.Record) error { return increment(m, r, string(r.Key)) }
		p := start(w, count, persistence.Kafka(network.Opt()))
		produceKeys(w, 0, "ann")
		w.Eventually("the first record is committed", func() bool { return w.Committed(0).Offset == 1 })

		write := network.Next(kmsg.Produce, kit.Hold)
		produceKeys(w, 0, "bob")
		time.Sleep(time.Second) // the call returns, and its write cannot reach the log

		ctx, cancel := context.WithTimeout(w.Ctx, 3*time.Second)
		defer cancel()
		all, err := recoverAll(ctx, p.Module)
		assert.NoError(t, err)
		assert.Equal(t, []string{"ann"}, keysOf(all))

		write.Release()
		require.NoError(t, p.stop(t))
	})
}

// The report first runs while the earlier record is slow, and the later one has returned by its turn.
func TestPartitionRecoverInAnEarlyCallSeesExactlyTheEarlierRecords(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		produceKeys(w, 0, "earlier report report-without-context later")
		runAtomically(t, w, 4, delayFirst(func(m *persistence.Module, r *kgo.Record) error {
			ctx, isReport := map[string]context.Context{"report": r.Context, "report-without-context": w.Ctx}[string(r.Key)]
			if !isReport {
				return countOwnKey(m, r)
			}
			all, err := recoverAll(ctx, m)
			return errors.Join(err, emitText(m, r, strings.Join(keysOf(all), " ")))
		}), storage...)
		require.Equal(t, []string{"earlier", "earlier"}, outputValues(w))
	})
}

func TestQueriesSeeOnlyCommittedStates(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		network := w.NewNetwork()
		produceCommands(w, w.Input, "k +a +b/1 +b/2 +b/3 +c")
		p := startSequential(w, editStates, append(storage, persistence.Kafka(network.Opt()))...)
		hasKey := func(key string) bool {
			_, found, _ := p.Get(w.Ctx, []byte(key))
			return found
		}
		w.Eventually("the states are committed", func() bool { return hasKey("c") })

		partition, err := p.Partition(0)
		require.NoError(t, err)
		page := func(after string, n int) []string {
			states, err := partition.Page(w.Ctx, []byte("b/"), []byte(after), n)
			require.NoError(t, err)
			return keysOf(states)
		}
		require.Equal(t, []string{"b/1", "b/2"}, page("", 2))
		require.Equal(t, []string{"b/3"}, page("b/2", 2))
		require.Empty(t, page("z", 2))

		commit := network.Next(kmsg.EndTxn, kit.Hold)
		produceCommands(w, w.Input, "k -b/1 +b/4")
		commit.Await()
		require.True(t, hasKey("b/1"))
		require.Equal(t, []string{"b/1", "b/2", "b/3"}, page("", 10))

		commit.Release()
		w.Eventually("the change is committed", func() bool { return hasKey("b/4") })
		require.Equal(t, []string{"b/2", "b/3", "b/4"}, page("", 10))

		_, err = partition.Page(w.Ctx, nil, nil, 0)
		require.ErrorContains(t, err, "must be at least 1")

		require.NoError(t, p.stop(t))
		_, _, err = p.Get(w.Ctx, []byte("a"))
		require.ErrorIs(t, err, persistence.ErrNotOwned)
		_, err = partition.Page(w.Ctx, nil, nil, 1)
		require.ErrorIs(t, err, persistence.ErrNotOwned)
	})
}

func TestGetRecoversAPartitionWhoseLoopReadsNoState(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a a")
		start.run(t, w, 2, countRecord)

		p := start(w, func(*persistence.Module, *kgo.Record) error { return nil })
		w.Eventually("the member is ready", func() bool { return p.Health().Ready() == nil })
		state, found, err := p.Get(w.Ctx, []byte("a"))
		require.NoError(t, err)
		require.True(t, found)
		require.Equal(t, "2", string(state.Value))
		require.NoError(t, p.stop(t))
	})
}

func TestEmitCommitsWithItsCall(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "a")
		emit := func(result error) processFunc {
			return func(m *persistence.Module, r *kgo.Record) error {
				err := m.Emit(r.Context, &kgo.Record{Topic: "out", Value: []byte("1")}, &kgo.Record{Topic: "out", Value: []byte("2")})
				return errors.Join(err, result)
			}
		}

		require.ErrorIs(t, start(w, emit(errInjected)).result(t), errInjected)
		start.run(t, w, 1, emit(nil))
		require.Equal(t, []string{"1", "2"}, outputValues(w))
	})
}
