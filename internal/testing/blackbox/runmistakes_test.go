package blackbox

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// recordUnderRun is a polled record that a test processes in place of the handler.
type recordUnderRun struct {
	*kgo.Record
	env        *kit.Env
	member     *kit.Member
	handlerCtx context.Context
	module     *persistence.Module
	partition  *persistence.Partition
}

func withRecordUnderRun(t *testing.T, test func(r recordUnderRun)) {
	inVirtualTime(t, 1, func(env *kit.Env, _ *kfake.Cluster) {
		env.CreateTopic(outputUnderRun, 1, nil)
		env.Produce(0, "alice")
		member := env.Start(false)
		owner := member.Own()
		test(recordUnderRun{owner.Events(env, 1)[0], env, member, owner.Ctx, member.Module, owner.Partition})
	})
}

func (r recordUnderRun) recovered() persistence.Snapshot {
	state, _, err := r.module.Recover(r.Context, r.Key)
	require.NoError(r.env, err)
	return state
}

const outputUnderRun = "receipts"

var valueUnderRun = []byte("1")

// A crash after such a write would make the next owner apply the record again.
func TestUnderRunAWriteThatCannotRecognizeItsReplayIsRefused(t *testing.T) {
	for name, write := range map[string]func(r recordUnderRun) error{
		"Update": func(r recordUnderRun) error {
			return r.module.Write(r.Context, r.recovered().Update(r.Record, valueUnderRun))
		},
		"Update, through the partition": func(r recordUnderRun) error {
			return r.partition.Write(context.Background(), r.recovered().Update(r.Record, valueUnderRun))
		},
		"Update, with an output": func(r recordUnderRun) error {
			return r.module.Apply(r.Context, persistence.Batch{
				Snapshots: []persistence.Snapshot{r.recovered().Update(r.Record, valueUnderRun)},
				Outputs:   []*kgo.Record{{Topic: outputUnderRun}},
			})
		},
		"NewSnapshot": func(r recordUnderRun) error {
			r.recovered()
			return r.module.Write(r.Context, persistence.NewSnapshot(r.Record, r.Key, valueUnderRun))
		},
		"a struct literal": func(r recordUnderRun) error {
			r.recovered()
			return r.module.Write(r.Context, persistence.Snapshot{Key: r.Key, Value: valueUnderRun, SourceOffset: r.Offset})
		},
		"a modified result of Recover": func(r recordUnderRun) error {
			state := r.recovered()
			state.Value = valueUnderRun
			return r.module.Write(r.Context, state)
		},
		"a struct literal, with the handler's context": func(r recordUnderRun) error {
			r.recovered()
			return r.module.Write(r.handlerCtx, persistence.Snapshot{Key: r.Key, Value: valueUnderRun, SourceOffset: r.Offset})
		},
		"a modified result of Recover, after Contains": func(r recordUnderRun) error {
			state := r.recovered()
			require.False(r.env, state.Contains(r.Record))
			state.Value = valueUnderRun
			return r.module.Write(r.handlerCtx, state)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRecordUnderRun(t, func(r recordUnderRun) {
				err := write(r)
				require.ErrorContains(r.env, err, "a crash would apply that record twice")
				require.Regexp(r.env, "call Snapshot.Contains|build it with Snapshot.Update", err)
				require.Zero(r.env, r.env.End(r.env.State, 0))
				require.Zero(r.env, r.env.End(outputUnderRun, 0))
			})
		})
	}
}

func TestUnderRunAWriteThatSurvivesAReplayCommits(t *testing.T) {
	for name, write := range map[string]func(r recordUnderRun) error{
		"after Contains": func(r recordUnderRun) error {
			state := r.recovered()
			require.False(r.env, state.Contains(r.Record))
			return r.module.Write(r.Context, state.Update(r.Record, valueUnderRun))
		},
		"after Contains, for another key": func(r recordUnderRun) error {
			require.False(r.env, r.recovered().Contains(r.Record))
			other, _, err := r.module.Recover(r.Context, []byte("total"))
			require.NoError(r.env, err)
			return r.module.Write(r.Context, other.Update(r.Record, valueUnderRun))
		},
		"with Through": func(r recordUnderRun) error {
			snapshots := []persistence.Snapshot{r.recovered().Update(r.Record, valueUnderRun)}
			return r.module.Apply(r.Context, persistence.Batch{Snapshots: snapshots, Through: r.Record})
		},
		"a struct literal, after Contains": func(r recordUnderRun) error {
			require.False(r.env, r.recovered().Contains(r.Record))
			return r.module.Write(r.handlerCtx, persistence.Snapshot{Key: r.Key, Value: valueUnderRun, SourceOffset: r.Offset})
		},
		"an unchanged result of Recover": func(r recordUnderRun) error {
			require.NoError(r.env, r.module.Write(r.Context, r.recovered().Update(nil, valueUnderRun)))
			return r.module.Write(r.handlerCtx, r.recovered())
		},
		"without an event": func(r recordUnderRun) error {
			return r.module.Write(r.Context, r.recovered().Update(nil, valueUnderRun))
		},
		"without Module.Recover": func(r recordUnderRun) error {
			return r.partition.Write(r.Context, persistence.NewSnapshot(r.Record, r.Key, valueUnderRun))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRecordUnderRun(t, func(r recordUnderRun) {
				require.NoError(r.env, write(r))
				require.Len(r.env, r.env.Values(0), 1)
			})
		})
	}
}

