package commit

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// sized returns a write with the given number of records and bytes.
func sized(records, bytes int) *Write {
	return &Write{Snapshots: make(snapshotSlice, records), Bytes: bytes, done: make(chan struct{})}
}

func TestBatchSize(t *testing.T) {
	for _, c := range []struct {
		name    string
		pending []*Write
		want    int
	}{
		{"empty queue", nil, 0},
		{"one", []*Write{sized(1, 10)}, 1},
		{"all that fits", []*Write{sized(1, 10), sized(1, 10), sized(2, 10)}, 3},
		{"exactly the limits", []*Write{sized(2, 50), sized(2, 50)}, 2},
		{"one record too many", []*Write{sized(2, 1), sized(3, 1)}, 1},
		{"one byte too many", []*Write{sized(1, 50), sized(1, 51)}, 1},
		{"the first has too many records", []*Write{sized(9, 1), sized(1, 1)}, 1},
		{"the first has too many bytes", []*Write{sized(1, 101), sized(1, 1)}, 1},
		{"a later one has too many records", []*Write{sized(1, 1), sized(9, 1), sized(1, 1)}, 1},
		{"outputs count like snapshots", []*Write{{Snapshots: snapshotSlice{}, Outputs: make([]*kgo.Record, 3)}, {Snapshots: snapshotSlice{}, Outputs: make([]*kgo.Record, 1)}, sized(1, 0)}, 2},
		{"one without records", []*Write{sized(4, 1), sized(0, 0), sized(1, 1)}, 2},
	} {
		t.Run(c.name, func(t *testing.T) { require.Equal(t, c.want, batchSize(c.pending, 4, 100)) })
	}
}

func TestBatchSizeOfAnyQueueIsTheLongestThatFits(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 5000 {
		var pending []*Write
		for range rng.IntN(8) {
			pending = append(pending, sized(rng.IntN(6), rng.IntN(60)))
		}
		fits := func(n int) bool {
			records, bytes := 0, 0
			for _, w := range pending[:n] {
				records += w.Records()
				bytes += w.Bytes
			}
			return n <= 1 || records <= 8 && bytes <= 100
		}
		n := batchSize(pending, 8, 100)
		require.True(t, fits(n))
		require.True(t, n == len(pending) || !fits(n+1), "another one would have fitted")
		require.True(t, n > 0 || len(pending) == 0)
	}
}

func TestAQueueIsTakenInOrder(t *testing.T) {
	q := NewQueue()
	var all []*Write
	for range 5 {
		w := sized(1, 1)
		all = append(all, w)
		require.NoError(t, q.push(w))
	}
	require.Equal(t, 5, q.Len())
	first, done := q.take(3, 100)
	require.False(t, done)
	require.Equal(t, all[:3], first)
	late := sized(1, 1)
	require.NoError(t, q.push(late))
	rest, done := q.take(100, 100)
	require.False(t, done)
	require.Equal(t, []*Write{all[3], all[4], late}, rest)
	require.Equal(t, all[:3], first, "an earlier batch is not modified")
	none, done := q.take(100, 100)
	require.Empty(t, none)
	require.False(t, done, "an empty queue is not done")
}

func TestAQueueWakesItsOwner(t *testing.T) {
	for name, act := range map[string]func(*Queue){
		"push":  func(q *Queue) { _ = q.push(sized(1, 1)) },
		"drain": func(q *Queue) { q.Drain(errdefs.ErrRevoked) },
		"clear": func(q *Queue) { q.closeAndTakeAll(errdefs.ErrLost) },
	} {
		q := NewQueue()
		require.Empty(t, q.wake)
		act(q)
		act(q) // never blocks, although nothing receives from wake
		require.Len(t, q.wake, 1, name)
	}
}

