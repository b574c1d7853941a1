package integration

import (
	"bytes"
	"context"
	"crypto/rand"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestAJobConfiguresAndPurgesItsLinks(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	const events, eventBytes, keptBytes = 1500, 8000, 4 << 20
	out := w.Input + "-out"
	w.CreateTopic(out, 1, nil)
	w.Produce(0, slices.Repeat([]string{strings.Repeat("1", eventBytes)}, events)...)
	start := func(steps ...string) *stream.Member {
		j := stream.NewJob(w.Group, stream.Config{})
		all := stream.By(stream.From(j, w.Input, stream.Source[[]byte]{Codec: flow.Bytes()}), func([]byte) int { return 1 })
		for _, name := range steps {
			stream.Fold(name, all, func(k *stream.Key[int, int, int], _ stream.Event[[]byte]) error {
				if k.State++; k.State == events {
					k.Emit(k.State)
				}
				return nil
			}, nil, stream.AnyOrder()).To(out, nil, nil)
		}
		m, err := j.NewMember(persistence.Kafka(kgo.SeedBrokers(w.Brokers...)), persistence.Logger(slog.New(slog.DiscardHandler)))
		require.NoError(t, err)
		ended := make(chan error, 1)
		go func() { ended <- m.Run(context.Background()) }()
		t.Cleanup(func() {
			require.NoError(t, m.Close())
			require.NoError(t, <-ended)
		})
		return m
	}
	first := start("sum")
	link, admin := sealed.Open(first).Steps()[0].Links[0], kadm.NewClient(w.Admin)
	w.Eventually("the result", func() bool { return first.Health().Err != nil || len(w.Read(out, 0)) == 1 })
	require.NoError(t, first.Health().Err)
	w.Eventually("a purge", func() bool {
		starts, _ := admin.ListStartOffsets(w.Ctx, link)
		return starts[link][0].Offset > 0
	})
	kept := 0
	for _, r := range w.Read(link, 0) {
		kept += len(r.Key) + len(r.Value)
	}
	require.GreaterOrEqual(t, kept, keptBytes)
	configs, err := admin.DescribeTopicConfigs(w.Ctx, link)
	require.NoError(t, err)
	var settings []string
	for _, c := range configs[0].Configs {
		settings = append(settings, c.Key+"="+c.MaybeValue())
	}
	require.Subset(t, settings, []string{"cleanup.policy=delete", "retention.ms=-1", "retention.bytes=-1", "segment.bytes=67108864"})

	second := start("sum", "added")
	w.Eventually("the change waits", func() bool { return strings.Contains(second.Health().Starting, "still has members") })
	require.NoError(t, first.Close())
	w.Eventually("the change is applied", func() bool { return second.Health().Ready() == nil })
	stored, err := definition.Parse(w.Group, w.Read(definition.TopicOf(w.Group), 0))
	require.NoError(t, err)
	require.Equal(t, sealed.Open(second).Description().Topics(), stored.Description.Topics())
}

func TestALargeEventPassesALinkAndWaitsInAStateTopic(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	in, out, large := w.Input+"-large", w.Input+"-out", kgo.ProducerBatchMaxBytes(4_000_000)
	w.CreateTopic(in, 1, map[string]string{"max.message.bytes": "5000000"})
	w.CreateTopic(out, 1, nil)
	document := make([]byte, 2_000_000)
	rand.Read(document) // so that it cannot be compressed
	require.NoError(t, w.Client(large).ProduceSync(w.Ctx, &kgo.Record{Topic: in, Value: document}).FirstErr())

	j := stream.NewJob(w.Group, stream.Config{})
	documents := stream.By(stream.From(j, in, stream.Source[[]byte]{Codec: flow.Bytes(), Grace: time.Millisecond}), func([]byte) int { return 0 })
	stream.Fold("compare", documents, func(k *stream.Key[int, int, int], e stream.Event[[]byte]) error {
		k.Emit(bytes.Compare(document, e.Value))
		return nil
	}, nil).To(out, nil, nil)
	runUntil := func(what string, condition func() bool) {
		m, err := j.NewMember(persistence.Kafka(kgo.SeedBrokers(w.Brokers...), large), persistence.Logger(slog.New(slog.DiscardHandler)))
		require.NoError(t, err)
		ended := make(chan error, 1)
		go func() { ended <- m.Run(w.Ctx) }()
		w.Eventually(what, func() bool { return len(ended) > 0 || m.Health().Ready() == nil && condition() })
		require.NoError(t, m.Close())
		require.NoError(t, <-ended)
	}
	runUntil("the event is stored", func() bool {
		stored := 0
		for _, r := range w.Read(w.Group+".compare.state", 0) {
			stored += len(r.Value)
		}
		return stored >= len(document)
	})
	require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: in, Value: []byte("later")}).FirstErr())
	runUntil("the event is folded", func() bool { return len(w.Read(out, 0)) > 0 })
	require.Equal(t, "0", string(w.Read(out, 0)[0].Value))
}
