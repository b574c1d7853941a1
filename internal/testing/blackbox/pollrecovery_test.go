package blackbox

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// countRecoveries returns an option that counts the recoveries that have started.
func countRecoveries() (*atomic.Int32, persistence.Option) {
	started := new(atomic.Int32)
	return started, persistence.WithTrace(persistence.Trace{RecoveryStarted: func(persistence.RecoveryInfo) { started.Add(1) }})
}

// idle polls for a while, and expects no records.
func (p poller) idle(d time.Duration) {
	p.w.Helper()
	ctx, cancel := context.WithTimeout(p.w.Ctx, d)
	defer cancel()
	_, err := p.owner().Poll(ctx)
	require.ErrorIs(p.w, err, context.DeadlineExceeded)
}

func TestAHandlerThatWaitsForItsRecoveryIsNotStuck(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.Seed()
		p := newPoller(w, quietOptions(false), persistence.CommitInterval(time.Second),
			persistence.HandlerTimeout(10*time.Second, persistence.Report), persistence.ProgressTimeout(5*time.Second))
		p.beginTracking()
		w.Produce(0, "a")
		r, foreign := p.take(1)[0], w.Foreign("slow")
		foreign.BeginOn(0)
		recovered := make(chan error)
		go func() {
			_, _, err := p.Recover(r.Context, r.Key)
			recovered <- err
		}()
		time.Sleep(time.Minute)
		h := p.Health()
		require.NoError(t, h.Alive())
		require.Equal(t, persistence.StageRecovery, h.Partitions[0].Stage)

		foreign.End(kgo.TryAbort)
		require.NoError(t, kit.Await(t, recovered))
		time.Sleep(5 * time.Second)
		require.NoError(t, p.Health().Alive(), "the timeout starts when the wait ends")
		time.Sleep(10 * time.Second)
		require.ErrorContains(t, p.Health().Alive(), "is stuck")
	})
}

func TestALoopsFirstRecoverStartsTheRecoveriesOfAllPartitions(t *testing.T) {
	processTest(t, 2, func(t *testing.T, w *kit.Env) {
		w.Seed()
		started, trace := countRecoveries()
		p := startSequential(w, countRecord, trace)
		awaitReady(w, p.Module)
		require.Zero(t, started.Load())

		foreign := w.Foreign("slow")
		foreign.BeginOn(0)
		w.Produce(0, "a")
		time.Sleep(time.Minute)
		require.EqualValues(t, 2, started.Load())
		h := p.Health()
		require.Equal(t, persistence.StageRecovery, h.Partitions[0].Stage)
		require.Equal(t, persistence.StageServing, h.Partitions[1].Stage)

		foreign.End(kgo.TryAbort)
		require.NoError(t, p.stop(t))
	})
}

func TestAMemberIsNotReadyBeforeItHasRecovered(t *testing.T) {
	for name, c := range map[string]struct {
		start    startFunc
		byOption bool
	}{
		"RecoverAtTakeover":               {startHandlers, true},
		"the previous owner used Recover": {startSequential, false},
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Seed()
				var opts []persistence.Option
				if c.byOption {
					opts = append(opts, persistence.RecoverAtTakeover())
				} else {
					w.Produce(0, "k")
					c.start.run(t, w, 1, countRecord)
				}

				foreign := w.Foreign("slow")
				for range 2 { // an owner without records passes the hint on
					foreign.BeginOn(0)
					p := c.start(w, countRecord, opts...)
					time.Sleep(3 * time.Second)
					require.ErrorContains(t, p.Health().Ready(), "partition 0: recovery")
					foreign.End(kgo.TryAbort)
					time.Sleep(3 * time.Second)
					require.NoError(t, p.Health().Ready())
					require.NoError(t, p.stop(t))
				}
			})
		})
	}
}

func TestAHandlerThatDoesNotCallRecoverReadsNoSnapshots(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		for deploy, want := range []int32{0, 1, 0} { // only the second calls Recover
			started, trace := countRecoveries()
			w.Produce(0, "k")
			p := newPoller(w, nil, trace)
			r := p.take(1)[0]
			if deploy == 1 {
				p.stateBefore(r)
			}
			require.NoError(t, p.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value)))
			require.NoError(t, p.done(r))
			p.idle(time.Second)
			require.NoError(t, p.Close(w.Ctx))
			require.Equal(t, want, started.Load(), "deploy %d", deploy)
		}
	})
}

func TestAFailedRecoveryIsRepeated(t *testing.T) {
	for name, local := range map[string]bool{"in memory": false, "local store": true} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Seed()
				opts := []persistence.Option{persistence.RecoveryStallTimeout(10 * time.Second), persistence.CommitInterval(time.Second)}
				if local {
					opts = withStore(newFaultyStore(), opts...)
				}
				w.Produce(0, "k")
				p := newPoller(w, quietOptions(false), opts...)
				r, foreign := p.take(1)[0], w.Foreign("slow")
				foreign.BeginOn(0)
				require.ErrorAs(t, p.count(r, "k"), new(*persistence.RecoveryStalledError))
				for range 15 {
					require.Error(t, p.Health().Ready())
					require.Error(t, p.Health().Alive())
					time.Sleep(time.Second)
				}
				foreign.End(kgo.TryAbort)
				time.Sleep(30 * time.Second)
				require.NoError(t, p.Health().Ready(), "the recovery is repeated without a caller")
				require.NoError(t, p.Health().Alive())
				require.NoError(t, p.count(r, "k"))
			})
		})
	}
}
