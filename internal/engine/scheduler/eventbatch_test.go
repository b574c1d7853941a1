package scheduler

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
)

// foldInRun does what the event's value says.
func foldInRun(_ context.Context, k *call.Key, e *kgo.Record) error {
	k.Unchanged()
	kind := string(e.Value)
	clear(e.Value) // a replay must still see the original
	records := []*kgo.Record{{Topic: kind, Value: fmt.Append(nil, e.Offset)}}
	switch kind {
	case "fails":
		return errors.New("a bad event")
	case "filtered":
	case "unusual":
		k.Emit(records...)
	default:
		emitted := k.EmitInEventBatch(records)
		if !emitted {
			k.Emit(records...)
		}
	}
	return nil
}

// Event batches end at random events, and commits and rejections happen at random moments, also during a batch.
func TestRandomEventBatchesCommitEachEventOnceAndInOrder(t *testing.T) {
	const events = 40
	kinds := []string{"out", "out", "out", "out", "filtered", "filtered", "unusual", "fails", "rejected"}
	longest := 0
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		spec := call.Spec{
			Fold: foldInRun, Poison: failure.DeadLetters("dead"), Time: timing.Flow(timing.WatermarkClock, false, 0, 0), Workers: 2,
			FoldsInEventBatches: true,
		}
		c := newFixture(t, spec)

		var want, got []string
		all := tasks(slices.Repeat([]string{"k"}, events)...)
		for i := range all {
			kind := kinds[random.IntN(len(kinds))]
			all[i].Event.Value = []byte(kind)
			all[i].Bytes = len(kind)
			switch kind {
			case "fails", "rejected":
				want = append(want, "dead "+kind)
			case "out", "unusual":
				want = append(want, fmt.Sprint(kind, " ", i))
			}
		}
		for poll := range slices.Chunk(all, 1+random.IntN(events)) {
			c.offer(poll, 0, poll[len(poll)-1].Position.Offset)
		}

		var s *ScheduledCall
		var tx *Transaction
		for step := 0; c.offset.committed < events-1; step++ {
			require.Less(t, step, 100_000, "seed %d", seed)
			switch action := random.IntN(10); {
			case action == 0 && tx == nil:
				tx = c.collect()
			case action == 0:
				got = append(got, c.commitUnlessRejected(tx)...)
				tx = nil
			case s == nil:
				s = c.next()
			case action == 1:
				require.False(t, c.Ready(0))
			case action > 2 && s.PrepareNext():
				s.RunNext(context.Background())
				longest = max(longest, s.EventBatch.Joined)
			default:
				c.finish(s)
				s = nil
			}
		}

		require.Equal(t, want, got, "seed %d", seed)
		unfinished, bytes := c.Status().Unfinished()
		require.Equal(t, []int{0, 0, 0}, []int{unfinished, bytes, c.buffer.bufferedBytes}, "seed %d", seed)
	}
	require.Greater(t, longest, 5)
}

// commitUnlessRejected returns the committed outputs of a transaction with one key.
func (c fixture) commitUnlessRejected(tx *Transaction) (committed []string) {
	for i, r := range tx.Batch([]int64{tx.Through.Offset}).Outputs {
		if r.Topic == "rejected" {
			c.reject(tx, invalidOutput(i))
			return nil
		}
		committed = append(committed, r.Topic+" "+string(r.Value))
	}
	c.commit(tx)
	return committed
}
