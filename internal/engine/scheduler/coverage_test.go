package scheduler

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
)

func TestSkippedEventsAreSettledBesideAStuckKey(t *testing.T) {
	c := folding(t, func(k *call.Key, _ *kgo.Record) error {
		k.Skip()
		return nil
	})
	c.spec.HasLedger = true
	c.offer(tasks("a", "stuck", "b", "stuck", "c"), 0, 4)

	c.finish(c.begin())
	c.GiveUpOn(c.begin())
	c.work()

	require.Equal(t, ledger.Coverage{End: 5, UnsettledFrom: map[string]int64{"stuck": 1}}, c.collectDue().Covered)
}

func TestWithALedgerARejectedTimerFailsAlthoughEachReplayMovesIt(t *testing.T) {
	due := int64(100)
	c := newFixture(t, call.Spec{
		Time: timing.Flow(timing.WatermarkClock, false, 0, 0), TimerPoison: failure.DeadLetters("dead"), Poison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
			due++
			k.SetTimer("jittered", time.UnixMilli(due))
			k.Emit(&kgo.Record{Topic: "out"})
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			k.Emit(&kgo.Record{Topic: "bad"})
			return nil
		},
	})
	c.spec.HasLedger = true
	c.offer(tasks("a", "a", "a"), 1000, 2)

	var topics []string
	for range 20 {
		c.work()
		tx := c.collect()
		outputs := tx.Batch([]int64{tx.Through.Offset}).Outputs
		if last := len(outputs) - 1; last >= 0 && outputs[last].Topic == "bad" {
			c.reject(tx, invalidOutput(last))
			continue
		}

		c.commit(tx)
		for _, r := range outputs {
			topics = append(topics, r.Topic)
		}
	}
	require.Equal(t, []string{"out", "out", "out", "dead"}, topics)
}
