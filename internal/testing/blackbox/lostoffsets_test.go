package blackbox

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests the takeovers after offsets, commits or old snapshots are lost.

func fetchCommits(w *kit.Env) kadm.Offsets {
	fetched, err := kadm.NewClient(w.Admin).FetchOffsets(w.Ctx, w.Group)
	require.NoError(w, err)
	return fetched.Offsets()
}

func restoreCommits(w *kit.Env, commits kadm.Offsets) {
	require.NoError(w, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, commits))
}

// offsetLosses take the commits from before the last transactions.
var offsetLosses = map[string]func(w *kit.Env, earlier kadm.Offsets){
	"expired":              func(w *kit.Env, _ kadm.Offsets) { w.DeleteGroup() },
	"last commit lost":     restoreCommits,
	"rewound":              func(w *kit.Env, _ kadm.Offsets) { w.SetOffset(0, 0) },
	"rewound by a program": rewindWithMetadata,
}

func rewindWithMetadata(w *kit.Env, _ kadm.Offsets) {
	commits := fetchCommits(w)
	commit := commits[w.Input][0]
	commit.At = 0
	commits[w.Input][0] = commit
	restoreCommits(w, commits)
}

func emitValue(m *persistence.Module, r *kgo.Record) error {
	return m.Emit(r.Context, &kgo.Record{Topic: "out", Value: r.Value})
}

func TestALoopWithOnlyOutputsRepeatsNoneAfterItsOffsetIsLost(t *testing.T) {
	for name, lose := range offsetLosses {
		t.Run(name, func(t *testing.T) {
			loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
				produceKeys(w, 0, "a")
				start.run(t, w, 1, emitValue)
				earlier := fetchCommits(w)
				produceKeys(w, 0, "b c")
				start.run(t, w, 3, emitValue)

				lose(w, earlier)
				produceKeys(w, 0, "d")
				start.run(t, w, 4, emitValue)

				require.Equal(t, []string{"a", "b", "c", "d"}, outputValues(w))
			})
		})
	}
}

func TestALoopRepeatsNoOutputAfterOneInputGetsAnEarlierCommit(t *testing.T) {
	for _, suffix := range []string{"", "-second"} {
		t.Run("input"+suffix, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				w.Secondary = []string{w.Input + "-second"}
				w.CreateTopic(w.Secondary[0], 1, nil)
				input := w.Input + suffix
				process := func(value string) {
					require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: input, Value: []byte(value)}).FirstErr())
					p := startSequential(w, emitValue)
					time.Sleep(10 * time.Second)
					require.NoError(t, p.stop(t))
				}

				process("a")
				earlier := fetchCommits(w)
				process("b")
				restoreCommits(w, kadm.Offsets{input: earlier[input]})
				process("c")

				require.Equal(t, []string{"a", "b", "c"}, outputValues(w))
			})
		})
	}
}

func TestATickRunsOnceAfterItsCommitIsLost(t *testing.T) {
	for name, lose := range offsetLosses {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				reports := namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
					m.OnTick(time.Minute, func(tick *kgo.Record) error { return emitValue(m, tick) })
					return func(r *kgo.Record) error { return countRecord(m, r) }
				})
				produceKeys(w, 0, "ann")
				p := reports.start(w)
				time.Sleep(30 * time.Second)
				earlier := fetchCommits(w)
				time.Sleep(40 * time.Second)
				require.NoError(t, p.stop(t))

				lose(w, earlier)
				p = reports.start(w)
				time.Sleep(20 * time.Second)
				require.NoError(t, p.stop(t))

				require.Len(t, outputValues(w), 1)
			})
		})
	}
}

func TestAFlowRepeatsNoOutputWithoutASnapshotAfterItsOffsetIsLost(t *testing.T) {
	for _, name := range []string{"expired", "last commit lost"} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
					if string(r.Key) == "stored" {
						k.State++
						return nil
					}
					k.Unchanged()
					k.Emit(&kgo.Record{Topic: "out", Value: r.Value})
					return nil
				}})
				require.NoError(t, err)
				process := func(keys string) {
					produceKeys(w, 0, keys)
					m := w.Handle(f.Handle, nil)
					w.Eventually("the input is committed", func() bool { return w.Committed(0).Offset == w.End(w.Input, 0) })
					require.NoError(t, m.Stop())
				}

				process("stored")
				earlier := fetchCommits(w)
				process("a")
				offsetLosses[name](w, earlier)
				process("b")

				require.Equal(t, []string{"a", "b"}, outputValues(w))
			})
		})
	}
}

func TestACheckpointRecordIsNeitherAStateNorAnEvent(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		produceKeys(w, 0, "ann")
		startFunc(startSequential).run(t, w, 1, countRecord, storage...)
		produceKeys(w, 0, "ann")
		startFunc(startSequential).run(t, w, 2, emitValue, storage...)
		require.Len(t, w.Read(w.State, 0), 2)

		m := w.Start(false, storage...)
		states, err := kit.RecoverStates(w.Ctx, m.Own().Partition)
		require.NoError(t, err)
		require.Len(t, states, 1)
		require.NoError(t, m.Stop())

		reader := w.Copy()
		reader.Input, reader.Group, reader.Prefix = w.State, "reader", "reader"
		startFunc(startSequential).run(t, reader, w.End(w.State, 0), emitValue, persistence.SnapshotTopic(""), persistence.Stateless())
		require.Equal(t, []string{"ann", "1"}, outputValues(w))
	})
}

func TestDeletedSnapshotsAreAMismatchUntilTheyAreAccepted(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		run := startFunc(startSequential).run
		produceKeys(w, 0, "ann")
		run(t, w, 1, countRecord, storage...)
		afterAnn := w.End(w.State, 0)

		// An owner that outlives the deletion must not hide it.
		produceKeys(w, 0, "bob")
		p := startSequential(w, countRecord, storage...)
		time.Sleep(10 * time.Second)
		w.DeleteRecords(w.State, 0, afterAnn)
		produceKeys(w, 0, "eve")
		time.Sleep(10 * time.Second)
		require.NoError(t, p.stop(t))

		produceKeys(w, 0, "ann")
		err := startSequential(w, countRecord, storage...).result(t)
		require.ErrorIs(t, err, persistence.SnapshotsEmptied)
		require.NotContains(t, err.Error(), "Resume", "it would replay nothing")

		commits := fetchCommits(w)
		rewindWithMetadata(w, nil)
		require.ErrorIs(t, startSequential(w, countRecord, storage...).result(t), persistence.SnapshotsEmptied, "after a rewind")
		restoreCommits(w, commits)

		run(t, w, 4, countRecord, append(storage, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))...)
		produceKeys(w, 0, "ann")
		run(t, w, 5, countRecord, storage...)
		require.Equal(t, map[string]string{"ann": "2", "bob": "1", "eve": "1"}, w.Values(0))
	})
}

func TestTheSnapshotsBeforeARebuildMayBeDeleted(t *testing.T) {
	loopTest(t, func(t *testing.T, w *kit.Env, start startFunc) {
		produceKeys(w, 0, "ann bob")
		start.run(t, w, 2, countRecord)
		obsolete := w.End(w.State, 0)
		w.SetOffset(0, 0)
		start.run(t, w, 2, countRecord, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))
		produceKeys(w, 0, "ann")
		start.run(t, w, 3, countRecord)

		w.DeleteRecords(w.State, 0, obsolete)
		produceKeys(w, 0, "ann")
		start.run(t, w, 4, countRecord)

		require.Equal(t, map[string]string{"ann": "3", "bob": "1"}, w.Values(0))
	})
}
