package ownership

import (
	"io"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
)

const outageTimeout = time.Minute

// takeoverAfterOutage returns an ownership that has inherited a suspended outage of ten seconds.
func takeoverAfterOutage() *Ownership {
	o := new(Ownership)
	o.Log = slog.New(slog.DiscardHandler)
	o.Outage = new(outage.Tracker)
	o.mu.state = TakingOver

	o.Outage.Fail("write", time.Now().Add(-10*time.Second), io.EOF)
	o.Outage.Succeed("an earlier step")
	return o
}

func TestASlowStepOfATakeoverDoesNotUseUpOutageTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := takeoverAfterOutage()
		require.NoError(t, o.Retry(t.Context(), "read", func() error {
			time.Sleep(time.Hour)
			report, isReported := o.Outage.Current()
			require.True(t, isReported, "the step could still fail")
			require.NoError(t, report.Check(outageTimeout))
			return nil
		}))

		o.Outage.Fail("write", time.Now(), io.EOF)
		report, _ := o.Outage.Current()
		require.Equal(t, 10*time.Second, report.Lasted)
	})
}

func TestAFailedStepOfATakeoverUsesUpOutageTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := takeoverAfterOutage()
		hasFailed := false
		require.NoError(t, o.Retry(t.Context(), "read", func() error {
			if !hasFailed {
				hasFailed = true
				time.Sleep(outageTimeout)
				return io.EOF
			}

			report, _ := o.Outage.Current()
			require.ErrorContains(t, report.Check(outageTimeout), "OutageTimeout")
			return nil
		}))
	})
}

func TestAFencedTakeoverSuspendsItsOutage(t *testing.T) {
	o := takeoverAfterOutage()
	err := o.Retry(t.Context(), "commit", func() error { return errdefs.ErrFenced })
	require.ErrorIs(t, err, errdefs.ErrFenced)

	_, isReported := o.Outage.Current()
	require.False(t, isReported)
}
