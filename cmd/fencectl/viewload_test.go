package main

import (
	"context"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

func TestAShutdownDuringTheFirstLoadOfAViewCommitsNoResult(t *testing.T) {
	withService(t, nil, func(s *operatedService) {
		s.CreateTopic("tiers", 1, nil)
		s.configure("tiers", "cleanup.policy", "compact")
		s.put("tiers", 0, "a", "gold")
		isSlow := true
		s.run = func(ctx context.Context, m *persistence.Module) error {
			v, err := flow.NewView(flow.ViewConfig[string]{Topic: "tiers", Codec: flow.JSON[string](1)})
			require.NoError(s, err)
			opts := append(slices.Clone(s.dialer), kgo.SeedBrokers(s.Brokers...))
			if isSlow { // stands for a load that takes longer than the process lives; it opens no socket
				opts = append(slices.Clone(opts), kgo.Dialer(func(ctx context.Context, _, _ string) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() }))
			}
			ended := make(chan error, 1)
			go func() { ended <- v.Run(ctx, opts...) }()
			defer func() { <-ended }()
			return flowRunner(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				tier, _ := v.Get("a")
				k.Emit(&kgo.Record{Topic: "out", Value: []byte("tier=" + tier)})
				return nil
			}})(ctx, m)
		}
		s.process(0)
		isSlow = false
		s.serve()
		assert.Equal(s, []string{"tier=gold"}, s.results())
	})
}
