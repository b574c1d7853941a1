package main

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
)

// sumSizes runs a service until it has no lag. The service adds up the sizes of each key's orders, and then turns an order of
// more than maxSize bytes into a dead letter. After an offset reset, it reads the orders again.
func (b *fixture) sumSizes(maxSize int) {
	b.Helper()
	m, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(b.cluster.ListenAddrs()...), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("orders"), kgo.FetchMaxWait(50*time.Millisecond)),
		persistence.SnapshotTopic("state"), persistence.TransactionalIDPrefix("p"), persistence.Logger(slog.New(slog.DiscardHandler)),
		persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept))
	require.NoError(b, err)
	defer m.Close(context.Background())

	add := func(order *kgo.Record) error {
		state, _, err := m.Recover(order.Context, order.Key)
		if err != nil {
			return err
		}
		sum, _ := strconv.Atoi(string(state.Value))
		if err := m.Write(order.Context, state.Update(order, []byte(strconv.Itoa(sum+len(order.Value))))); err != nil {
			return err
		}

		if len(order.Value) > maxSize {
			return m.DeadLetter(order, "orders-dead", errors.New("the order is too long"))
		}
		return nil
	}

	ctx, stop := context.WithCancel(b.ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- m.ProcessAtomically(ctx, add) }()

	require.Eventually(b, func() bool { return len(ended) > 0 || b.lag("g", "orders") == 0 }, 30*time.Second, 10*time.Millisecond)
	stop()
	require.NoError(b, <-ended)
}

func TestRedriveReplaysTheDeadLettersOfProcessAtomically(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	require.NoError(t, b.cluster.CreateTopic("orders-dead", 1, map[string]string{"max.message.bytes": "2000"}))
	b.cl = b.client()

	requireSums := func(want map[string]string) {
		t.Helper()
		for key, sum := range want {
			text, _ := b.call(exitOK, "get", key, "--snapshots", "state")
			require.Equal(t, sum, text, key)
		}
	}

	oversized := make([]byte, 10_000)
	_, _ = rand.NewChaCha8([32]byte{}).Read(oversized) // so that compression cannot make it fit
	b.produceOrders("a0=1", "a0=too long", "a0=22", "b1=333")
	require.NoError(t, b.cl.ProduceSync(b.ctx, &kgo.Record{Topic: "orders", Partition: 1, Key: []byte("b1"), Value: oversized}).FirstErr())

	b.sumSizes(3)
	requireSums(map[string]string{"a0": "3", "b1": "3"}) // the dead letters have replaced their calls' writes

	omitted := make(map[string]string)
	for _, letter := range b.read("orders-dead", 0) {
		omitted[string(letter.Key)] = string(format.LastHeader(letter.Headers, format.DeadLetterOmitted))
	}
	require.Equal(t, map[string]string{"a0": "", "b1": "headers,value"}, omitted)

	text, _ := b.call(exitOK, "redrive", "--topic", "orders-dead")
	require.Contains(t, text, "2 replayed, 0 skipped, 0 malformed")
	require.Equal(t, []string{"1", "too long", "22", "too long"}, b.values("orders", 0))
	require.Equal(t, []string{"333", string(oversized), string(oversized)}, b.values("orders", 1))

	b.sumSizes(len(oversized)) // the service is fixed
	requireSums(map[string]string{"a0": "11", "b1": "10003"})
	require.Len(t, b.read("orders-dead", 0), 2)
}
