package watchdog

import (
	"bytes"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestReadinessIsCheckedOnlyUntilItIsReached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		readyAt := time.Now().Add(time.Minute)
		LogWhenReady(t.Context(), slog.New(slog.NewTextHandler(&log, nil)), func() error {
			require.Empty(t, log.String())
			if time.Now().Before(readyAt) {
				return errors.New("recovering")
			}
			return nil
		})

		require.Contains(t, log.String(), `level=INFO msg="the member is ready"`)
		require.Less(t, time.Since(readyAt), time.Second)
	})
}
