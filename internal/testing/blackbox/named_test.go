package blackbox

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests the values of Module.State, and the deploys that change its declarations. expiry_test.go has the deadlines.

// namedProgram declares its states, and returns the loop's function.
type namedProgram func(m *persistence.Module) func(*kgo.Record) error

type intState = *persistence.State[int]

func (program namedProgram) on(loop processMethod) startFunc {
	method := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
		return loop(m, ctx, program(m))
	}
	return func(w *kit.Env, _ processFunc, opts ...persistence.Option) *processor {
		return startWith(w, method, nil, opts...)
	}
}

func (program namedProgram) start(w *kit.Env, opts ...persistence.Option) *processor {
	return program.on((*persistence.Module).ProcessSequentially)(w, nil, opts...)
}

func (program namedProgram) run(t *testing.T, w *kit.Env, records int64, opts ...persistence.Option) *processor {
	t.Helper()
	return program.on((*persistence.Module).ProcessSequentially).run(t, w, records, nil, opts...)
}

// withState returns a program with the state "s".
func withState(fn func(m *persistence.Module, s intState, r *kgo.Record) error, codec ...persistence.Codec[int]) namedProgram {
	return func(m *persistence.Module) func(*kgo.Record) error {
		s := m.State[int]("s", codec...)
		return func(r *kgo.Record) error { return fn(m, s, r) }
	}
}

func countInState(_ *persistence.Module, s intState, r *kgo.Record) error {
	n, _, err := s.Get(r)
	return errors.Join(err, s.Put(r, n+1))
}

// namedValues returns the committed values of partition 0, under the names of format.NamedKey.
func namedValues(w *kit.Env) map[string]string {
	values := make(map[string]string)
	for key, value := range w.Values(0) {
		if named, ok := format.ParseNamedKey(key); ok {
			key = named.String()
		}
		values[key] = value
	}
	return values
}

func TestANamedStateCountsUnderBothLoopsAndThroughARestart(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		produceKeys(w, 0, "ann a/b ann")
		withState(countInState).run(t, w, 3, storage...)
		produceKeys(w, 0, "ann ann a/b")
		withState(countInState).on((*persistence.Module).ProcessAtomically).run(t, w, 6, nil, storage...)
		require.Equal(t, map[string]string{`s["ann"]`: "4", `s["a/b"]`: "2"}, namedValues(w))

		w.SetOffset(0, 0)
		produceKeys(w, 0, "ann")
		withState(countInState).run(t, w, 7, append(storage, persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept))...)
		require.Equal(t, map[string]string{`s["ann"]`: "5", `s["a/b"]`: "2"}, namedValues(w), "a replay counts nothing twice")
	})
}

func TestAllListsOnlyTheKeysValuesAndScansListNone(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		const afterNamed = "\xff\xff"
		program := namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
			s, other := m.State[int]("s"), m.State[int]("s2")
			return func(r *kgo.Record) error {
				n := int(r.Offset)
				err := errors.Join(s.Sub(strconv.Itoa(n)).Put(r, n), s.Sub("").Put(r, -1), s.Sub("0").Delete(r), other.Put(r, n),
					setText(m, r, "raw", "1"), setText(m, r, afterNamed, "1"))

				var listed []persistence.Entry[int]
				for entry, err := range s.All(r) {
					assert.NoError(t, err)
					listed = append(listed, entry)
				}
				keys, scanErr := scanKeys(m, r, "", nil)
				assert.Equal(t, []string{"raw", afterNamed}, keys)
				return errors.Join(err, scanErr, emitText(m, r, fmt.Sprint(listed)))
			}
		})

		produceKeys(w, 0, "a ab a")
		program.run(t, w, 3, storage...)
		produceKeys(w, 0, "a")
		p := program.start(w, storage...)
		w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 4 })
		require.Equal(t, []string{"[{ -1}]", "[{ -1} {1 1}]", "[{ -1} {2 2}]", "[{ -1} {2 2} {3 3}]"}, outputValues(w))

		partition, err := p.Partition(0)
		require.NoError(t, err)
		page, err := partition.Page(w.Ctx, nil, nil, 10)
		require.NoError(t, err)
		require.Len(t, page, 2)

		recovered := make(map[string]bool)
		_, err = partition.Recover(w.Ctx, func(s persistence.Snapshot) error {
			recovered[string(s.Key)] = true
			return nil
		}, func() {})
		require.NoError(t, err)
		require.Len(t, recovered, 2)
		require.NoError(t, p.stop(t))
	})
}

