package contest

import (
	"context"
	"errors"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestInterleavedRunsShareASlowdownAndOutlastAFailedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var runs [2]atomic.Bool
		signal := func(pid int, sig syscall.Signal) error {
			runs[pid].Store(sig == syscall.SIGCONT)
			return nil
		}
		began := time.Now()
		err := interleave(t.Context(), 3, signal, func(ctx context.Context, pid int) error {
			if pid == 2 {
				return errors.New("no start")
			}
			took, err := clock(ctx, pid, func() error {
				for work := 2000; work > 0; time.Sleep(10 * time.Millisecond) {
					switch {
					case !runs[pid].Load():
					case time.Since(began) < 10*time.Second:
						work -= 2
					default:
						work--
					}
				}
				return nil
			})
			awaitOthers(ctx)
			assert.InDelta(t, 15, took.Seconds(), 0.5, "one after the other, they would take 10 and 20 s")
			assert.InDelta(t, 30, time.Since(began).Seconds(), 1)
			assert.True(t, runs[pid].Load())
			return err
		})
		require.EqualError(t, err, "no start")
	})
}
