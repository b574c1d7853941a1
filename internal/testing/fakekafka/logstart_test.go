package fakekafka_test

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestOnlyADeletionRaisesTheStartOfACompactedLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		backend, c := kit.Virtual(t)
		w := kit.NewEnv(t, backend, 1)
		start := func() int64 {
			offset, err := wire.ListOffset(w.Ctx, w.Admin, w.State, 0, wire.LogStart, false)
			require.NoError(t, err)
			return offset
		}
		for _, value := range []string{"1", "2", "3", "4"} {
			w.Put("key", value)
		}

		c.Compact()
		require.Positive(t, c.PartitionInfo(w.State, 0).LogStartOffset, "kfake no longer needs the correction")
		require.Zero(t, start())
		require.Equal(t, map[string]string{"key": "4"}, w.Values(0))

		w.DeleteRecords(w.State, 0, 3)
		require.EqualValues(t, 3, start())
	})
}