func TestAnErrorOfANamedStateFailsTheCallEvenIfItIsDropped(t *testing.T) {
	reserved := format.AppendNamedKey(nil, format.StatePrefix("s"), []byte("ann"), "")
	for want, misuse := range map[string]func(m *persistence.Module, s intState, r *kgo.Record) error{
		"needs a call of OnExpiry": func(_ *persistence.Module, s intState, r *kgo.Record) error {
			_ = s.PutUntil(r, 1, time.Now())
			return nil
		},
		"not that of the running call": func(_ *persistence.Module, s intState, r *kgo.Record) error {
			_, _, _ = s.Get(&kgo.Record{Key: []byte("bob"), Context: r.Context})
			return nil
		},
		"reserved for named states": func(m *persistence.Module, _ intState, r *kgo.Record) error {
			_, _, err := m.Recover(r.Context, reserved)
			assert.Error(t, err)
			return m.Write(r.Context, persistence.NewSnapshot(r, reserved, []byte("7")))
		},
		"before ProcessSequentially": func(m *persistence.Module, _ intState, r *kgo.Record) error {
			assert.Error(t, m.State[int]("late").Put(r, 1))
			return nil
		},
	} {
		t.Run(want, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "ann")
				p := withState(func(m *persistence.Module, s intState, r *kgo.Record) error {
					return errors.Join(s.Put(r, 1), misuse(m, s, r), emitText(m, r, "done"))
				}).start(w)
				require.ErrorContains(t, p.result(t), want)
				require.Empty(t, w.Values(0))
				require.Empty(t, outputValues(w))
			})
		})
	}
}

func TestAValueThatCannotBeStoredCanBecomeADeadLetter(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "- \xff ann")
		namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
			s := m.State[string]("s")
			return func(r *kgo.Record) error {
				if err := s.Put(r, string(r.Value)); err != nil {
					return m.DeadLetter(r, "out", err)
				}
				return nil
			}
		}).run(t, w, 3)

		letters := w.Read("out", 0)
		require.Len(t, letters, 2)
		require.Contains(t, string(format.LastHeader(letters[0].Headers, format.ExceptionMessage)), "the record has no key")
		require.Contains(t, string(format.LastHeader(letters[1].Headers, format.ExceptionMessage)), "not valid UTF-8")
		require.Equal(t, map[string]string{`s["ann"]`: `"ann"`}, namedValues(w))
	})
}

func TestInvalidDeclarationsAreRefusedAtTheStart(t *testing.T) {
	for want, declare := range map[string]func(m *persistence.Module){
		"must have 1 to 64":      func(m *persistence.Module) { m.State[int]("a/b") },
		"or DropState before":    func(m *persistence.Module) { m.DropState("s") },
		"only unexported fields": func(m *persistence.Module) { m.State[struct{ n int }]("h") },
		"pass one codec":         func(m *persistence.Module) { m.State[int]("n", nil) },
		"OnExpiry works only":    func(m *persistence.Module) { m.State[int]("e").OnExpiry(nil) },
		"at most 64 states": func(m *persistence.Module) {
			for i := range 64 {
				m.State[int](strconv.Itoa(i))
			}
		},
	} {
		t.Run(want, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				program := namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
					defer declare(m)
					return withState(countInState)(m)
				})
				require.ErrorContains(t, program.on((*persistence.Module).ProcessAtomically)(w, nil).result(t), want)
			})
		})
	}
}

func TestAValueKeepsItsCodecAndVersion(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		second := flow.JSON[int](2, func(data []byte) ([]byte, error) { return append(data, '0'), nil })
		older := flow.WriteOlder(second, func(n int) ([]byte, error) { return fmt.Append(nil, n/10), nil })
		double := func(_ *persistence.Module, s intState, r *kgo.Record) error {
			n, _, err := s.Get(r)
			return errors.Join(err, s.Put(r, 2*n))
		}

		produceKeys(w, 0, "ann bob")
		withState(countInState).run(t, w, 2)
		produceKeys(w, 0, "ann")
		withState(double, second).run(t, w, 3)
		produceKeys(w, 0, "ann bob")
		withState(double, older).run(t, w, 5)
		require.Equal(t, map[string]string{`s["ann"]`: "40", `s["bob"]`: "2"}, namedValues(w))

		produceKeys(w, 0, "bob ann")
		requireRefused(t, w, withState(countInState).start(w), flow.ErrNewerSnapshot.Error())

		empty := flow.NewCodec("empty", 1, func(int) ([]byte, error) { return nil, nil }, func([]byte) (int, error) { return 0, nil })
		require.ErrorIs(t, withState(countInState, empty).start(w).result(t), flow.ErrOtherCodec)

		withState(func(_ *persistence.Module, s intState, r *kgo.Record) error { return s.Put(r, 0) }, empty).run(t, w, 7)
		require.Equal(t, map[string]string{`s["ann"]`: "", `s["bob"]`: ""}, namedValues(w), "an empty encoding deletes nothing")
	})
}

