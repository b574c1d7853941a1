package consumer

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestThroughputIsTheMeanOfTheLastCompleteSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		throughput := NewThroughput()
		began := time.Now()
		for elapsed := range 30 {
			throughput.Meter(0).Add(time.Now(), 10)
			throughput.Meter(1).Add(time.Now(), 30)
			require.EqualValues(t, 4*min(elapsed, 10), throughput.PerSecond())
			time.Sleep(time.Second)
		}

		throughput.Meter(0).Add(began, 1000)
		require.EqualValues(t, 40, throughput.PerSecond(), "a late count must not replace a newer second")

		for idle := range 30 {
			require.EqualValues(t, 4*max(10-idle, 0), throughput.PerSecond())
			time.Sleep(time.Second)
		}
	})
}
