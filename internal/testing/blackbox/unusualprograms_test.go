package blackbox

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file has unusual programs that give right results, and that no check may stop.

func TestInputsWithoutSharedKeysMayHaveDifferentPartitioners(t *testing.T) {
	withQueryService(t, 4, func(s *queryService) {
		s.CreateTopic("second", 4, nil)
		s.Secondary = []string{"second"}
		s.restart(1)
		s.send(s.Input, persistence.FNV1a, queryKeys("customer", 100)...)
		s.send("second", persistence.Murmur2, queryKeys("device", 100)...)
		h := s.members[0].Module.Health()
		require.NoError(s, h.Ready())
		require.ErrorContains(s, h.Partitioner, "if they share keys")
		s.log.Await("WARN", "if they share keys")

		// The samples are full by now.
		s.send("second", persistence.Murmur2, queryKeys("customer", 100)...)
		require.ErrorContains(s, s.members[0].Module.Health().Ready(), "not co-partitioned")
	})
}

func TestStatelessInputsMayHaveDifferentPartitioners(t *testing.T) {
	withQueryService(t, 4, func(s *queryService) {
		s.CreateTopic("second", 4, nil)
		s.Secondary = []string{"second"}
		for topic, place := range map[string]kgo.PartitionerHasher{s.Input: persistence.FNV1a, "second": persistence.Murmur2} {
			for _, key := range queryKeys("k", 40) {
				r := &kgo.Record{Topic: topic, Key: []byte(key), Partition: int32(place([]byte(key), 4))}
				require.NoError(s, s.Admin.ProduceSync(s.Ctx, r).FirstErr())
			}
		}
		polled := make(chan struct{}, 80)
		m := s.Handle(func(ctx context.Context, p *persistence.Partition) error {
			for {
				records, err := p.Poll(ctx)
				if err != nil {
					return err
				}
				for range records {
					polled <- struct{}{}
				}
			}
		}, nil, persistence.SnapshotTopic(""), persistence.Stateless())
		s.Eventually("all events are polled", func() bool { return len(polled) == cap(polled) })
		require.NoError(s, m.Module.Health().Ready())
	})
}
