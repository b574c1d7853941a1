package persistence

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This test runs in real time, because virtual time stops while a goroutine waits for a mutex.
func TestALockThatIsNeverReleasedIsReported(t *testing.T) {
	t.Parallel()
	cluster := faketest.New(t, kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	var log faketest.Log
	m, err := New(Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumerGroup("counter"), kgo.ConsumeTopics("orders")),
		Stateless(), TransactionalIDPrefix("counter"), ProgressTimeout(time.Second), Logger(log.Logger()))
	require.NoError(t, err)

	ended := make(chan error)
	go func() { ended <- m.ProcessSequentially(cluster.Ctx, func(*kgo.Record) error { return nil }) }()
	defer func() {
		require.NoError(t, m.Close(context.Background()))
		require.NoError(t, <-ended)
	}()
	isReady := func() bool { return m.Health().Ready() == nil }
	require.Eventually(t, isReady, time.Minute, 10*time.Millisecond)

	func() {
		m.mu.Lock()
		defer m.mu.Unlock()

		require.Eventually(t, func() bool { return log.Has("level=ERROR", "the member is deadlocked") }, time.Minute, 10*time.Millisecond)
		health := m.Health()
		require.ErrorContains(t, health.Ready(), "one of its locks has not been released")
		require.ErrorContains(t, health.Alive(), "one of its locks has not been released")
	}()

	require.Eventually(t, isReady, time.Minute, 10*time.Millisecond)
}
