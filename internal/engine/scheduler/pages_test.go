package scheduler

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
)

func TestAnAwaitedOffsetPassesARecordOnlyWithItsLastPage(t *testing.T) {
	const pages = 3
	page := func(k *call.Key) error {
		state := k.State.(*counts)
		*state = counts{"pages": (*state)["pages"] + 1}
		k.Emit(&kgo.Record{Topic: "link", Key: k.Key()})
		if (*state)["pages"] < pages {
			k.SetTimer("page", k.Now())
		}
		return nil
	}
	c := newFixture(t, call.Spec{
		Time: timing.Rows(false), Links: []string{"link"},
		UntimedInputs: []string{"in"}, IsAwaited: true,
		Fold:  func(_ context.Context, k *call.Key, _ *kgo.Record) error { return page(k) },
		Timer: func(_ context.Context, k *call.Key, _ string) error { return page(k) },
	})
	rows := tasks("a", "b", "c")
	for i := range rows {
		rows[i].AnyOrder = true
		rows[i].InputTime = call.NoTime
	}
	c.offer(rows, call.NoTime, 2)

	for offset := range int64(len(rows)) {
		for range pages - 1 {
			c.finish(c.begin())
			tx := c.collectDue()
			require.Equal(t, 1, tx.Emitted(), "a page can commit by itself")
			require.Equal(t, offset-1, tx.Through.Offset)
			require.True(t, tx.HoldsOffsets)
			c.commit(tx)
		}

		c.work() // the next row must not begin, or it would hold the offset in turn
		tx := c.collectDue()
		require.Equal(t, offset, tx.Through.Offset)
		require.False(t, tx.HoldsOffsets)
		c.commit(tx)
	}
}