// countIn returns a program that counts in the first of its states. A name that begins with a minus sign is dropped instead.
func countIn(names ...string) namedProgram {
	return func(m *persistence.Module) func(*kgo.Record) error {
		var states []intState
		for _, name := range names {
			if name[0] == '-' {
				m.DropState(name[1:])
			} else {
				states = append(states, m.State[int](name))
			}
		}
		return func(r *kgo.Record) error { return countInState(m, states[0], r) }
	}
}

func requireRefused(t *testing.T, w *kit.Env, p *processor, reason string) {
	t.Helper()
	w.Eventually("the partition is refused", func() bool { return errors.Is(p.Health().Ready(), persistence.ErrSnapshotFormat) })
	require.ErrorContains(t, p.Health().Ready(), reason)
	require.NoError(t, p.stop(t))
}

func TestARollbackKeepsAStateAndARenameIsRefused(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		var records int64
		count := func(names ...string) {
			produceKeys(w, 0, "ann")
			records++
			countIn(names...).run(t, w, records, storage...)
		}

		count("a", "unused")
		count("b", "a", "unused")
		count("a", "unused") // the rollback
		count("b", "a", "unused")
		want := map[string]string{`a["ann"]`: "2", `b["ann"]`: "2"}
		require.Equal(t, want, namedValues(w))

		produceKeys(w, 0, "bob")
		records++
		for range 2 { // a restart changes nothing
			requireRefused(t, w, countIn("c", "a").start(w, storage...), `call DropState("b")`)
		}
		w.SetOffset(0, records-1) // without the metadata
		requireRefused(t, w, countIn("c", "a").start(w, storage...), `call DropState("b")`)
		require.Equal(t, want, namedValues(w))

		count("c", "a", "-b")
		count("b", "a") // another rollback
		count("c", "a", "-b")
		count("d", "a", "c")
		require.Equal(t, map[string]string{`a["ann"]`: "2", `c["ann"]`: "2", `c["bob"]`: "1", `d["ann"]`: "1"}, namedValues(w))
	})
}

func TestAFlowRefusesNamedStatesAndARebuildDeletesThem(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		produceKeys(w, 0, "ann ann")
		countIn("a").run(t, w, 2, storage...)

		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
		require.NoError(t, err)
		runFlow := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
			return f.Run(ctx, m)
		}
		requireRefused(t, w, startWith(w, runFlow, nil, storage...), "only a loop can read")

		w.SetOffset(0, 1)
		countIn("b").run(t, w, 2, append(storage, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild))...)
		require.Equal(t, map[string]string{`b["ann"]`: "2"}, namedValues(w))
		require.NotContains(t, w.Committed(0).Metadata, "snapshot format")
	})
}

func TestQueriesFindNamedValuesAndRefuseToGuessAboutPrefixedKeys(t *testing.T) {
	for name, storage := range recoveryModes() {
		t.Run(name, func(t *testing.T) {
			processTest(t, 2, func(t *testing.T, w *kit.Env) {
				const keys = 20
				for i := range keys {
					key := fmt.Sprint("eu/", i)
					produceKeys(w, int32(persistence.Murmur2([]byte(key), 2)), key)
				}

				for range 2 { // the second member has written nothing
					states := make(chan intState, 1)
					p := namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
						s := m.State[int]("s")
						states <- s
						return func(r *kgo.Record) error {
							return errors.Join(s.Sub("x").Put(r, 7), setText(m, r, string(r.Key), "1"), setText(m, r, "score/"+string(r.Key), "1"))
						}
					}).start(w, storage...)
					s := <-states
					w.Eventually("all records are committed", func() bool {
						return p.Health().Ready() == nil && len(p.Health().Partitions) == 2 && w.Committed(0).Offset+w.Committed(1).Offset == keys
					})

					refused := 0
					for i := range keys {
						n, found, err := s.Sub("x").Query(w.Ctx, fmt.Append(nil, "eu/", i))
						require.Equal(t, []any{7, true, nil}, []any{n, found, err})
						_, found, err = s.Query(w.Ctx, fmt.Append(nil, "eu/", i))
						require.Equal(t, []any{false, nil}, []any{found, err})
						_, found, err = p.Get(w.Ctx, fmt.Append(nil, "eu/", keys+i))
						require.Equal(t, []any{false, nil}, []any{found, err}, "an ordinary miss")

						if _, found, err := p.Get(w.Ctx, fmt.Append(nil, "score/eu/", i)); !found {
							require.ErrorIs(t, err, persistence.ErrPartitioner)
							require.ErrorContains(t, err, "Module.State")
							refused++
						}
					}
					require.Positive(t, refused)
					require.NoError(t, p.stop(t))
				}
			})
		})
	}
}
