package persistence

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// These tests run in real time, because virtual time stops while a goroutine waits for a mutex.

// runWatched runs a module with a short ProgressTimeout until the test ends, and returns once it is ready.
func runWatched(t *testing.T, prepare func(*Partition), opts ...Option) (*Module, *faketest.Log) {
	cluster := faketest.New(t, kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	log := new(faketest.Log)
	m, err := New(append(opts, Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumerGroup("counter"), kgo.ConsumeTopics("orders")),
		Stateless(), TransactionalIDPrefix("counter"), ProgressTimeout(time.Second), Logger(log.Logger()))...)
	require.NoError(t, err)

	ended := make(chan error)
	go func() {
		ended <- m.Run(t.Context(), func(ctx context.Context, p *Partition) error {
			prepare(p)
			_, err := p.Poll(ctx)
			return err
		})
	}()
	t.Cleanup(func() {
		require.NoError(t, <-ended)
		require.NoError(t, m.Close(context.Background()))
	})

	awaitReady(t, m)
	return m, log
}

func awaitReady(t *testing.T, m *Module) {
	require.Eventually(t, func() bool { return m.Health().Ready() == nil }, time.Minute, 10*time.Millisecond)
}

// requireDeadlockWhileHeld holds a lock until the member has reported it.
func requireDeadlockWhileHeld(t *testing.T, lock sync.Locker, m *Module, log *faketest.Log) {
	lock.Lock()
	defer lock.Unlock()

	require.Eventually(t, func() bool { return log.Has("level=ERROR", "the member is deadlocked") }, 30*time.Second, 10*time.Millisecond)
	health := m.Health()
	require.ErrorContains(t, health.Ready(), "one of its locks has not been released")
	require.ErrorContains(t, health.Alive(), "one of its locks has not been released")
}

func TestALockThatIsNeverReleasedIsReported(t *testing.T) {
	t.Parallel()
	m, log := runWatched(t, func(*Partition) {})

	requireDeadlockWhileHeld(t, &m.mu, m, log)
	awaitReady(t, m)
}

// A flow takes its runner's lock to give up on a stuck call.
func TestALockThatBlocksGivingUpOnACallIsReported(t *testing.T) {
	t.Parallel()
	var runner sync.Mutex
	longAgo := time.Now().Add(-time.Hour)
	oldest := func() (time.Time, string) {
		if !runner.TryLock() {
			return longAgo, "folding event 12"
		}
		runner.Unlock()
		return time.Time{}, ""
	}
	giveUp := func(time.Time) {
		runner.Lock()
		defer runner.Unlock()
	}
	m, log := runWatched(t, func(p *Partition) { p.watchdog.Watch(oldest, giveUp) }, HandlerTimeout(time.Second, Report))

	requireDeadlockWhileHeld(t, &runner, m, log)
}
