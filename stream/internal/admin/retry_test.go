package admin

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
)

func TestRetryReportsAMissingLeaderOnlyIfItLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		isReported := func(cause error, lasts time.Duration) (reported bool) {
			began := time.Now()
			require.NoError(t, Retry(t.Context(), func() error {
				if time.Since(began) < lasts {
					return fmt.Errorf("reading topic j.definition: %w", cause)
				}
				return nil
			}, func(string, error) { reported = true }))
			return reported
		}
		require.False(t, isReported(kerr.NotLeaderForPartition, time.Second))
		require.True(t, isReported(kerr.NotLeaderForPartition, time.Minute))
		require.True(t, isReported(kerr.RequestTimedOut, time.Second))
	})
}