func TestWithdrawRemovesOnlyQueuedWrites(t *testing.T) {
	q := NewQueue()
	var ws []*Write
	for range 4 {
		w := sized(1, 1)
		ws = append(ws, w)
		require.NoError(t, q.push(w))
	}
	batch, _ := q.take(1, 100)
	require.Equal(t, ws[:1], batch)
	require.False(t, q.withdraw(ws[0]), "a transaction has it")
	require.True(t, q.withdraw(ws[2]))
	require.False(t, q.withdraw(ws[2]), "once")
	require.False(t, q.withdraw(sized(1, 1)), "it was never queued")
	rest, _ := q.take(100, 100)
	require.Equal(t, []*Write{ws[1], ws[3]}, rest)
	require.Equal(t, ws[:1], batch, "an earlier batch is not modified")
}

// While a broker is stalled, many queued writes may share a context and be canceled at once.
func TestWithdrawCostDoesNotGrowWithTheQueue(t *testing.T) {
	q := NewQueue()
	all := make([]*Write, 200_000)
	for i := range all {
		all[i] = new(Write)
		_ = q.push(all[i])
	}
	for _, w := range all { // quadratic cost would exceed the test timeout
		require.True(t, q.withdraw(w))
	}
	require.Zero(t, q.Len())
	require.Empty(t, q.mu.pending, "nothing is left in memory")
}

func TestADrainedQueueEndsWhenItIsEmpty(t *testing.T) {
	q := NewQueue()
	w := sized(1, 1)
	require.NoError(t, q.push(w))
	q.Drain(errdefs.ErrRevoked)
	q.Drain(errdefs.ErrLost)
	require.ErrorIs(t, q.push(sized(1, 1)), errdefs.ErrRevoked, "the first reason stays")
	batch, done := q.take(100, 100)
	require.Equal(t, []*Write{w}, batch)
	require.False(t, done, "queued writes are still taken")
	batch, done = q.take(100, 100)
	require.Empty(t, batch)
	require.True(t, done)
}

func TestCloseAndTakeAllReturnsTheQueuedWrites(t *testing.T) {
	q := NewQueue()
	a, b := sized(1, 1), sized(1, 1)
	require.NoError(t, q.push(a))
	require.NoError(t, q.push(b))
	require.Equal(t, []*Write{a, b}, q.closeAndTakeAll(errdefs.ErrLost))
	require.Empty(t, q.closeAndTakeAll(errdefs.ErrClosed), "once")
	require.ErrorIs(t, q.push(sized(1, 1)), errdefs.ErrLost)
	require.False(t, q.withdraw(a), "the caller of closeAndTakeAll completes the write")
	_, done := q.take(100, 100)
	require.True(t, done)

	drained := NewQueue()
	require.NoError(t, drained.push(a))
	drained.Drain(errdefs.ErrRevoked)
	require.Equal(t, []*Write{a}, drained.closeAndTakeAll(errdefs.ErrLost))
	require.ErrorIs(t, drained.push(b), errdefs.ErrRevoked)
}

// Each write leaves the queue through exactly one of take, withdraw and closeAndTakeAll.
func TestEachWriteLeavesTheQueueOnce(t *testing.T) {
	for seed := range uint64(20) {
		rng := rand.New(rand.NewPCG(seed, 3))
		q := NewQueue()
		left := make(map[*Write]string)
		leave := func(method string, ws ...*Write) {
			for _, w := range ws {
				require.Empty(t, left[w], "left by %s before", left[w])
				left[w] = method
			}
		}
		var pushed []*Write
		for step := range 300 {
			switch n := rng.IntN(20); {
			case n < 12:
				w := sized(1+rng.IntN(3), rng.IntN(10))
				if q.push(w) == nil {
					pushed = append(pushed, w)
				}
			case n < 15:
				batch, _ := q.take(4, 20)
				leave("take", batch...)
			case n < 19:
				if len(pushed) > 0 {
					if w := pushed[rng.IntN(len(pushed))]; q.withdraw(w) {
						leave("withdraw", w)
					}
				}
			case step > 250:
				leave("clear", q.closeAndTakeAll(errors.New("over"))...)
			}
			waiting := slices.DeleteFunc(slices.Clone(pushed), func(w *Write) bool { return left[w] != "" })
			require.Equal(t, len(waiting), q.Len(), fmt.Sprintf("seed %d, step %d", seed, step))
		}
	}
}
