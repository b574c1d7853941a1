package blackbox

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/state/clientset"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// The broker does not answer a request of one step, on a connection that another step has used before.
// Closing the first step closes that connection.
func TestAStepOutlivesAnotherThatClosesDuringARequest(t *testing.T) {
	tier.Long(t)
	for _, version := range []int{1, 2} {
		for _, key := range []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn} {
			t.Run(fmt.Sprintf("version %d/%s", version, key.Name()), func(t *testing.T) {
				faketest.Bubble(t, func(t *testing.T) { closeStepDuring(newWideCluster(t, 1, version, 1), key) })
			})
		}
	}
}

func closeStepDuring(w wideCluster, key kmsg.Key) {
	var shared clientset.Shared
	closing, surviving := startCountingStep(w, "closing", &shared), startCountingStep(w, "surviving", &shared)
	defer shared.Close()
	defer func() { require.NoError(w, surviving.Close(w.Ctx)) }()
	producer := w.Client()
	send := func(step string) {
		require.NoError(w, producer.ProduceSync(w.Ctx, &kgo.Record{Topic: step, Key: []byte("k")}).FirstErr())
	}
	expect := func(step string, n int) {
		w.Eventually("the outputs have committed", func() bool {
			time.Sleep(time.Second)
			return len(w.Read(step+"-out", 0)) >= n
		})
		outputs := w.Read(step+"-out", 0)
		require.Len(w, outputs, n)
		for i, r := range outputs {
			require.Equal(w, fmt.Sprint(i+1), string(r.Value))
		}
	}
	for _, step := range []string{"closing", "surviving"} {
		send(step)
		expect(step, 1)
	}

	send("closing")
	unanswered := make(chan struct{})
	w.cluster.ControlKey(int16(key), func(kmsg.Request) (kmsg.Response, error, bool) {
		close(unanswered)
		return nil, nil, true
	})
	<-unanswered
	send("surviving")
	time.Sleep(time.Second)
	require.Len(w, w.Read("surviving-out", 0), 2, "the other step takes another connection")
	ended, cancel := context.WithCancel(w.Ctx)
	cancel()
	_ = closing.Close(ended) // it cannot flush
	expect("surviving", 2)

	old, err := surviving.Partition(0)
	require.NoError(w, err)
	sealed.Open(surviving).Client().ForceRebalance() // a takeover needs the shared readers
	<-old.Revoked()
	send("surviving")
	expect("surviving", 3)
}

// startCountingStep runs a flow that numbers the events in the topic of its name.
func startCountingStep(w wideCluster, name string, shared *clientset.Shared) *persistence.Module {
	w.CreateTopic(name, 1, nil)
	w.CreateTopic(name+"-out", 1, nil)
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
		k.State++
		k.Emit(&kgo.Record{Topic: name + "-out", Value: fmt.Append(nil, k.State)})
		return nil
	}})
	require.NoError(w, err)
	step := extension.Settings{Clients: shared, Positions: new(reconcile.PositionRules)}
	m, err := persistence.New(partitionapi.Option(step), persistence.SnapshotTopic(name+"-state"), persistence.CreateSnapshotTopic(1, nil),
		persistence.TransactionalIDPrefix(name), persistence.Logger(slog.New(slog.DiscardHandler)),
		persistence.Kafka(kgo.SeedBrokers(w.Brokers...), w.distant(), kgo.ConsumerGroup(name), kgo.ConsumeTopics(name), kgo.Balancers(kgo.RangeBalancer())))
	require.NoError(w, err)
	go func() { _ = f.Run(w.Ctx, m) }()
	return m
}
