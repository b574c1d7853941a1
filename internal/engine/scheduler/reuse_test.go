package scheduler

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

type sendFunc func(k *call.Key, topic, key string, value []byte)

// sending returns a step with two links, whose fold sends a random number of events of random sizes.
func sending(t *testing.T, seed uint64, send sendFunc) fixture {
	random := rand.New(rand.NewPCG(seed, 0))
	sizes := []int{0, 10, 10, 200, 600, pack.MaxEventBytes}

	spec := call.Spec{Time: timing.Rows(true)}
	spec.Links = []string{"a", "b"}
	spec.Fold = func(_ context.Context, k *call.Key, e *kgo.Record) error {
		for i := range random.IntN(6) {
			padding := make([]byte, sizes[random.IntN(len(sizes))])
			send(k, spec.Links[random.IntN(2)], fmt.Sprint(i), fmt.Append(padding, e.Offset))
		}
		return nil
	}
	return newFixture(t, spec)
}

// commitInTens folds events with recurring keys, and commits after every tenth. It passes each transaction to use, and then releases it.
func (c fixture) commitInTens(use func(*Transaction)) {
	var keys []string
	for i := range 200 {
		keys = append(keys, fmt.Sprint(i*i%7))
	}
	c.offer(tasks(keys...), 0, int64(len(keys)-1))

	for range len(keys) / 10 {
		for range 10 {
			c.finish(c.begin())
		}
		tx := c.collect()
		use(tx)
		c.commit(tx)
		tx.Release()
	}
}

// The records are compared at the end, when later transactions have reused the memory of earlier ones.
func TestSendWritesTheSameRecordsAsEmit(t *testing.T) {
	emit := func(k *call.Key, topic, key string, value []byte) {
		k.Emit(&kgo.Record{Topic: topic, Key: []byte(key), Value: value})
	}
	written := func(seed uint64, send sendFunc) (all []*kgo.Record) {
		sending(t, seed, send).commitInTens(func(tx *Transaction) {
			records, _ := pack.ExpandUnrouted(tx.Batch([]int64{tx.Through.Offset}).Outputs)
			all = append(all, records...)
		})
		return all
	}

	for seed := range uint64(3) {
		want, got := written(seed, emit), written(seed, (*call.Key).Send)
		require.Len(t, got, len(want))
		for i := range want {
			require.Equal(t, want[i], got[i], "seed %d, record %d", seed, i)
		}
	}
}

func TestReleaseOverwritesWhatALateReaderWouldUse(t *testing.T) {
	spec := call.Spec{Time: timing.Rows(true)}
	spec.Links = []string{"a"}
	spec.Fold = func(_ context.Context, k *call.Key, _ *kgo.Record) error {
		k.Send("a", "key", []byte("value"))
		return nil
	}
	c := newFixture(t, spec)
	c.offer(tasks("x"), 0, 0)
	c.work()

	tx := c.collect()
	batch := tx.Batch([]int64{0})
	ch := tx.writes[0].change
	require.True(t, pack.IsUnrouted(batch.Outputs[0]))

	c.commit(tx)
	require.Empty(t, c.buffer.due)
	require.Empty(t, c.order.changes)

	tx.Release()
	require.Zero(t, batch.Snapshots[0])
	require.Panics(t, func() { c.takeWrite(ch) })
	require.Panics(t, func() { pack.ExpandUnrouted(batch.Outputs) })
}

func TestAProducedSnapshotSharesNoBytesWithAnEncodedState(t *testing.T) {
	spec := call.Spec{
		Fold:         func(context.Context, *call.Key, *kgo.Record) error { return nil },
		StaysEncoded: true,
	}
	c := newFixture(t, spec)
	c.offer(tasks("x"), 0, 0)
	c.work()
	state := c.Store.Get("x").Encoded
	want := string(state.Data)
	require.NotEmpty(t, want)

	clear(c.collect().Batch([]int64{0}).Snapshots[0].Value) // as a produce hook may
	require.Equal(t, want, string(state.Data))
}