// Once a state lacks one record of its key, it lacks the later ones too, so a handler need not ask for those.
func TestUnderRunContainsForTheFirstOfSeveralRecordsIsEnough(t *testing.T) {
	inVirtualTime(t, 1, func(env *kit.Env, _ *kfake.Cluster) {
		env.Produce(0, "alice", "alice")
		member := env.Start(false)
		owner := member.Own()
		records := owner.Events(env, 2)

		state, _, err := member.Module.Recover(owner.Ctx, records[0].Key)
		require.NoError(env, err)
		require.False(env, state.Contains(records[0]))
		state = state.Update(records[0], []byte("1")).Update(records[1], []byte("2"))

		require.NoError(env, member.Module.Write(owner.Ctx, state))
		require.Equal(env, map[string]string{"alice": "2"}, env.Values(0))
	})
}

func TestUnderRunARefusedWriteCanBeCorrected(t *testing.T) {
	withRecordUnderRun(t, func(r recordUnderRun) {
		state := r.recovered()
		require.Error(r.env, r.module.Write(r.Context, state.Update(r.Record, valueUnderRun)))

		require.False(r.env, state.Contains(r.Record))
		require.NoError(r.env, r.module.Write(r.Context, state.Update(r.Record, valueUnderRun)))
		require.NoError(r.env, r.partition.Done(r.Record))
		r.env.Eventually("the offset commits", func() bool { return r.env.Committed(0).Offset == 1 })
	})
}

func TestUnderRunEmitIsRefusedAndNamesApply(t *testing.T) {
	withRecordUnderRun(t, func(r recordUnderRun) {
		require.ErrorContains(r.env, r.module.Emit(r.Context, &kgo.Record{Topic: outputUnderRun}), "pass both to Apply")
		require.ErrorContains(r.env, r.member.Wait(), "pass both to Apply")
		require.Zero(r.env, r.env.End(outputUnderRun, 0))
	})
}

// A restart skips the record, so a mere refusal would lose one output at each restart.
func TestUnderRunEmitAfterAWriteCommitsAndStopsTheModule(t *testing.T) {
	for name, contextOf := range map[string]func(recordUnderRun) context.Context{
		"the record's context":  func(r recordUnderRun) context.Context { return r.Context },
		"the handler's context": func(r recordUnderRun) context.Context { return r.handlerCtx },
	} {
		t.Run(name, func(t *testing.T) {
			withRecordUnderRun(t, func(r recordUnderRun) {
				require.NoError(r.env, countUnderKeys(r.module, r.Record, "alice"))
				require.NoError(r.env, r.module.Emit(contextOf(r), &kgo.Record{Topic: outputUnderRun}))
				require.ErrorContains(r.env, r.member.Wait(), "pass both to Apply")
				require.Len(r.env, r.env.Read(outputUnderRun, 0), 1)
			})
		})
	}
}

// withTwoRecordsUnderRun gives a test the records of the two keys, and their owner.
func withTwoRecordsUnderRun(t *testing.T, keys [2]string, test func(*kit.Env, *kit.Member, *kit.Owner, []*kgo.Record)) {
	inVirtualTime(t, 1, func(env *kit.Env, _ *kfake.Cluster) {
		env.Produce(0, keys[:]...)
		member := env.Start(false)
		owner := member.Own()
		test(env, member, owner, owner.Events(env, 2))
	})
}

func TestUnderRunAWriteAfterItsOffsetCommitsAndStopsTheModule(t *testing.T) {
	for name, finish := range map[string]func(*kit.Owner, []*kgo.Record) error{
		"Done before Write": func(owner *kit.Owner, records []*kgo.Record) error { return owner.Done(records[0]) },
		"Advance in a pool": func(owner *kit.Owner, records []*kgo.Record) error { return owner.Advance(records[1]) },
	} {
		t.Run(name, func(t *testing.T) {
			withTwoRecordsUnderRun(t, [2]string{"alice", "bob"}, func(env *kit.Env, member *kit.Member, owner *kit.Owner, records []*kgo.Record) {
				require.NoError(env, finish(owner, records))
				require.NoError(env, countUnderKeys(member.Module, records[0], "alice"))
				require.ErrorContains(env, member.Wait(), "was finished before its snapshot was written")
				require.Equal(env, map[string]string{"alice": "1"}, env.Values(0))
			})
		})
	}
}

// The first record holds the offset back, so the second would be redelivered.
func TestUnderRunDoneDoesNotReplaceContains(t *testing.T) {
	withTwoRecordsUnderRun(t, [2]string{"alice", "bob"}, func(env *kit.Env, member *kit.Member, owner *kit.Owner, records []*kgo.Record) {
		require.NoError(env, owner.Done(records[1]))
		require.ErrorContains(env, increment(member.Module, records[1], "bob"), "call Snapshot.Contains")
	})
}

func TestUnderRunABatchThatReadsAKeyForEachRecordIsRefused(t *testing.T) {
	withTwoRecordsUnderRun(t, [2]string{"alice", "alice"}, func(env *kit.Env, member *kit.Member, owner *kit.Owner, records []*kgo.Record) {
		batch := persistence.Batch{Through: records[1]}
		for _, r := range records {
			state, _, err := member.Module.Recover(owner.Ctx, r.Key)
			require.NoError(env, err)
			batch.Snapshots = append(batch.Snapshots, state.Update(r, plusOne(state)))
		}

		require.ErrorIs(env, member.Module.Apply(owner.Ctx, batch), persistence.ErrKeyOrder)
		require.Zero(env, env.End(env.State, 0))
	})
}
